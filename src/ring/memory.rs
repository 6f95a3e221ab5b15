//! Keeping the rings of a process within the memory that is available.
//!
//! Linux grants an allocation that exceeds the free memory or the limit of a control group, and
//! kills the process when that writes to it. A successful allocation therefore proves little, so
//! the rings also ask the kernel. Swap does not count, because a ring writes all of its pages on
//! every lap.
//!
//! Asking means reading several files, which is too slow for each page. One answer therefore gives
//! all rings a common *allowance*, and only the allocation that exhausts it asks again. The
//! allowance shrinks as the limit gets closer. A ring that has all of its pages uses none.
//!
//! The kernel also counts memory that the process has freed, but that the allocator has kept. An
//! allocation is therefore refused only after the allocator has been asked to release that memory.

use std::fs;
use std::path::Path;
// This atomic orders nothing, so loom does not model it.
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The largest allowance. The rest of the process uses memory too, so an answer becomes outdated.
const MAX_ALLOWANCE: u64 = 64 << 20;

/// The bytes that the rings leave free, so that the process can still handle the error.
pub(super) const HEADROOM: u64 = 4 << 20;

static SYSTEM: Memory = Memory::new("/");

#[cfg(test)]
thread_local! {
    /// Replaces [`SYSTEM`] on one thread.
    pub(crate) static INJECTED: std::cell::Cell<Option<&'static Memory>> =
        const { std::cell::Cell::new(None) };
}

/// Accounts for `bytes` that a ring is about to use. Returns `None` if they are not available.
pub(super) fn reserve(bytes: usize) -> Option<()> {
    Memory::current().reserve(bytes as u64)
}

/// Asks the kernel whether rings can allocate `bytes` more.
pub(crate) fn is_available(bytes: usize) -> bool {
    Memory::current().left_after(bytes as u64).is_some()
}

/// The memory of the process, as the files below `root` report it.
pub(crate) struct Memory {
    root: &'static str,
    allowance: AtomicU64,
}

impl Memory {
    pub(crate) const fn new(root: &'static str) -> Self {
        Self {
            root,
            allowance: AtomicU64::new(0),
        }
    }

    fn current() -> &'static Memory {
        #[cfg(test)]
        if let Some(injected) = INJECTED.get() {
            return injected;
        }

        &SYSTEM
    }

    fn reserve(&self, bytes: u64) -> Option<()> {
        let subtract = |left: u64| left.checked_sub(bytes);
        if self
            .allowance
            .fetch_update(Relaxed, Relaxed, subtract)
            .is_ok()
        {
            return Some(());
        }

        // The allowance is only half of what is left. The rest covers the allocator's overhead, and
        // the pages that the kernel does not count yet because they have not been written.
        let left = self.left_after(bytes)?;
        self.allowance.store(MAX_ALLOWANCE.min(left / 2), Relaxed);
        Some(())
    }

    /// Returns the bytes that are left if rings use `bytes` more, or `None` if they cannot.
    #[cold]
    fn left_after(&self, bytes: u64) -> Option<u64> {
        if let Some(left) = self.available().checked_sub(bytes) {
            return Some(left);
        }

        release_freed_memory();
        self.available().checked_sub(bytes)
    }

    /// Returns the bytes that rings can still use, or `u64::MAX` if no limit is known.
    fn available(&self) -> u64 {
        if !cfg!(all(target_os = "linux", not(miri))) {
            return u64::MAX;
        }

        read_available(Path::new(self.root)).map_or(u64::MAX, |free| free.saturating_sub(HEADROOM))
    }
}

/// Makes the allocator return the memory that the process has freed to the kernel.
///
/// On its own, glibc returns only the end of a heap, so one live allocation can keep all the pages
/// of a deleted topic resident. musl, jemalloc and mimalloc return such pages unasked.
fn release_freed_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu", not(miri)))]
    {
        // SAFETY: This is the signature in `malloc.h`. The function has no preconditions, and
        // changes no memory that is allocated.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }

        malloc_trim(0);
    }
}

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

/// Returns the bytes that this process can still use, if the files below `root` report that.
fn read_available(root: &Path) -> Option<u64> {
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

        read_available(root.path())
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

    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[test]
    fn freed_memory_is_returned_to_the_kernel_before_an_allocation_is_refused() {
        use std::ffi::c_int;

        // The size is too small for glibc to map each block on its own.
        const BLOCK_BYTES: usize = 96 << 10;

        fn is_resident(address: usize) -> bool {
            // SAFETY: These are the signatures in `unistd.h` and `sys/mman.h`.
            unsafe extern "C" {
                safe fn getpagesize() -> c_int;
                fn mincore(address: usize, len: usize, status: *mut u8) -> c_int;
            }

            let page = address - address % getpagesize() as usize;
            let mut status = 0;
            // SAFETY: The call writes one byte for the one page, and does not access that page.
            let is_mapped = unsafe { mincore(page, 1, &mut status) } == 0;
            is_mapped && status & 1 != 0
        }

        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("proc")).unwrap();
        fs::write(root.path().join("proc/meminfo"), "MemAvailable: 0 kB").unwrap();
        let memory = Memory::new(root.path().to_str().unwrap().to_owned().leak());

        // The blocks that stay allocated keep the others away from the end of the heap.
        let mut blocks: Vec<_> = (0..512).map(|_| vec![1_u8; BLOCK_BYTES]).collect();
        let mut freed = Vec::with_capacity(blocks.len());
        for (index, block) in blocks.iter_mut().enumerate() {
            if index % 16 != 15 {
                freed.push(block.as_ptr().addr() + BLOCK_BYTES / 2);
                *block = Vec::new();
            }
        }

        assert_eq!(memory.reserve(1), None);

        // Tests on other threads may have reused some of the blocks.
        let released = freed.iter().filter(|&&block| !is_resident(block)).count();
        assert!(
            released > freed.len() / 4,
            "{released} blocks were released"
        );
    }
}
