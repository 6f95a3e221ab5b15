//! A lossy reader that fails: what becomes of its gap, and of the record that has failed.

use ringlog::testing::Simulator;
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, RetryPolicy, Topic,
};

use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{ORDERS, TestResult, secs};

/// A group that keeps at most two waiting records, and has lost the records 0 to 2 of five.
struct AfterGap {
    simulator: Simulator,
    topic: Topic<u64>,
    group: Group<u64>,
    consumer: Consumer<u64>,
}

impl AfterGap {
    fn new(backend: Backend, order: DeliveryOrder) -> Result<Self, Error> {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;

        let config = GroupConfig::latest()
            .order(order)
            .overflow(Overflow::DropOldest(2))
            .retry(RetryPolicy::immediate(5))
            .lease(secs(1));
        let group = topic.group("view", config)?;

        topic.publish_batch(&mut Vec::from_iter(0..5))?;
        simulator.run_until_idle();

        Ok(Self {
            consumer: group.consumer("m")?,
            simulator,
            topic,
            group,
        })
    }

    /// Acknowledges the remaining records one at a time, and returns their offsets and gaps.
    fn finish(&mut self) -> Vec<(u64, u64)> {
        let mut received = Vec::new();

        while let Ok(batch) = self.consumer.try_recv(1) {
            received.push((batch.offsets().start, batch.gap()));
            batch.ack().unwrap();
        }
        received
    }
}

fn after_each_gap(test: impl Fn(AfterGap) -> TestResult) {
    for backend in BACKENDS {
        for order in ORDERS {
            println!("{backend:?} backend, {order:?} order");
            test(AfterGap::new(backend, order).unwrap()).unwrap();
        }
    }
}

#[test]
fn gap_is_reported_again_after_each_way_of_not_acknowledging_its_record() {
    let ways: [fn(&mut AfterGap) -> TestResult; 5] = [
        |case| Ok(case.consumer.try_recv(1)?.nack("the reload has failed")?),
        |case| Ok(case.consumer.try_recv(1)?.release()?),
        |case| Ok(case.consumer.try_recv(1).map(drop)?),
        |case| {
            let _expired = case.consumer.try_recv(1)?.detach();
            case.simulator.advance(secs(1));
            Ok(())
        },
        |case| {
            let _fenced = case.consumer.try_recv(1)?.detach();
            case.consumer = case.group.consumer("next")?;
            Ok(())
        },
    ];

    for give_back in ways {
        after_each_gap(|mut case| {
            give_back(&mut case)?;

            assert_eq!(case.finish(), [(3, 3), (4, 0)]);
            Ok(())
        });
    }
}

#[test]
fn gap_of_a_dead_letter_passes_to_the_next_record_and_adds_to_later_losses() {
    after_each_gap(|mut case| {
        let rejection = Failure::reject("the reload has failed");
        case.consumer.try_recv(1)?.nack(rejection)?;

        case.topic.publish_batch(&mut vec![5, 6])?;
        case.simulator.run_until_idle();

        assert_eq!(case.finish(), [(5, 4), (6, 0)]);
        Ok(())
    });
}

#[test]
fn gap_ends_with_the_ack_of_its_record_although_the_rest_of_the_batch_fails() {
    after_each_gap(|mut case| {
        let batch = case.consumer.try_recv(2)?;
        assert_eq!((batch.offsets(), batch.gap()), (3..5, 3));

        batch.settle(3, Ok(()))?;
        batch.nack("the second record has failed")?;

        assert_eq!(case.finish(), [(4, 0)]);
        Ok(())
    });
}
