//! Measures the resources of the process, and fails if one of them grows after the warm-up.
//!
//! All samples are taken at the same point of a round. They still vary, because a thread may be
//! about to exit and some memory is freed late. A leak raises every later sample and such a delay
//! does not, so the monitor compares the minima of whole periods.
//!
//! The heap is measured everywhere, and the other resources only on Linux.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::fs;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

/// The number of rounds in a period.
const PERIOD: u64 = 20;

/// The number of rounds in which the logs reach their limits, and the caches of the databases and
/// of the consoles fill. Their last period is the baseline.
const WARM_UP: u64 = 4 * PERIOD;

struct Resource {
    name: &'static str,
    /// How far the minimum of a period may exceed the baseline. It does not depend on the length of
    /// the run, so a longer run detects a slower leak.
    tolerance: usize,
}

const RESOURCES: [Resource; 4] = [
    // Queues keep the capacity of their peaks.
    Resource {
        name: "heap KiB",
        tolerance: 256,
    },
    // This adds stacks and the allocator's fragmentation.
    Resource {
        name: "resident KiB",
        tolerance: 8 << 10,
    },
    Resource {
        name: "threads",
        tolerance: 0,
    },
    Resource {
        name: "descriptors",
        tolerance: 0,
    },
];

/// A value for each of the [`RESOURCES`].
type Sample = [usize; RESOURCES.len()];

pub(crate) struct Monitor {
    start: Instant,
    rounds: u64,
    /// The minima of the current period.
    minima: Sample,
    baseline: Sample,
    /// The row of the last period, if the table does not have it yet.
    omitted_row: Option<String>,
}

impl Monitor {
    pub(crate) fn new() -> Self {
        // By default glibc raises its thresholds when a large block is freed. Each of its arenas
        // then keeps megabytes of free memory, which `malloc_trim` does not return.
        #[cfg(all(target_os = "linux", target_env = "gnu"))]
        // SAFETY: The function has no preconditions.
        unsafe {
            libc::mallopt(libc::M_MMAP_THRESHOLD, 128 << 10);
        }

        Self {
            start: Instant::now(),
            rounds: 0,
            minima: [usize::MAX; RESOURCES.len()],
            baseline: Sample::default(),
            omitted_row: None,
        }
    }

    /// Returns `true` if the last of `rounds` has completed a period after the warm-up.
    pub(crate) fn has_just_compared(rounds: u64) -> bool {
        rounds > WARM_UP && rounds.is_multiple_of(PERIOD)
    }

    /// Takes the sample that follows a round. `disk_bytes` of the memory do not count.
    pub(crate) fn sample(&mut self, disk_bytes: usize) {
        let sample = [
            (HEAP_BYTES.load(Relaxed) - disk_bytes) >> 10,
            resident_kib().map_or(0, |kib| kib.saturating_sub(disk_bytes >> 10)),
            count_entries("/proc/self/task"),
            count_entries("/proc/self/fd"),
        ];
        for (minimum, value) in self.minima.iter_mut().zip(sample) {
            *minimum = value.min(*minimum);
        }

        self.rounds += 1;
        if self.rounds.is_multiple_of(PERIOD) {
            self.end_period();
        }
    }

    fn end_period(&mut self) {
        if self.rounds == PERIOD {
            let names = RESOURCES.map(|resource| format!("{:>14}", resource.name));
            println!("\n seconds  rounds{}", names.concat());
        }

        // The table has the first ten periods, and then every tenth.
        self.omitted_row = Some(self.row());
        if self.rounds <= 10 * PERIOD || self.rounds.is_multiple_of(10 * PERIOD) {
            self.print_last_period();
        }

        if self.rounds <= WARM_UP {
            self.baseline = self.minima;
        }

        let mut growth = Vec::new();
        for (index, Resource { name, tolerance }) in RESOURCES.iter().enumerate() {
            let before = self.baseline[index];
            let now = self.minima[index];
            if now > before + tolerance {
                growth.push(format!("{name} from {before} to {now}"));
            }
        }
        assert!(
            growth.is_empty(),
            "the process has grown after {} rounds: {}",
            self.rounds,
            growth.join(", ")
        );

        self.minima.fill(usize::MAX);
    }

    fn row(&self) -> String {
        let seconds = self.start.elapsed().as_secs();
        let values = self.minima.map(|value| format!("{value:14}")).concat();
        let note = if self.rounds == WARM_UP {
            "  baseline"
        } else {
            ""
        };

        format!("{seconds:8}{:8}{values}{note}", self.rounds)
    }

    /// Adds the last period to the table, unless it is there already.
    pub(crate) fn print_last_period(&mut self) {
        if let Some(row) = self.omitted_row.take() {
            println!("{row}");
        }
    }
}

fn count_entries(directory: &str) -> usize {
    fs::read_dir(directory).map_or(0, Iterator::count)
}

fn resident_kib() -> Option<usize> {
    // Without this, the allocator keeps free pages, and the result is an earlier peak.
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // SAFETY: The function has no preconditions.
    unsafe {
        libc::malloc_trim(0);
    }

    // This omits the pages of the executable, which the kernel can load and evict at any time.
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let (_, rest) = status.split_once("RssAnon:")?;
    rest.split_whitespace().next()?.parse().ok()
}

static HEAP_BYTES: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// What this thread has allocated minus what it has freed, with wrapping.
    static THREAD_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Returns what `create` returns, and how much of the heap that value owns.
pub(crate) fn with_heap_size<T>(create: impl FnOnce() -> T) -> (T, usize) {
    let before = THREAD_BYTES.get();
    let value = create();

    (value, THREAD_BYTES.get().wrapping_sub(before))
}

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: Both methods forward to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        HEAP_BYTES.fetch_add(layout.size(), Relaxed);
        THREAD_BYTES.set(THREAD_BYTES.get().wrapping_add(layout.size()));

        // SAFETY: The caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        HEAP_BYTES.fetch_sub(layout.size(), Relaxed);
        THREAD_BYTES.set(THREAD_BYTES.get().wrapping_sub(layout.size()));

        // SAFETY: The caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) };
    }
}
