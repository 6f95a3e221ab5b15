//! The records that `Consumer::run` lends, against the threads that drop or overwrite payloads.

use std::future::ready;
use std::sync::mpsc::{self, Receiver};

use ringlog::config::RetentionPolicy;
use ringlog::future::OwnedRecord;
use ringlog::{Consumer, Error, GroupConfig, Overflow, TopicConfig};

use crate::fixture::{Fixture, Payload, consume};
use crate::futures::AsyncTask;
use crate::harness::{check, race};

type Run = AsyncTask<'static, Result<(), Error>>;

/// Returns a task whose calls succeed at once, and send their records away.
fn passing_on(consumer: Consumer<Payload>) -> (Run, Receiver<OwnedRecord<Payload>>) {
    let (sender, records) = mpsc::channel();
    let run = consumer.run(1, move |record| {
        sender.send(record).unwrap();
        ready(Ok(()))
    });

    (AsyncTask::pending(run), records)
}

/// Reads a record and ends its loan.
fn read(record: OwnedRecord<Payload>) -> u64 {
    record.id()
}

/// The record goes from the reader's announcement to its count, and must never be in neither.
#[test]
fn loan_begins_against_a_sweep() {
    check(2, [vec![0]], || {
        let fixture = Fixture::new(TopicConfig::new().capacity(4));
        let (_group, consumer) = fixture.consumer("lender");
        let (_other, mut other) = fixture.consumer("other");
        let (mut task, records) = passing_on(consumer);

        fixture.publish(0);
        let batch = other.try_recv(1).unwrap();
        race(|| task.run(), || consume(batch));

        let live = fixture.live();
        assert_eq!(read(records.try_recv().unwrap()), 0);
        assert!(fixture.live().is_empty());
        live
    });
}

/// One of the two threads drops the payload, and only after the other has read it.
#[test]
fn loan_ends_against_the_last_ack() {
    check(3, [vec![]], || {
        let fixture = Fixture::new(TopicConfig::new().capacity(4));
        let (_group, consumer) = fixture.consumer("lender");
        let (_other, mut other) = fixture.consumer("other");
        let (mut task, records) = passing_on(consumer);

        fixture.publish(0);
        task.run();
        let record = records.try_recv().unwrap();
        let receipt = other.try_recv(1).unwrap().detach();

        race(|| read(record), || receipt.ack().unwrap());
        fixture.live()
    });
}

#[test]
fn two_loans_of_one_record_end() {
    check(3, [vec![]], || {
        let fixture = Fixture::new(TopicConfig::new().capacity(4));
        let mut lenders = ["first", "second"].map(|name| passing_on(fixture.consumer(name).1));

        fixture.publish(0);
        let [first, second] = lenders.each_mut().map(|(task, records)| {
            task.run();
            records.try_recv().unwrap()
        });

        race(|| read(first), || read(second));
        fixture.live()
    });
}

/// A publisher that has passed the group sweeps while the record is being lent.
#[test]
fn loan_begins_against_a_publisher_that_passes_the_record() {
    check(1, [vec![0, 1], vec![1]], || {
        let fixture = Fixture::new(TopicConfig::new().capacity(4));
        let config = GroupConfig::latest().overflow(Overflow::DropOldest(1));
        let (_group, consumer) = fixture.consumer_with("lender", config);
        let (mut task, records) = passing_on(consumer);

        fixture.publish(0);
        race(|| task.run(), || fixture.publish(1));

        // The member may have found record 1 claimed, and be waiting for it to be published.
        task.with_new_waker().run();

        let ids = Vec::from_iter(records.try_iter().map(read));
        assert!(fixture.live().is_empty());
        ids
    });
}

/// The loan has the last pin of its page, whose slot the publisher overwrites as soon as that is gone.
#[test]
fn loan_ends_against_the_reuse_of_its_page() {
    check(2, [0], || {
        let config = TopicConfig::new().capacity(1).overwrite_oldest();
        let fixture = Fixture::new(config.retention(RetentionPolicy::Recent));
        let (_group, consumer) = fixture.consumer("lender");
        let (mut task, records) = passing_on(consumer);

        fixture.publish(0);
        task.run();
        let record = records.try_recv().unwrap();
        drop(task);
        fixture.publish_batch(1..3);

        race(|| read(record), || fixture.publish_batch(3..6)).0
    });
}

/// The loan ends first, so the other group's reader must find the spare page that a publisher inspects.
#[test]
fn borrow_outlasts_a_loan_against_a_publisher_that_inspects_their_page() {
    check(1, [false], || {
        let fixture = Fixture::new(TopicConfig::new().capacity(1).overwrite_oldest());
        let (_group, consumer) = fixture.consumer("lender");
        let (_other, mut other) = fixture.consumer("other");
        let (mut task, records) = passing_on(consumer);

        fixture.publish(0);
        task.run();
        let batch = other.try_recv(1).unwrap();

        // The page of record 0 becomes a spare while that record has its loan.
        fixture.publish(1);
        read(records.try_recv().unwrap());

        race(|| fixture.publish(2), || assert_eq!(consume(batch), [0]));
        fixture.live().contains(&0)
    });
}
