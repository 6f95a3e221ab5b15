//! The allocations and page faults of a topic that is prepared for its first record.

use std::sync::Barrier;

use ringlog::executor::prepare_thread;
use ringlog::{Consumer, Producer};

use super::*;

fn page_faults() -> i64 {
    // SAFETY: The struct consists of integers, and the call writes only to it.
    let usage = unsafe {
        let mut usage = std::mem::zeroed();
        assert_eq!(libc::getrusage(libc::RUSAGE_THREAD, &mut usage), 0);
        usage
    };
    usage.ru_minflt
}

fn new_buffer() -> Vec<u8> {
    Vec::with_capacity(1500)
}

fn encode(number: usize, buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.resize(40 + number % 1461, number as u8);
}

/// In a process of its own, the allocator has no used memory to offer.
#[test]
fn first_lap_of_a_single_producer_causes_no_page_faults() {
    isolated(|| {
        // Huge pages would hide the faults.
        // SAFETY: This option takes no pointer.
        unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0) };

        let broker = Broker::new();
        let faults_of_first_lap = |name| {
            let config = TopicConfig::new().capacity(1024).timestamps();
            let (_, mut producer) = broker.create_single_producer(name, config).unwrap();

            let before = page_faults();
            for _ in 0..1024 {
                assert!(producer.publish([1_u8; 16 << 10]).is_ok());
            }
            page_faults() - before
        };

        // This touches the code and the stack.
        faults_of_first_lap("other");

        // The kernel adds faults to a lap if it compacts memory at that time. Untouched slots would
        // cause faults in every lap, because the broker keeps the memory of the earlier topics.
        let faults = ["a", "b", "c", "d", "e"].map(faults_of_first_lap);
        assert!(faults.contains(&0), "{faults:?}");
    });
}

#[test]
fn prepared_topic_allocates_nothing_from_its_first_record_on() -> Result<(), ringlog::Error> {
    const CAPACITY: usize = 4096;

    let broker = Broker::new();
    let config = TopicConfig::new().capacity(CAPACITY).factory(new_buffer);
    let (topic, mut producer) = broker.create_single_producer("t", config)?;

    let config = GroupConfig::earliest().max_in_flight(CAPACITY);
    let mut journal = topic.group("journal", config.clone())?.consumer("m")?;
    let mut stage = topic.consumer(config.after(["journal"]))?;

    let before = ALLOCATIONS.get();
    for burst in [1, 100, CAPACITY, CAPACITY, 1500, CAPACITY, CAPACITY] {
        for number in 0..burst {
            assert_eq!(topic.remaining_capacity(0)?, CAPACITY - number);

            let mut buffer = producer.try_reserve()?;
            encode(number, &mut buffer);
            buffer.publish()?;
        }

        for consumer in [&mut journal, &mut stage] {
            let batch = consumer.recv(usize::MAX)?;
            assert_eq!(batch.iter().count(), burst);
            batch.ack()?;
        }
    }

    assert_eq!(ALLOCATIONS.get() - before, 0);
    Ok(())
}

/// Returns the allocations of this thread from the first call of a `for_each` handler to the last.
/// The handler calls `on_record` with the number of records that it has received.
fn allocations_of_for_each(
    consumer: Consumer<Vec<u8>>,
    records: usize,
    mut on_record: impl FnMut(usize),
) -> Result<u64, ringlog::Error> {
    let (mut received, mut at_first, mut at_last) = (0, None, 0);

    consumer.for_each(|_| {
        at_first.get_or_insert(ALLOCATIONS.get());
        received += 1;
        on_record(received);
        at_last = ALLOCATIONS.get();
        Ok(())
    })?;

    assert_eq!(received, records);
    Ok(at_last - at_first.unwrap())
}

fn publish_reserved(producer: &mut Producer<Vec<u8>>, partition: u32, count: usize) {
    for number in 0..count {
        let mut buffer = producer.reserve_to(partition).unwrap();
        encode(number, &mut buffer);
        buffer.publish().unwrap();
    }
}

#[test]
fn for_each_allocates_nothing_for_the_backlog_of_an_ended_topic() -> Result<(), ringlog::Error> {
    const CAPACITY: usize = 4096;

    // With 0, the topic ends before the call.
    for (partitions, ends_at) in [(1, 0), (1, 1), (1, 1500), (3, 0), (3, 1500)] {
        let broker = Broker::new();
        let config = TopicConfig::new().capacity(CAPACITY).factory(new_buffer);
        let (topic, mut producer) =
            broker.create_single_producer("t", config.partitions(partitions))?;
        let journal = topic
            .group("journal", GroupConfig::earliest())?
            .consumer("m")?;
        let stage = topic.consumer(GroupConfig::earliest().after(["journal"]).halt_on_failure())?;

        // The partitions have different backlogs, so they finish at different times.
        let mut records = 0;
        for partition in 0..partitions {
            let backlog = CAPACITY >> partition;
            publish_reserved(&mut producer, partition, backlog);
            records += backlog;
        }
        let producer = (ends_at > 0).then_some(producer);

        // Ending a topic may allocate, so another thread does that while the handler waits.
        let barrier = Barrier::new(2);
        let allocations = thread::scope(|scope| {
            if let Some(producer) = producer {
                scope.spawn(|| {
                    barrier.wait();
                    drop(producer);
                    barrier.wait();
                });
            }

            allocations_of_for_each(journal, records, |received| {
                if received == ends_at {
                    barrier.wait();
                    barrier.wait();
                }
            })
        })?;

        assert_eq!(
            allocations, 0,
            "{partitions} partitions, ended at {ends_at}"
        );
        assert_eq!(allocations_of_for_each(stage, records, |_| {})?, 0);
    }
    Ok(())
}

#[test]
fn reserve_and_for_each_allocate_nothing_even_if_they_sleep() -> Result<(), ringlog::Error> {
    const CAPACITY: usize = 1024;
    const RECORDS: usize = 10 * CAPACITY;

    let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
    let config = TopicConfig::new().capacity(CAPACITY).factory(new_buffer);
    let (topic, mut producer) =
        broker.create_single_producer("t", config.block_when_full(Duration::MAX))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let consumer = group.consumer("m")?;

    thread::scope(|scope| {
        let feeder = scope.spawn(move || {
            prepare_thread();

            let before = ALLOCATIONS.get();
            publish_reserved(&mut producer, 0, RECORDS);
            ALLOCATIONS.get() - before
        });

        // The feeder must wait for capacity at least once.
        while topic.stats().partitions[0].blocked == 0 {
            thread::yield_now();
        }

        assert_eq!(allocations_of_for_each(consumer, RECORDS, |_| {})?, 0);
        assert_eq!(feeder.join().unwrap(), 0);
        Ok(())
    })
}

/// The stage finds no record after each one, and so looks for an upstream halt each time.
#[test]
fn waiting_for_each_stage_allocates_nothing_in_a_healthy_partition() -> Result<(), ringlog::Error> {
    const RECORDS: usize = 50;

    for has_halted_partition in [false, true] {
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
        let config = TopicConfig::new().partitions(2).factory(new_buffer);
        let (topic, mut producer) = broker.create_single_producer("t", config)?;

        let config = GroupConfig::earliest().halt_on_failure();
        let journal = topic.group("journal", config.clone())?;
        let stage = topic.group("stage", config.after(["journal"]))?;
        let mut writer = journal.consumer("m")?;
        let consumer = stage.consumer("m")?;

        if has_halted_partition {
            publish_reserved(&mut producer, 0, 1);
            writer.recv(1)?.nack("damaged")?;
        }

        let feeder = thread::spawn(move || {
            for count in 1..=RECORDS as u64 {
                publish_reserved(&mut producer, 1, 1);
                writer.recv(1).unwrap().ack().unwrap();

                while stage.stats().counters.acked < count {
                    thread::yield_now();
                }
            }

            // The repair lets the stage succeed when the topic ends.
            for halt in journal.stats().halts {
                journal.dead_letter_now(halt.position).unwrap();
            }
        });

        let allocations = allocations_of_for_each(consumer, RECORDS, |_| {})?;
        assert_eq!(allocations, 0, "with a halt: {has_halted_partition}");

        feeder.join().unwrap();
        let _ = broker.close();
    }
    Ok(())
}

#[test]
fn threads_that_swap_buffers_allocate_nothing_even_if_they_sleep() -> Result<(), ringlog::Error> {
    const PUBLISHERS: usize = 4;
    const MESSAGES: usize = 3000;

    let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
    let config = TopicConfig::new().capacity(1024).factory(new_buffer);
    let topic = broker.create_topic("t", config)?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;

    let barrier = Barrier::new(PUBLISHERS);
    let count_allocations = || {
        prepare_thread();
        let mut buffer = new_buffer();
        barrier.wait();

        let before = ALLOCATIONS.get();
        for number in 0..MESSAGES {
            encode(number, &mut buffer);
            buffer = topic.publish_swap(buffer).unwrap().1.unwrap();
        }
        ALLOCATIONS.get() - before
    };

    thread::scope(|scope| {
        let publishers = [(); PUBLISHERS].map(|()| scope.spawn(count_allocations));
        while topic.stats().partitions[0].blocked < PUBLISHERS as u64 {
            thread::yield_now();
        }

        let before = ALLOCATIONS.get();
        let mut received = 0;
        while received < PUBLISHERS * MESSAGES {
            let batch = consumer.recv(usize::MAX)?;
            received += batch.len();
            batch.ack()?;
        }
        assert_eq!(ALLOCATIONS.get() - before, 0);

        let allocations = publishers.map(|publisher| publisher.join().unwrap());
        assert_eq!(allocations, [0; PUBLISHERS]);
        Ok(())
    })
}
