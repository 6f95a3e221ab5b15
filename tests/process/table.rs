//! The readers of a table cost its feed nothing, and cannot delay the feed or the handler.

use std::cell::Cell;
use std::sync::mpsc;

use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::executor::{Step, Task};
use ringlog::table::{Changes, Table, TableConfig};
use ringlog::{Broker, Topic, TopicConfig};

use super::ALLOCATIONS;

const CAPACITY: u64 = 4;
/// More than a block of the queue of changed keys holds.
const MAX_KEYS: usize = 40;

thread_local! {
    static CLONES: Cell<u64> = const { Cell::new(0) };
}

#[derive(Debug)]
struct Quote {
    key: u64,
    price: u64,
}

impl Clone for Quote {
    fn clone(&self) -> Self {
        CLONES.set(CLONES.get() + 1);
        Self { ..*self }
    }
}

/// A topic, and the handler of its table, which runs only when the test polls it.
struct Feed {
    handler: Task,
    topic: Topic<Quote>,
    _broker: Broker,
}

impl Feed {
    fn start() -> (Self, Table<u64, Quote>, Changes<u64, Quote>) {
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
        let config = TopicConfig::new().capacity(CAPACITY as usize);
        let topic = broker.create_topic("quotes", config).unwrap();

        let (executor, tasks) = mpsc::channel();
        let config = TableConfig::new(MAX_KEYS, |quote: &Quote| quote.key).executor(executor);
        let (table, changes) = Table::new(&topic, "table", config).unwrap();

        let feed = Self {
            handler: tasks.recv().unwrap(),
            topic,
            _broker: broker,
        };
        (feed, table, changes)
    }

    fn publish(&self, key: u64, price: u64) {
        self.topic.try_publish(Quote { key, price }).unwrap();
    }

    fn run_handler(&mut self) {
        while self.handler.poll(None) == Step::Progress {}
    }
}

#[test]
fn feed_neither_allocates_nor_clones_while_the_receiver_falls_behind() {
    const LAPS: u64 = 100;
    let (mut feed, _table, mut changes) = Feed::start();

    // Returns the allocations and the clones of the publishes.
    let mut publish_laps = |price| {
        let mut cost = (0, 0);
        for _ in 0..LAPS {
            let before = (ALLOCATIONS.get(), CLONES.get());
            (0..CAPACITY).for_each(|key| feed.publish(key, price));
            cost.0 += ALLOCATIONS.get() - before.0;
            cost.1 += CLONES.get() - before.1;

            feed.run_handler();
        }
        cost
    };

    assert!(publish_laps(1).0 > 0, "the first laps allocate the ring");
    assert_eq!(publish_laps(2), (0, 0));

    let prices = Vec::from_iter(changes.try_iter().map(|(_, quote)| quote.price));
    assert_eq!(prices, [2; CAPACITY as usize]);
}

/// These tests use the processor's trap flag, which raises `SIGTRAP` after each instruction.
#[cfg(target_arch = "x86_64")]
mod suspended_reader {
    use std::arch::asm;
    use std::sync::atomic::Ordering::SeqCst;
    use std::sync::atomic::{AtomicU8, AtomicUsize};
    use std::time::Duration;
    use std::{mem, ptr, thread};

    use super::*;
    use crate::{IN_SYSTEM_ALLOCATOR, isolated};

    /// How often one run of an operation is suspended, if the probes do not change its path.
    const SUSPENSIONS: usize = 250;

    const TRAP_FLAG: i64 = 0x100;
    const SYSCALL: [u8; 2] = [0x0f, 0x05];

    const STEPPING: u8 = 0;
    const SUSPENDED: u8 = 1;
    const FINISHED: u8 = 2;
    static STATE: AtomicU8 = AtomicU8::new(FINISHED);

    /// The number of instructions that the reader has executed outside the allocator.
    static STEPS: AtomicUsize = AtomicUsize::new(0);
    /// The value of `STEPS` at which the reader is suspended next.
    static SUSPEND_AT: AtomicUsize = AtomicUsize::new(0);

    fn wait_while(state: u8) {
        while STATE.load(SeqCst) == state {
            thread::sleep(Duration::from_micros(1));
        }
    }

    /// Suspends the reader at the chosen instruction, or when it is about to sleep.
    extern "C" fn on_trap(_: libc::c_int, _: *mut libc::siginfo_t, context: *mut libc::c_void) {
        // The system allocator has locks of its own, which are not under test.
        if IN_SYSTEM_ALLOCATOR.with(|flag| flag.load(SeqCst)) {
            return;
        }

        // SAFETY: The third argument of a handler with `SA_SIGINFO` is the thread's context.
        let registers = unsafe { &(*context.cast::<libc::ucontext_t>()).uc_mcontext.gregs };
        let next = registers[libc::REG_RIP as usize] as *const u8;
        // SAFETY: Code is readable, and an instruction that starts with this byte has a second one.
        let is_system_call = unsafe { *next == SYSCALL[0] && *next.add(1) == SYSCALL[1] };

        if STEPS.fetch_add(1, SeqCst) == SUSPEND_AT.load(SeqCst) || is_system_call {
            STATE.store(SUSPENDED, SeqCst);
            wait_while(SUSPENDED);
        }
    }

    fn install_handler() {
        // SAFETY: Zero is valid for every field. The handler only uses atomics and sleeps, which is
        // safe in a signal handler.
        unsafe {
            let mut action: libc::sigaction = mem::zeroed();
            action.sa_sigaction = on_trap as extern "C" fn(_, _, _) as libc::sighandler_t;
            action.sa_flags = libc::SA_SIGINFO;
            assert_eq!(libc::sigaction(libc::SIGTRAP, &action, ptr::null_mut()), 0);
        }
    }

    fn single_step(operation: impl FnOnce()) {
        // SAFETY: This changes only the trap flag, whose signal has a handler.
        unsafe { asm!("pushfq", "or qword ptr [rsp], {}", "popfq", const TRAP_FLAG) };
        operation();
        // SAFETY: As above.
        unsafe { asm!("pushfq", "and qword ptr [rsp], {}", "popfq", const !TRAP_FLAG) };
    }

    /// Laps the ring with updates of the key 0, and adds a key while there is room. If the feed or
    /// the handler blocks, the process's alarm fails the test.
    fn probe(feed: &mut Feed, table: &Table<u64, Quote>, price: u64) {
        for _ in 0..CAPACITY {
            feed.publish(0, price);
        }
        feed.run_handler();
        assert_eq!(table.get(&0).unwrap().price, price);

        let new_key = table.len() as u64;
        feed.publish(new_key, price);
        feed.run_handler();
        assert!(table.get(&new_key).is_some() || table.len() == MAX_KEYS);
    }

    /// What a reader does with a table that has two keys.
    #[derive(Clone, Copy)]
    struct Operation {
        /// Whether the receiver has taken those keys before.
        has_received: bool,
        run: fn(&Table<u64, Quote>, &mut Changes<u64, Quote>),
    }

    /// Runs `operation` on a new table. Suspends it at the instruction with the index `first`, and
    /// at every `stride`-th after that, and probes the table each time. Returns how often that was.
    fn run_suspended(operation: Operation, first: usize, stride: usize) -> usize {
        let (mut feed, table, mut changes) = Feed::start();
        feed.publish(0, 1);
        feed.publish(1, 1);
        feed.run_handler();
        if operation.has_received {
            assert_eq!(changes.try_iter().count(), 2);
        }

        STEPS.store(0, SeqCst);
        SUSPEND_AT.store(first, SeqCst);
        STATE.store(STEPPING, SeqCst);

        thread::scope(|scope| {
            let prober = scope.spawn(|| {
                let mut probes = 0;
                loop {
                    wait_while(STEPPING);
                    if STATE.load(SeqCst) == FINISHED {
                        return probes;
                    }

                    probe(&mut feed, &table, 2 + probes as u64);
                    probes += 1;

                    SUSPEND_AT.store(STEPS.load(SeqCst).saturating_add(stride - 1), SeqCst);
                    STATE.store(STEPPING, SeqCst);
                }
            });

            single_step(|| (operation.run)(&table, &mut changes));
            STATE.store(FINISHED, SeqCst);
            prober.join().unwrap()
        })
    }

    fn suspend_throughout(operation: Operation) {
        isolated(|| {
            install_handler();

            // A thread's first use of a table takes longer, so the second run counts.
            run_suspended(operation, usize::MAX, usize::MAX);
            run_suspended(operation, usize::MAX, usize::MAX);
            let length = STEPS.load(SeqCst);
            let stride = length.div_ceil(SUSPENSIONS);

            // A receive that finds a probe's change does not go on to sleep. Later runs therefore
            // leave more and more of the operation undisturbed.
            let mut probes = 0;
            for divisor in [1, 2, 4, 8, 16] {
                probes += run_suspended(operation, length - length / divisor, stride);
            }

            println!("{probes} suspensions in an operation of {length} instructions");
            assert!(probes >= length.min(SUSPENSIONS) / 2);
        });
    }

    #[test]
    fn lookup_delays_neither_feed_nor_handler() {
        suspend_throughout(Operation {
            has_received: false,
            run: |table, _| assert!(table.get(&0).is_some()),
        });
    }

    #[test]
    fn iteration_delays_neither_feed_nor_handler() {
        suspend_throughout(Operation {
            has_received: false,
            run: |table, _| assert!(table.iter().next().is_some()),
        });
    }

    #[test]
    fn polling_delays_neither_feed_nor_handler() {
        suspend_throughout(Operation {
            has_received: false,
            run: |_, changes| assert!(changes.try_iter().next().is_some()),
        });
    }

    /// The receive returns only if the probe's change reaches it, wherever it was suspended.
    #[test]
    fn blocking_receive_delays_neither_feed_nor_handler() {
        suspend_throughout(Operation {
            has_received: true,
            run: |_, changes| assert!(changes.recv().unwrap().1.price > 1),
        });
    }
}
