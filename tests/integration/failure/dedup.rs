//! Effectively-once processing with a `Deduplicator`.

use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::sync::{Barrier, mpsc};
use std::thread;

use futures::FutureExt;
use ringlog::config::RetentionPolicy;
use ringlog::dedup::Deduplicator;
use ringlog::testing::Simulator;
use ringlog::{Error, Failure, Group, GroupConfig, RetryPolicy, StartAt, TopicConfig};

use crate::support::{TestResult, each_driver, millis, secs};

/// Returns whether the operation ran.
fn runs<K: Hash + Eq>(deduplicator: &Deduplicator<K>, key: K) -> bool {
    deduplicator.run(key, || Ok(())).unwrap()
}

// A-E2, C-E7
#[test]
fn retry_and_replay_to_another_member_repeat_no_effect() {
    each_driver(|fixture| {
        let topic = fixture.topic(
            TopicConfig::new()
                .retention(RetentionPolicy::Recent)
                .partitions(2),
        );
        let retry = RetryPolicy::fixed(3, millis(1));
        let group = topic.group("ledger", GroupConfig::earliest().retry(retry))?;
        let (deduplicator, (ledger, entries)) = (Deduplicator::new(100), mpsc::channel());
        let handler = move |record: ringlog::Record<'_, u64>| {
            // The first attempt fails before its effect, and the second one after it.
            deduplicator.run(record.position(), || match record.attempt() {
                1 => Err("before the effect".into()),
                _ => Ok(ledger.send(*record)?),
            })?;
            if record.attempt() == 2 {
                Err("after the effect".into())
            } else {
                Ok(())
            }
        };
        let first = fixture.join_with(&group, "first", handler.clone());
        fixture.publish(&topic, 0..4);
        fixture.advance(20);
        assert_eq!(first.calls().len(), 12);

        first.leave();
        let second = fixture.join_with(&group, "second", handler);
        group.seek_all(StartAt::Earliest)?;
        fixture.advance(20);
        assert_eq!((second.calls().len(), group.stats().counters.acked), (4, 8));
        let mut entries = Vec::from_iter(entries.try_iter());
        entries.sort();
        assert_eq!(entries, [0, 1, 2, 3]);
        Ok(())
    });
}

// A-E2
#[test]
fn redelivery_during_a_fenced_attempt_waits_for_its_outcome() -> TestResult {
    for fenced_attempt_succeeds in [true, false] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("payments", TopicConfig::<u64>::new())?;
        let config = GroupConfig::earliest()
            .lease(secs(10))
            .retry(RetryPolicy::fixed(9, secs(4)));
        let group = topic.group("ledger", config)?;
        let (deduplicator, (sender, outcomes)) = (Deduplicator::new(100), mpsc::channel());
        let mut slow = group.consumer("slow")?;
        topic.publish(7)?;
        let batch = slow.try_recv(1)?;
        let clone = deduplicator.clone();
        group.subscribe("standby", move |record| {
            let result = clone.run(*record, || Ok(()));
            sender.send(result.as_ref().copied().map_err(ToString::to_string))?;
            result.map(drop)
        })?;

        let _ = deduplicator.run(7, || {
            simulator.advance(secs(20));
            if fenced_attempt_succeeds {
                Ok(())
            } else {
                Err("failed".into())
            }
        });
        let message = "another handler is processing the same idempotency key";
        let during = Vec::from_iter(outcomes.try_iter());
        assert!(
            !during.is_empty() && during.iter().all(|o| *o == Err(message.into())),
            "{during:?}"
        );
        assert!(batch.ack().is_err());
        assert_eq!(group.lag().unwrap(), 1);

        simulator.advance(secs(20));
        assert_eq!(
            Vec::from_iter(outcomes.try_iter()),
            [Ok(!fenced_attempt_succeeds)]
        );
        assert_eq!((group.lag().unwrap(), group.stats().counters.acked), (0, 1));
    }
    Ok(())
}

// A-E2
#[test]
fn panicking_operation_is_not_remembered() {
    let deduplicator = Deduplicator::new(1);
    let run = || deduplicator.run(1, || panic!("injected"));
    assert!(catch_unwind(AssertUnwindSafe(run)).is_err());
    assert_eq!([1, 1].map(|key| runs(&deduplicator, key)), [true, false]);
}

// A-E2
#[test]
fn only_the_most_recently_completed_keys_are_kept() {
    for capacity in [0, 1, 3] {
        let deduplicator = Deduplicator::new(capacity);
        let keys: Vec<_> = (0..10).map(Rc::new).collect();
        let in_progress = Rc::new(-1);
        let result = deduplicator.run(in_progress.clone(), || {
            assert!(keys.iter().all(|key| runs(&deduplicator, key.clone())));
            // Eviction does not remove a key that is in progress.
            deduplicator.run(in_progress.clone(), || Ok(())).map(drop)
        });
        assert!(result.is_err());
        assert_eq!(Rc::strong_count(&in_progress), 1);

        let (evicted, kept) = keys.split_at(10 - capacity);
        assert!(evicted.iter().all(|key| Rc::strong_count(key) == 1));
        assert!(kept.iter().all(|key| !runs(&deduplicator, key.clone())));
        assert!(evicted.iter().all(|key| runs(&deduplicator, key.clone())));
    }
}

/// A key whose values all have the same hash. It calls its hook from `Hash`, `Eq` and `Drop`.
struct CollidingKey<F: Fn()>(usize, F);

impl<F: Fn()> Hash for CollidingKey<F> {
    fn hash<H: Hasher>(&self, _: &mut H) {
        self.1();
    }
}

impl<F: Fn()> PartialEq for CollidingKey<F> {
    fn eq(&self, other: &Self) -> bool {
        self.1();
        self.0 == other.0
    }
}

impl<F: Fn()> Eq for CollidingKey<F> {}

impl<F: Fn()> Drop for CollidingKey<F> {
    fn drop(&mut self) {
        self.1();
    }
}

#[test]
fn key_methods_may_reenter_the_deduplicator() {
    thread_local! {
        static DEDUPLICATOR: Deduplicator<CollidingKey<fn()>> = Deduplicator::new(2);
        static IS_ARMED: std::cell::Cell<bool> = const { std::cell::Cell::new(true) };
    }
    fn key(n: usize) -> CollidingKey<fn()> {
        CollidingKey(n, || {
            if IS_ARMED.replace(false) {
                // This would deadlock if the lock were held.
                let nested = DEDUPLICATOR.with(|d| d.run(key(99), || Err("nested".into())));
                assert_eq!(nested.unwrap_err().to_string(), "nested");
                IS_ARMED.set(true);
            }
        })
    }
    DEDUPLICATOR.with(|deduplicator| {
        assert!(deduplicator.run(key(1), || Err("failed".into())).is_err());
        let results = [1, 2, 1, 3, 2, 1].map(|n| runs(deduplicator, key(n)));
        assert_eq!(results, [true, true, false, true, false, true]);
    });
    IS_ARMED.set(false);
}

// A-E2
#[test]
fn concurrent_threads_run_each_key_once() {
    let counts = [const { AtomicU32::new(0) }; 16];
    let (deduplicator, barrier) = (Deduplicator::new(counts.len()), Barrier::new(4));
    // Yielding in each comparison lets other threads add entries in the middle of a lookup.
    let key = |n| CollidingKey(n, thread::yield_now);
    thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                barrier.wait();
                for (n, count) in counts.iter().enumerate() {
                    while deduplicator
                        .run(key(n), || Ok(_ = count.fetch_add(1, SeqCst)))
                        .is_err()
                    {}
                }
            });
        }
    });
    assert!(
        counts.iter().all(|count| count.load(SeqCst) == 1),
        "{counts:?}"
    );
}

#[test]
fn async_operation_is_remembered_only_when_it_has_succeeded() {
    let deduplicator = Deduplicator::new(1);

    // The `boxed` call also checks that the future is `Send`.
    let mut pending = deduplicator.run_async(7, std::future::pending).boxed();
    assert!(pending.as_mut().now_or_never().is_none());
    assert!(
        deduplicator.run(7, || Ok(())).is_err(),
        "the key is in progress"
    );
    drop(pending);

    let failed = deduplicator.run_async(7, async || Err("unavailable".into()));
    assert_eq!(
        failed.now_or_never().unwrap().unwrap_err().to_string(),
        "unavailable"
    );

    let runs = || {
        deduplicator
            .run_async(7, async || Ok(()))
            .now_or_never()
            .unwrap()
            .unwrap()
    };
    assert_eq!([runs(), runs()], [true, false]);
}

/// Subscribes `handler` to a group that allows one attempt, and publishes a record.
fn group_with_one_attempt(
    simulator: &Simulator,
    handler: impl Fn() -> Result<bool, Failure> + Send + 'static,
) -> Result<Group<u64>, Error> {
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let config = GroupConfig::earliest().retry(RetryPolicy::immediate(1));
    let group = topic.group("g", config)?;

    group.subscribe("m", move |_| handler().map(drop))?;
    topic.publish(7)?;
    Ok(group)
}

#[test]
fn duplicate_of_a_slow_operation_uses_no_attempt() -> TestResult {
    for result in [Ok(()), Err("failed".into())] {
        let simulator = Simulator::new(0);
        let deduplicator = Deduplicator::new(1);
        let clone = deduplicator.clone();
        let (sender, calls) = mpsc::channel();
        let group = group_with_one_attempt(&simulator, move || {
            sender.send(())?;
            clone.run(7, || Ok(()))
        })?;

        let _ = deduplicator.run(7, || {
            simulator.advance(secs(10));
            result
        });

        // The first delivery, and then one every 100 ms.
        assert_eq!(calls.try_iter().count(), 101);

        simulator.advance(secs(1));
        assert_eq!(group.stats().counters.acked, 1);
    }
    Ok(())
}

#[test]
fn key_that_the_handler_holds_itself_uses_an_attempt() -> TestResult {
    let simulator = Simulator::new(0);
    let deduplicator = Deduplicator::new(1);
    let group = group_with_one_attempt(&simulator, move || {
        deduplicator.run(7, || deduplicator.run(7, || Ok(())).map(drop))
    })?;

    simulator.run_until_idle();
    assert_eq!(group.dead_letters(None, usize::MAX)?.len(), 1);
    Ok(())
}

#[test]
fn key_that_stays_in_progress_uses_attempts_after_five_minutes() -> TestResult {
    let simulator = Simulator::new(0);
    let deduplicator = Deduplicator::new(1);
    let mut stuck = deduplicator.run_async(7, std::future::pending).boxed();
    assert!(stuck.as_mut().now_or_never().is_none());

    let clone = deduplicator.clone();
    let group = group_with_one_attempt(&simulator, move || clone.run(7, || Ok(())))?;

    simulator.advance(secs(299));
    assert!(group.dead_letters(None, usize::MAX)?.is_empty());
    simulator.advance(secs(2));
    assert_eq!(group.dead_letters(None, usize::MAX)?.len(), 1);
    Ok(())
}
