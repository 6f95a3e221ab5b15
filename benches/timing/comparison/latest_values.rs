//! The table of latest values, against a disruptor handler that updates an `ArcSwap` for each key.
//!
//! One publisher sends at full speed, and a screen reads every 16 ms. A run measures the time until
//! the last record can be read, and then verifies the last value of each key.

use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{hint, thread};

use arc_swap::ArcSwap;
use crossbeam_utils::CachePadded;
use disruptor::{BusySpin, Polling, Producer as _, build_single_producer};
use ringlog::executor::Task;
use ringlog::table::{Changes, Table, TableConfig};
use ringlog::{Broker, Producer, TopicConfig};
use ringlog_benches::WATCHDOG;

use crate::runner::harness::{Sample, Setup, Stopwatch, cores};
use crate::runner::queues::Wait;

const KEYS: u64 = 1_000;
const FRAME: Duration = Duration::from_millis(16);

/// A value of 64 bytes, each of whose words is its sequence number.
#[derive(Debug, Default, PartialEq)]
struct Quote([u64; 8]);

impl Quote {
    fn new(sequence: u64) -> Self {
        Self([sequence; 8])
    }

    fn key(&self) -> u64 {
        self.0[0] % KEYS
    }
}

thread_local! {
    /// Whether this thread is a reader that stops in its next clone until `IS_FINISHED` is set.
    static STOPS_IN_CLONE: Cell<bool> = const { Cell::new(false) };
}

impl Clone for Quote {
    #[inline]
    fn clone(&self) -> Self {
        if STOPS_IN_CLONE.get() {
            stay_suspended();
        }
        Self(self.0)
    }
}

static IS_SUSPENDED: AtomicBool = AtomicBool::new(false);
static IS_FINISHED: AtomicBool = AtomicBool::new(false);

/// Stops the reader for the rest of the run. This is safe in a signal handler.
#[cold]
fn stay_suspended() {
    IS_SUSPENDED.store(true, Relaxed);
    while !IS_FINISHED.load(Relaxed) {
        thread::sleep(FRAME);
    }
}

/// What the table's reader does during the measurement.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Reader {
    Absent,
    /// It takes the changed keys once for each frame.
    Screen,
    /// It has been stopped at a random instruction outside the allocator.
    #[cfg(all(target_os = "linux", target_arch = "x86_64"))]
    Suspended,
    /// It has been stopped while it clones a value, so that no old value can be freed.
    SuspendedInClone,
}

impl Reader {
    fn run(self, mut changes: Changes<u64, Quote>) {
        STOPS_IN_CLONE.set(self == Self::SuspendedInClone);

        while self != Self::Absent && !IS_FINISHED.load(Relaxed) {
            for (key, quote) in changes.try_iter() {
                assert_eq!((key, &quote), (quote.key(), &Quote::new(quote.0[0])));
            }

            // The others must be busy when they are suspended.
            if self == Self::Screen {
                thread::sleep(FRAME);
            }
        }
    }
}

/// Runs `f` on a thread that is pinned to the core with this index.
fn spawn_pinned<'scope, R: Send + 'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    core: usize,
    f: impl FnOnce() -> R + Send + 'scope,
) -> thread::ScopedJoinHandle<'scope, R> {
    let core = cores().get(core).copied();

    scope.spawn(move || {
        core.map(core_affinity::set_for_current);
        f()
    })
}

/// Publishes the records from `first` on, and measures those that follow a lap of the ring.
fn measure(
    setup: &Setup,
    first: u64,
    mut publish: impl FnMut(Range<u64>),
    read: impl Fn(u64) -> Option<Quote>,
) -> Sample {
    let mut publish_and_wait = |numbers: Range<u64>| {
        let last = Quote::new(numbers.end - 1);
        publish(numbers);

        while read(last.key()).as_ref() != Some(&last) {
            thread::yield_now();
        }
    };
    let start = first + setup.capacity as u64 + 4096;
    let end = start + setup.records;

    publish_and_wait(first..start);
    let stopwatch = Stopwatch::start();
    publish_and_wait(start..end);
    let sample = stopwatch.stop(setup.records);

    // The last record is stored last, so all keys have their final values.
    for last in (end - KEYS..end).map(Quote::new) {
        assert_eq!(read(last.key()), Some(last));
    }
    sample
}

#[inline(never)]
fn publish_each(producer: &mut Producer<Quote>, numbers: Range<u64>) {
    for number in numbers {
        producer.publish(Quote::new(number)).unwrap();
    }
}

pub(crate) fn ringlog(setup: &Setup, reader: Reader) -> Sample {
    let broker = Broker::new();
    let config = TopicConfig::new()
        .capacity(setup.capacity)
        .block_when_full(WATCHDOG);
    let (topic, producer) = broker.create_single_producer("quotes", config).unwrap();
    let mut producer = CachePadded::new(producer);

    let (executor, tasks) = mpsc::channel::<Task>();
    let config = TableConfig::new(KEYS as usize, Quote::key).executor(executor);
    let (table, changes) = Table::new(&topic, "table", config).unwrap();
    let handler = tasks.recv().unwrap();

    IS_SUSPENDED.store(false, Relaxed);
    IS_FINISHED.store(false, Relaxed);
    let reader_thread = thread::spawn(move || reader.run(changes));

    let feed = || {
        // A reader is suspended while it has changes to receive.
        let mut next = 0;
        while !matches!(reader, Reader::Absent | Reader::Screen) && !IS_SUSPENDED.load(Relaxed) {
            publish_each(&mut producer, next..next + KEYS);
            next += KEYS;

            #[cfg(all(target_os = "linux", target_arch = "x86_64"))]
            if reader == Reader::Suspended && next > 100 * KEYS {
                signal::try_to_suspend(&reader_thread);
            }
        }

        let publish = |numbers| publish_each(&mut producer, numbers);
        measure(setup, next, publish, |key| table.get(&key))
    };
    let sample = thread::scope(|scope| {
        spawn_pinned(scope, 1, || handler.run());
        let sample = spawn_pinned(scope, 0, feed).join();

        IS_FINISHED.store(true, Relaxed);
        broker.close().unwrap();
        sample.unwrap()
    });
    reader_thread.join().unwrap();

    // The next run must not pay for the old values that a suspended reader has kept alive.
    for _ in 0..setup.records / 64 {
        crossbeam_epoch::pin().flush();
    }
    sample
}

/// The peer finds a key's cell by its index, and does not track which keys have changed.
pub(crate) fn disruptor(setup: &Setup, wait: Wait) -> Sample {
    let cells = Vec::from_iter((0..KEYS).map(|_| ArcSwap::from_pointee(Quote::default())));
    let read = |key: u64| Some(Quote::clone(&cells[key as usize].load()));

    let builder = build_single_producer(setup.capacity, Quote::default, BusySpin);
    let (mut poller, builder) = builder.new_event_poller();
    let mut producer = CachePadded::new(builder.build());

    let handler = || {
        wait.until(|| {
            loop {
                match poller.poll() {
                    Ok(mut events) => {
                        for quote in &mut events {
                            cells[quote.key() as usize].store(Arc::new(quote.clone()));
                        }
                    }
                    Err(Polling::NoEvents) => return None,
                    Err(Polling::Shutdown) => return Some(()),
                }
            }
        });
    };
    let publish = move |numbers: Range<u64>| {
        for number in numbers {
            wait.until(|| producer.try_publish(|slot| *slot = Quote::new(number)).ok());
        }
    };
    let screen = || {
        while !IS_FINISHED.load(Relaxed) {
            for key in 0..KEYS {
                hint::black_box(read(key));
            }
            thread::sleep(FRAME);
        }
    };

    IS_FINISHED.store(false, Relaxed);
    thread::scope(|scope| {
        scope.spawn(screen);
        spawn_pinned(scope, 1, handler);
        let sample = spawn_pinned(scope, 0, || measure(setup, 0, publish, read)).join();

        IS_FINISHED.store(true, Relaxed);
        sample.unwrap()
    })
}

#[cfg(all(target_os = "linux", target_arch = "x86_64"))]
mod signal {
    use std::os::unix::thread::JoinHandleExt;
    use std::thread::JoinHandle;
    use std::{mem, ptr};

    use super::stay_suspended;

    // The linker defines these at the start and at the end of the program's own code.
    unsafe extern "C" {
        static __executable_start: u8;
        static etext: u8;
    }

    extern "C" fn suspend(_: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
        // SAFETY: The third argument of a handler with `SA_SIGINFO` is the thread's context.
        let registers = unsafe { &(*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs };
        let instruction = registers[libc::REG_RIP as usize] as *const u8;

        // The allocator, which has locks of its own, is in the C library.
        if (&raw const __executable_start..&raw const etext).contains(&instruction) {
            stay_suspended();
        }
    }

    /// Suspends `thread` soon, unless it is in the C library at that moment.
    pub(super) fn try_to_suspend(thread: &JoinHandle<()>) {
        // SAFETY: Zero is valid for every field, the handler only uses atomics and sleeps, and the
        // thread has not been joined.
        unsafe {
            let mut action: libc::sigaction = mem::zeroed();
            action.sa_sigaction = suspend as extern "C" fn(_, _, _) as libc::sighandler_t;
            action.sa_flags = libc::SA_SIGINFO;
            assert_eq!(libc::sigaction(libc::SIGUSR1, &action, ptr::null_mut()), 0);

            libc::pthread_kill(thread.as_pthread_t() as _, libc::SIGUSR1);
        }
    }
}
