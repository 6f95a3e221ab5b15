//! Payloads that are large compared with a stack.
//!
//! A stack overflow aborts the process, so each test has its own.

use ringlog::codec::{Codec, CodecError};
use ringlog::executor::{Executor, Threads};
use ringlog::testing::SimulatedDisk;
use ringlog::{CloseError, Error, Overflow};

use super::*;

const SIZE: usize = 1 << 20;

type Huge = [u8; SIZE];

/// Runs `test` on a thread with enough stack to pass the payload by value.
fn with_large_stack(test: fn() -> Result<(), Error>) {
    isolated(|| {
        let thread = thread::Builder::new()
            .stack_size(512 << 20)
            .spawn(test)
            .unwrap();
        thread.join().unwrap().unwrap();
    });
}

/// Creates a topic whose publishers soon have to clone the first record for an idle group.
fn topic_with_copies(broker: &Broker) -> Result<Topic<Huge>, Error> {
    let topic = broker.create_topic("copied", TopicConfig::new().capacity(2))?;
    topic.group(
        "idle",
        GroupConfig::latest().overflow(Overflow::DropNewest(1)),
    )?;
    Ok(topic)
}

fn assert_first_record_is_delivered(topic: &Topic<Huge>) -> Result<(), Error> {
    let mut consumer = topic.find_group("idle")?.consumer("m")?;
    let batch = consumer.try_recv(1)?;
    assert_eq!(batch.offsets(), 0..1);
    assert_eq!(batch.iter().next().unwrap()[SIZE - 1], 7);
    Ok(())
}

#[test]
fn delay_thread_publishes_and_copies() {
    with_large_stack(|| {
        let broker = Broker::new();
        let topic = topic_with_copies(&broker)?;

        for _ in 0..8 {
            topic.publish_after([7; SIZE], Duration::ZERO)?;
        }
        while topic.stats().delayed > 0 {
            thread::yield_now();
        }

        assert_first_record_is_delivered(&topic)
    });
}

#[test]
fn small_stack_of_a_runtime_or_a_close_does_not_hold_delayed_payloads() {
    with_large_stack(|| {
        for closes in [false, true] {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build();
            let runtime = runtime.unwrap();
            let config = BrokerConfig::new().tokio_clock(runtime.handle().clone());
            let broker = Broker::with_config(config);
            let topic = topic_with_copies(&broker)?;
            for _ in 0..8 {
                topic.publish_after([7; SIZE], Duration::ZERO)?;
            }

            let append_due_records = || {
                if closes {
                    let _ = broker.close_timeout(Duration::ZERO);
                    return;
                }
                while topic.stats().delayed > 0 {
                    runtime.block_on(tokio::task::yield_now());
                }
            };
            thread::scope(|scope| _ = scope.spawn(append_due_records));

            assert_eq!(topic.stats().partitions[0].end, 8);
        }
        Ok(())
    });
}

#[test]
fn handler_publishes_and_copies() {
    fn forward_on(executor: impl Executor) -> Result<(), Error> {
        let broker = Broker::with_config(BrokerConfig::new().executor(executor));
        let config = TopicConfig::<Huge>::new()
            .capacity(2)
            .block_when_full(Duration::MAX);
        let input = broker.create_topic("input", config)?;
        let topic = topic_with_copies(&broker)?;
        let group = input.group("g", GroupConfig::latest())?;
        let output = group.output(&topic)?;
        group.subscribe("m", move |record| {
            output.publish(*record.value())?;
            Ok(())
        })?;

        for _ in 0..8 {
            input.publish([7; SIZE])?;
        }
        while group.lag().unwrap() > 0 {
            thread::yield_now();
        }

        assert_first_record_is_delivered(&topic)
    }

    with_large_stack(|| {
        forward_on(Threads)?;
        forward_on(Pool::new(1)?)
    });
}

#[test]
fn storage_thread_encodes_and_handler_thread_decodes() {
    /// Stores the byte that fills the payload.
    struct Fill;

    impl Codec<Huge> for Fill {
        fn name(&self) -> &str {
            "test"
        }

        fn encode(&self, value: &Huge, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
            buffer.push(value[0]);
            Ok(())
        }

        fn decode(&self, bytes: &[u8]) -> Result<Huge, CodecError> {
            Ok([bytes[0]; SIZE])
        }
    }

    with_large_stack(|| {
        let disk = SimulatedDisk::new(0);
        let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new())?;
        let config = TopicConfig::new()
            .durable_with(Fill)
            .capacity(1)
            .block_when_full(Duration::MAX);
        let topic = broker.create_topic("t", config)?;
        for _ in 0..4 {
            topic.publish([7; SIZE])?;
        }

        let group = topic.group("g", GroupConfig::earliest().on_dead_letter(drop))?;
        group.subscribe("m", |_| Err(Failure::reject("failed")))?;
        let report = broker
            .close_timeout(Duration::MAX)
            .unwrap_or_else(CloseError::into_report);
        assert!(report.is_drained());

        assert_eq!(
            group.dead_letters(None, usize::MAX).unwrap()[0]
                .payload()
                .unwrap()[SIZE - 1],
            7
        );
        Ok(())
    });
}
