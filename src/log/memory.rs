//! Checking that the memory which a new topic takes at once is available.
//!
//! Linux grants an allocation that exceeds the free memory or the limit of a control group, and
//! kills the process when that writes to it. A successful allocation therefore proves little, and
//! the check also reads what the kernel reports. Swap does not count, because a ring writes all of
//! its pages on every lap.

use std::fs;
use std::path::Path;

use super::config::LogConfig;
use crate::ring::{SlotLayout, initial_bytes};
use crate::types::error::Error;

/// The most bytes that the page tables of a topic with several producers may take.
///
/// Such a topic allocates its pages as it fills, but writes its tables at once.
const MAX_TABLE_BYTES: usize = 1 << 30;

/// A topic of up to this size is created without reading any file.
const MAX_UNCHECKED_BYTES: usize = 4 << 20;

/// Where one version of Linux's control groups reports their memory.
struct Hierarchy {
    /// The name of the controller in `/proc/self/cgroup`.
    controller: &'static str,
    mount: &'static str,
    limit_file: &'static str,
    /// The line of `memory.stat` for the memory that the kernel cannot reclaim, unlike its cache.
    usage_field: &'static str,
}

const HIERARCHIES: [Hierarchy; 2] = [
    Hierarchy {
        controller: "",
        mount: "sys/fs/cgroup",
        limit_file: "memory.max",
        usage_field: "anon",
    },
    Hierarchy {
        controller: "memory",
        mount: "sys/fs/cgroup/memory",
        limit_file: "memory.limit_in_bytes",
        usage_field: "total_rss",
    },
];

/// Checks that the memory which the logs of a new topic allocate in advance is available.
pub(crate) fn check_memory(
    config: &LogConfig,
    layout: &SlotLayout,
    single_producer: bool,
    partitions: u32,
) -> Result<(), Error> {
    let words_per_slot = usize::from(config.timestamps) + usize::from(config.max_bytes.is_some());
    let bytes_per_log = initial_bytes(layout, words_per_slot, config.capacity, single_producer);
    let bytes = bytes_per_log.saturating_mul(partitions as usize);

    let reason = "the page tables of all partitions would take more than 1 GiB";
    let has_small_tables = single_producer || bytes <= MAX_TABLE_BYTES;
    Error::require(has_small_tables, "capacity", reason)?;

    let asks_kernel = cfg!(all(target_os = "linux", not(miri))) && bytes > MAX_UNCHECKED_BYTES;
    if asks_kernel && available_bytes(Path::new("/")).is_some_and(|free| free < bytes as u64) {
        return Err(not_enough_memory());
    }

    // One request for all of it fails at once and touches nothing. Allocating pages until one fails
    // would exhaust the memory, so that an allocation on any other thread could abort the process.
    let mut probe = Vec::<u8>::new();
    probe
        .try_reserve_exact(bytes)
        .map_err(|_| not_enough_memory())?;

    // The compiler may otherwise remove the allocation, and assume that it succeeds.
    std::hint::black_box(&mut probe);
    Ok(())
}

pub(super) fn not_enough_memory() -> Error {
    Error::invalid(
        "capacity",
        "there is not enough memory for the topic's partitions",
    )
}

/// Returns the bytes that this process can still use, if the files below `root` report that.
fn available_bytes(root: &Path) -> Option<u64> {
    let kibibytes = read_field(&root.join("proc/meminfo"), "MemAvailable:");
    let mut bounds = Vec::from_iter(kibibytes.map(|count| count.saturating_mul(1024)));

    // Each line has the form `id:controllers:path`.
    let groups = fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default();
    for line in groups.lines() {
        let fields: Vec<_> = line.splitn(3, ':').collect();
        let [_, controllers, path] = fields[..] else {
            continue;
        };

        let is_listed = |h: &&Hierarchy| controllers.split(',').any(|name| name == h.controller);
        let Some(hierarchy) = HIERARCHIES.iter().find(is_listed) else {
            continue;
        };

        // The limits of the parents apply too. In a container, only the topmost may be visible.
        for group in Path::new(path.trim_start_matches('/')).ancestors() {
            bounds.extend(hierarchy.available_bytes(&root.join(hierarchy.mount).join(group)));
        }
    }

    bounds.into_iter().min()
}

impl Hierarchy {
    /// Returns what is left of the limit of the group in `directory`, if it has a limit.
    fn available_bytes(&self, directory: &Path) -> Option<u64> {
        let limit = fs::read_to_string(directory.join(self.limit_file)).ok()?;
        let limit: u64 = limit.trim().parse().ok()?;
        let used = read_field(&directory.join("memory.stat"), self.usage_field);

        Some(limit.saturating_sub(used.unwrap_or(0)))
    }
}

/// Returns the number that follows `name` on a line of the file.
fn read_field(path: &Path, name: &str) -> Option<u64> {
    let text = fs::read_to_string(path).ok()?;
    let line = text
        .lines()
        .find(|line| line.split_whitespace().next() == Some(name))?;

    line.split_whitespace().nth(1)?.parse().ok()
}

#[cfg(all(test, not(miri)))]
mod tests {
    use super::*;

    fn available_with(files: &[(&str, &str)]) -> Option<u64> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }

        available_bytes(root.path())
    }

    #[test]
    fn available_memory_is_the_lowest_bound_of_the_system_and_the_control_groups() {
        let system = ("proc/meminfo", "MemTotal:   9 kB\nMemAvailable:   2 kB\n");
        assert_eq!(available_with(&[]), None);
        assert_eq!(available_with(&[system]), Some(2048));

        let limited_parent = [
            system,
            ("proc/self/cgroup", "0::/a/b\n"),
            ("sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("sys/fs/cgroup/a/memory.max", "1000\n"),
            (
                "sys/fs/cgroup/a/memory.stat",
                "anon_thp 1\nanon 300\nfile 600\n",
            ),
        ];
        assert_eq!(available_with(&limited_parent), Some(700));

        let version_1_container = [
            system,
            (
                "proc/self/cgroup",
                "5:cpu:/other\n4:memory:/docker/id\n0::/\n",
            ),
            ("sys/fs/cgroup/memory/other/memory.limit_in_bytes", "1\n"),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "1000\n"),
            ("sys/fs/cgroup/memory/memory.stat", "rss 1\ntotal_rss 100\n"),
        ];
        assert_eq!(available_with(&version_1_container), Some(900));
    }
}
