//! The program of "A thread that must not block" in the latency guide.

use ringlog::executor::prepare_thread;

use super::*;

include!("audio.rs");

/// A thread that calls `capture`, and whose first system call kills the process.
#[derive(Default)]
struct Callback {
    /// The number of calls that it has yet to make.
    requested: AtomicUsize,
    published: AtomicUsize,
    allocations: AtomicUsize,
}

impl Callback {
    /// A thread cannot exit without a system call, so this spins until the process exits.
    fn run(&self, mut feed: Producer<Samples>) {
        prepare_thread();
        let before = ALLOCATIONS.get();
        crate::seccomp::forbid_system_calls();

        loop {
            while self.requested.load(SeqCst) == 0 {
                hint::spin_loop();
            }

            let is_published = capture(&mut feed, &[0.5; 64]);
            let allocations = ALLOCATIONS.get() - before;

            self.published.fetch_add(is_published.into(), SeqCst);
            self.allocations.store(allocations as usize, SeqCst);
            self.requested.fetch_sub(1, SeqCst);
        }
    }

    /// Waits for `count` calls, and returns how many of them have published.
    fn call(&self, count: usize) -> usize {
        self.requested.store(count, SeqCst);
        while self.requested.load(SeqCst) > 0 {
            thread::yield_now();
        }

        self.published.swap(0, SeqCst)
    }
}

#[test]
fn real_time_publisher_neither_allocates_nor_makes_a_system_call() {
    let guide = include_str!("../../docs/guides/latency.md");
    assert!(guide.contains(include_str!("audio.rs")));

    isolated(|| {
        let broker = Broker::new();
        let (feed, [mut recorder, mut meter, mut scope]) = open(&broker).unwrap();
        let callback: &Callback = Box::leak(Box::default());
        thread::spawn(move || callback.run(feed));

        let mut overfill_and_drain = || {
            assert_eq!(callback.call(1030), 1024);
            while let Ok(batch) = recorder.try_recv(usize::MAX) {
                batch.ack().unwrap();
            }
        };

        // Each display borrows a record of another page while the feed laps it.
        for _ in 0..3 {
            overfill_and_drain();
            let first = meter.try_recv(1).unwrap();
            overfill_and_drain();
            let second = scope.try_recv(1).unwrap();

            (0..4).for_each(|_| overfill_and_drain());
            first.ack().unwrap();
            second.ack().unwrap();
        }

        assert_eq!(callback.allocations.load(SeqCst), 0);
    });
}
