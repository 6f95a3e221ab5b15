//! What happens when an allocation fails.

use ringlog::{Error, Overflow};

use super::*;

/// A payload that is larger than any allocation that the library makes for itself.
type Large = [u8; 8192];

const LARGE: Large = [7; 8192];

/// Calls `f` while this thread can allocate nothing as large as a payload.
fn without_memory<R>(f: impl FnOnce() -> R) -> R {
    MAX_ALLOCATION.set(size_of::<Large>() - 1);
    let result = f();
    MAX_ALLOCATION.set(usize::MAX);
    result
}

#[test]
fn creating_a_topic_beyond_the_memory_limit_fails() {
    isolated(|| {
        let limit = libc::rlimit {
            rlim_cur: 1 << 30,
            rlim_max: 1 << 30,
        };
        // SAFETY: The pointer refers to a valid limit.
        assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_AS, &limit) }, 0);
        let broker = Broker::new();

        for (partitions, capacity) in [(1, 1 << 30), (1 << 16, 1 << 14)] {
            let config = TopicConfig::<u64>::new()
                .partitions(partitions)
                .capacity(capacity);
            let result = broker.create_single_producer("t", config);
            assert!(matches!(result, Err(Error::InvalidConfig { .. })));
        }

        // With several producers, only the page tables are allocated in advance.
        let config = TopicConfig::<u64>::new()
            .partitions(1 << 16)
            .capacity(1 << 30);
        assert!(matches!(
            broker.create_topic("t", config),
            Err(Error::InvalidConfig { .. })
        ));

        assert!(
            broker
                .create_single_producer("t", TopicConfig::<u64>::new())
                .is_ok()
        );
    });
}

#[test]
fn publish_returns_the_value_if_a_page_cannot_be_allocated() {
    isolated(|| {
        let new = TopicConfig::<Large>::new;
        for config in [new(), new().timestamps()] {
            let simulator = Simulator::new(0);
            let topic = simulator.broker().create_topic("t", config).unwrap();
            let mut batch = vec![LARGE; 2];

            without_memory(|| {
                let expected = Err(PublishError {
                    value: LARGE,
                    kind: OutOfMemory,
                });
                assert_eq!(topic.try_publish(LARGE), expected);
                assert_eq!(topic.publish(LARGE), expected);
                assert_eq!(topic.publish_async(LARGE).now_or_never().unwrap(), expected);
                assert_eq!(
                    topic.publish_after(LARGE, Duration::ZERO),
                    expected.map(drop)
                );

                let result = topic.publish_batch(&mut batch);
                assert_eq!(
                    result,
                    Err(PublishError {
                        value: (),
                        kind: OutOfMemory
                    })
                );
            });

            assert_eq!(batch.len(), 2);
            assert_eq!(topic.try_publish(LARGE).unwrap().offset, 0);
        }
    });
}

#[test]
fn publish_can_be_repeated_while_every_allocation_fails() {
    isolated(|| {
        let broker = Broker::new();
        let topic = broker.create_topic("t", TopicConfig::new()).unwrap();
        let is_refused = |_| topic.try_publish([0_u8; 200]).unwrap_err().kind == OutOfMemory;

        MAX_ALLOCATION.set(0);
        let are_all_refused = (0..2000).all(is_refused);
        MAX_ALLOCATION.set(usize::MAX);

        assert!(are_all_refused);
    });
}

#[test]
fn single_producer_fails_only_while_it_cannot_replace_a_borrowed_page() {
    isolated(|| {
        let broker = Broker::new();
        let config = TopicConfig::<Large>::new().capacity(1).overwrite_oldest();
        let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
        let mut consumer = topic.consumer(GroupConfig::latest()).unwrap();
        producer.publish(LARGE).unwrap();
        let batch = consumer.try_recv(1).unwrap();

        let error = without_memory(|| (0..4).find_map(|_| producer.publish(LARGE).err()));
        assert_eq!(
            error,
            Some(PublishError {
                value: LARGE,
                kind: OutOfMemory
            })
        );

        drop(batch);
        drop(consumer);
        without_memory(|| assert!(producer.publish(LARGE).is_ok()));
    });
}

#[test]
fn due_record_waits_until_a_page_can_be_allocated() {
    isolated(|| {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new())
            .unwrap();
        let mut consumer = topic.consumer(GroupConfig::latest()).unwrap();
        topic.publish_after(LARGE, Duration::ZERO).unwrap();

        assert!(without_memory(|| simulator.step()));
        assert_eq!(topic.stats().delayed, 1);

        simulator.advance(Duration::from_secs(1));
        assert_eq!(consumer.try_recv(1).unwrap().len(), 1);
    });
}

#[test]
fn record_that_cannot_be_copied_is_counted_as_dropped() {
    isolated(|| {
        let broker = Broker::new();
        let config = TopicConfig::<Large>::new().capacity(2);
        let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
        let config = GroupConfig::latest().overflow(Overflow::DropNewest(1));
        let group = topic.group("g", config).unwrap();

        without_memory(|| (0..8).for_each(|_| assert!(producer.publish(LARGE).is_ok())));

        assert!(group.consumer("m").unwrap().try_recv(1).is_err());
        assert_eq!(group.stats().counters.dropped, 8);
    });
}
