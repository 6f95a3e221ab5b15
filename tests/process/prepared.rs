//! The allocations and page faults of a topic that is prepared for its first record.

use std::sync::Barrier;

use ringlog::executor::prepare_thread;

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
        assert_eq!(faults_of_first_lap("t"), 0);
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
            producer.try_publish_in_place(|buffer| encode(number, buffer))?;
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
