//! What the admin API shows of the records that wait for a retry, in a default topic in memory.

use ringlog::admin::{Admin, Health, Payload, RecordPage};
use ringlog::testing::Simulator;
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, RetryPolicy, Topic, TopicConfig,
};

use crate::support::*;

/// The group `g` of the topic `t`. The key of a value is its last decimal digit.
struct Jobs {
    consumer: Consumer<u64>,
    group: Group<u64>,
    topic: Topic<u64>,
    admin: Admin,
    _simulator: Simulator,
}

impl Jobs {
    fn new(order: DeliveryOrder) -> Result<Self, Error> {
        let simulator = Simulator::new(0);
        let config = TopicConfig::<u64>::new()
            .key_with(|value| value % 10)
            .format_with(|value| *value);
        let topic = simulator.broker().create_topic("t", config)?;

        let retry = RetryPolicy::fixed(5, secs(3600));
        let group = topic.group("g", GroupConfig::earliest().order(order).retry(retry))?;

        Ok(Self {
            consumer: group.consumer("m")?,
            group,
            topic,
            admin: Admin::new(simulator.broker()),
            _simulator: simulator,
        })
    }

    /// Settles all available records, and fails those with the key 3.
    fn process(&mut self, failure: fn() -> Failure) {
        while let Ok(batch) = self.consumer.try_recv(1) {
            match batch.offsets().start % 10 {
                3 => batch.nack(failure()).unwrap(),
                _ => batch.ack().unwrap(),
            }
        }
    }
}

/// Returns the offsets of a page, each of which must be the payload of its record.
fn offsets(page: &RecordPage) -> Vec<u64> {
    for record in &page.records {
        assert_eq!(record.payload, Payload::Json(record.position.offset.into()));
    }

    page.records.iter().map(|it| it.position.offset).collect()
}

#[test]
fn pages_and_searches_have_the_waiting_records_that_have_left_the_log() -> TestResult {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        let mut jobs = Jobs::new(order)?;
        jobs.topic.publish_batch(&mut (0..30).collect())?;
        jobs.process(|| "down".into());
        jobs.topic.publish_batch(&mut vec![30, 31])?;

        let read = |from, limit| jobs.admin.records("t", 0, from, limit).unwrap();
        assert_eq!(read(None, 9).retained, 30..32);
        assert_eq!(offsets(&read(Some(0), 9)), [3, 13, 23, 30, 31]);
        assert_eq!(offsets(&read(Some(13), 3)), [13, 23, 30]);
        assert_eq!(offsets(&read(None, 3)), [23, 30, 31]);
        assert_eq!(offsets(&read(None, 1)), [31]);
        assert_eq!(offsets(&read(Some(0), 0)), [0; 0]);

        let first = read(Some(0), 2);
        assert_eq!(offsets(&first), [3, 13]);
        assert_eq!(offsets(&read(Some(first.next), 2)), [23, 30]);

        let search = |key| jobs.admin.search_records("t", 0, key, 0, 9).unwrap();
        assert_eq!(offsets(&search("3")), [3, 13, 23]);
        assert_eq!(offsets(&search("1")), [31]);
    }
    Ok(())
}

#[test]
fn page_has_a_redriven_record_that_is_older_than_max_age() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().max_age(secs(60));
    let topic = simulator
        .broker()
        .create_topic("t", config.format_with(|value| *value))?;

    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let group = topic.group("g", config.retry(RetryPolicy::fixed(5, secs(3600))))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0)?;
    consumer.try_recv(1)?.nack(Failure::reject("invalid"))?;
    simulator.advance(secs(120));

    let admin = Admin::new(simulator.broker());
    let id = group.dead_letters(None, 1)?[0].id().unwrap();
    assert_eq!(admin.redrive("t", "g", &[id])?.accepted, 1);
    consumer.try_recv(1)?.nack("down")?;

    assert_eq!(offsets(&admin.records("t", 0, Some(0), 9)?), [0]);
    Ok(())
}

#[test]
fn group_whose_redriven_records_fail_again_is_retrying() {
    each_order(|order| {
        let mut jobs = Jobs::new(order)?;
        jobs.topic.publish_batch(&mut (0..20).collect())?;
        jobs.process(|| Failure::reject("old error"));

        _ = jobs.group.redrive(dead_letter_ids(&jobs.group))?;
        let summary = jobs.admin.group("t", "g")?.summary;
        assert_eq!((summary.health, summary.waiting), (Health::DeadLetters, 0));

        jobs.process(|| "new error".into());
        let summary = jobs.admin.group("t", "g")?.summary;
        assert_eq!((summary.health, summary.waiting), (Health::Retrying, 2));
        assert!(summary.reason.starts_with("2 records"), "{summary:?}");

        let diagnosis = jobs.admin.diagnose("t", "g", 0)?;
        let error = diagnosis.next_retries[0].error.as_deref();
        assert_eq!(error, Some("new error"));
        assert_eq!(offsets(&jobs.admin.records("t", 0, None, 9)?), [3, 13]);
        Ok(())
    });
}
