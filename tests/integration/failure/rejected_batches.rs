//! A rejection of several records does not say which is bad, so it is an ordinary failure.

use std::sync::mpsc;

use ringlog::testing::Simulator;
use ringlog::{Batch, Error, Failure, GroupConfig, RetryPolicy, TopicConfig};

use crate::support::{TestResult, at, consume, each_order, keyed_topic, millis, secs};

const BAD: u64 = 500;

fn parse_all(batch: &Batch<'_, u64>) -> Result<(), Failure> {
    if batch.iter().any(|line| *line == BAD) {
        return Err(Failure::reject("malformed"));
    }
    Ok(())
}

#[test]
fn stage_halts_and_its_repair_rejects_only_the_bad_record() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let parser = topic.group("parser", GroupConfig::stage())?;
    let writer = topic.group("writer", GroupConfig::stage().after(["parser"]))?;

    topic.publish_batch(&mut (0..1000).collect())?;
    parser.subscribe_batch("m", parse_all)?;
    let mut writer = writer.consumer("m")?;
    simulator.run_until_idle();

    let Err(Error::Halted(halt)) = simulator.broker().drain(secs(1)) else {
        panic!("the stage has not halted");
    };
    assert_eq!((halt.position, &*halt.error), (at(0, 0), "malformed"));
    assert_eq!(parser.stats().dead_letters, 0);

    assert!(parser.retry_now(halt.position)?);
    simulator.run_until_idle();

    assert_eq!(
        consume(&mut writer),
        Vec::from_iter((0..1000).filter(|&n| n != BAD))
    );
    assert_eq!(parser.stats().dead_letters, 1);
    Ok(())
}

#[test]
fn group_that_retries_rejects_only_the_bad_record() {
    each_order(|order| {
        let backoff = RetryPolicy::fixed(1, millis(1));

        for retry in [backoff, backoff.unlimited_attempts()] {
            let simulator = Simulator::new(1);
            let topic = keyed_topic(simulator.broker());
            let group = topic.group("g", GroupConfig::earliest().order(order).retry(retry))?;

            let (sender, parsed) = mpsc::channel();
            topic.publish_batch(&mut (BAD - 2..BAD + 3).collect())?;
            group.subscribe_batch("m", move |batch| {
                parse_all(batch)?;
                Ok(batch.iter().try_for_each(|line| sender.send(*line))?)
            })?;
            simulator.advance(millis(10));

            let mut parsed = Vec::from_iter(parsed.try_iter());
            parsed.sort_unstable();
            assert_eq!(parsed, [BAD - 2, BAD - 1, BAD + 1, BAD + 2]);
            assert_eq!(group.stats().dead_letters, 1);
        }
        Ok(())
    });
}

#[test]
fn nack_of_a_batch_or_a_receipt_rejects_only_a_single_unsettled_record() -> TestResult {
    for detaches in [false, true] {
        for (settled, dead_letters) in [(0, 0), (1, 1)] {
            let simulator = Simulator::new(1);
            let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
            let group = topic.group("g", GroupConfig::stage())?;
            let mut consumer = group.consumer("m")?;
            topic.publish_batch(&mut vec![1_u64, 2])?;

            let batch = consumer.try_recv(2)?;
            for offset in 0..settled {
                batch.settle(offset, Ok(()))?;
            }
            if detaches {
                batch.detach().nack(Failure::reject("malformed"))?;
            } else {
                batch.nack(Failure::reject("malformed"))?;
            }

            let stats = group.stats();
            assert_eq!(stats.dead_letters, dead_letters);
            assert_eq!(stats.halts.is_empty(), dead_letters == 1);
        }
    }
    Ok(())
}
