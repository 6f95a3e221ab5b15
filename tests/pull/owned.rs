//! Polls that give clones.

use super::lab::Lab;
use super::{SECOND, figures, forever, group};
use ringlog::{Canceller, Failure, GroupConfig, Pick, Retry, TopicConfig};
use std::thread;
use std::time::Duration;

#[test]
fn a_cancelled_poll_for_clones_is_empty_and_takes_what_is_there_without_waiting() {
    let lab = Lab::new(1);
    let (topic, group) = group(&lab, 100, forever());
    let (mut consumer, cancel) = (group.consumer("c").unwrap(), Canceller::new());
    let nothing = thread::scope(|scope| {
        let waiter = scope.spawn(|| consumer.poll_owned_or_cancel(9, Duration::MAX, &cancel).unwrap());
        while lab.clock.sleepers() == 0 {
            thread::yield_now();
        }
        cancel.cancel();
        waiter.join().unwrap()
    });
    assert!(nothing.records.is_empty() && nothing.receipt.offsets().is_empty());
    topic.publish(7).unwrap();
    let batch = consumer.poll_owned_or_cancel(9, Duration::MAX, &cancel).unwrap();
    nothing.receipt.ack().unwrap();
    assert_eq!((batch.records[0].value, figures(&group)), (7, (0, 1, 0)));
    batch.receipt.ack().unwrap();
    assert_eq!(figures(&group), (1, 0, 1));
}

#[test]
fn a_clone_says_what_was_lost_before_it() {
    let lab = Lab::new(1);
    let topic = lab.broker.create_topic("ticks", TopicConfig::<u64>::new().capacity(2).drop_oldest()).unwrap();
    let group = topic.group("g", GroupConfig::earliest().retry(Retry::constant(3, SECOND))).unwrap();
    let mut consumer = group.consumer("c").unwrap();
    let mut poll = || {
        let batch = consumer.poll_owned(1, Duration::ZERO).unwrap();
        (batch.records.first().map(|record| (record.value, record.lost_before)), batch.receipt)
    };
    (0..5).for_each(|n| _ = topic.publish(n).unwrap());
    let (first, receipt) = poll();
    assert_eq!(first, Some((3, 3)));
    topic.publish(5).unwrap();
    receipt.nack(Failure::new("no")).unwrap();
    assert_eq!(poll().0, None, "the pause lasts, although its record is gone");
    lab.clock.advance(SECOND);
    assert_eq!(poll().0, Some((4, 4)), "all that is missing before it, also what was said before");
}

#[test]
fn a_clone_says_that_it_was_a_letter() {
    let lab = Lab::new(1);
    let (topic, group) = group(&lab, 100, GroupConfig::earliest().retry(Retry::never()).bury_cloned());
    let mut consumer = group.consumer("c").unwrap();
    topic.publish(7).unwrap();
    let batch = consumer.poll_owned(9, Duration::ZERO).unwrap();
    assert!(!batch.records[0].redriven);
    batch.receipt.nack(Failure::new("no")).unwrap();
    group.redrive(Pick::all()).unwrap();
    assert!(consumer.poll_owned(9, Duration::ZERO).unwrap().records[0].redriven);
}
