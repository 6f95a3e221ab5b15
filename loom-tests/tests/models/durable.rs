//! The writer of durable topics against publishers and consumers, on a store in memory. Loom
//! reports a lost wake-up as a deadlock.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use loom::sync::Notify;
use ringlog::durable::MemoryStore;
use ringlog::executor::{Step, Task};
use ringlog::time::Timestamp;
use ringlog::{
    Consumer, DeliveryOrder, Failure, GroupConfig, Overflow, Position, PublishErrorKind, StartAt,
    TopicConfig, preemption_point,
};

use crate::fixture::{
    Fixture, Payload, Producers, capacity, consume, consume_all, run_until_idle, start_at,
};
use crate::futures::{AsyncTask, Completion};
use crate::harness::{check, race, uninterrupted};

struct Wakeup(Notify);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.0.notify();
    }
}

/// Runs the writer until `is_done` returns `true` after a transaction. Returns `true` if it slept.
fn write_until(writer: &mut Task, mut is_done: impl FnMut() -> bool) -> bool {
    let (wakeup, mut has_slept) = (Arc::new(Wakeup(Notify::new())), false);
    let waker = Waker::from(wakeup.clone());
    loop {
        match writer.poll(Some(&waker)) {
            Step::Progress if is_done() => return has_slept,
            Step::Progress => {}
            Step::Done => panic!("the writer has stopped"),
            Step::Idle(sleep) if sleep.recheck => loom::thread::yield_now(),
            Step::Idle(_) => {
                wakeup.0.wait();
                has_slept = true;
            }
        }
    }
}

/// Returns the end of the stored records, after letting the writer run.
fn stored_end(store: &MemoryStore) -> u64 {
    preemption_point();
    store.end("topic")
}

/// The outcome is whether the writer and the publisher have slept.
fn confirm_against_writer(producers: Producers) {
    check(
        2,
        [(false, false), (false, true), (true, false), (true, true)],
        move || {
            let (fixture, store, mut writer) = Fixture::durable(producers, capacity(2));
            let publish = || {
                let offset = fixture.publish(0);
                fixture
                    .topic
                    .confirm(Position {
                        partition: 0,
                        offset,
                    })
                    .unwrap();
                assert_eq!(stored_end(&store), 1);
            };
            (
                race(
                    || write_until(&mut writer, || store.end("topic") == 1),
                    publish,
                )
                .0,
                fixture.sleeps() > 0,
            )
        },
    );
}

#[test]
fn multi_producer_confirm_against_writer() {
    confirm_against_writer(Producers::Multi);
}

#[test]
fn single_producer_confirm_against_writer() {
    confirm_against_writer(Producers::Single);
}

/// The outcome is whether the publisher has slept.
fn waiting_publish_against_writer(producers: Producers) {
    check(2, [false, true], move || {
        let store = MemoryStore::default();
        let (fixture, mut writer) = Fixture::open_waiting(&store, producers, capacity(2));

        let publish = || {
            fixture.publish(0);
            assert_eq!(stored_end(&store), 1, "the publish has returned too early");
        };
        race(
            || write_until(&mut writer, || store.end("topic") == 1),
            publish,
        );

        drop(writer);
        fixture.sleeps() > 0
    });
}

#[test]
fn multi_producer_waiting_publish_against_writer() {
    waiting_publish_against_writer(Producers::Multi);
}

#[test]
fn single_producer_waiting_publish_against_writer() {
    waiting_publish_against_writer(Producers::Single);
}

/// The writer stops without storing anything. The outcome is whether the record was appended first.
#[test]
fn waiting_publish_against_failure_of_writer() {
    check(2, [false, true], || {
        let store = MemoryStore::default();
        let (fixture, writer) = Fixture::open_waiting(&store, Producers::Multi, capacity(2));

        let publish = || fixture.publish_timeout(7, Duration::MAX).unwrap_err();
        let (error, ()) = race(publish, || drop(writer));
        assert_eq!(error.value.id(), 7);

        let is_appended = fixture.topic.stats().partitions[0].end == 1;
        let is_unconfirmed = matches!(error.kind, PublishErrorKind::Unconfirmed { .. });
        assert_eq!(is_unconfirmed, is_appended);
        is_appended
    });
}

#[test]
fn sleeping_consumer_against_transaction() {
    check(2, [(vec![0], false), (vec![0], true)], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let receive = || {
            let batch = consumer.recv(1).unwrap();
            assert_eq!(
                stored_end(&store),
                1,
                "received a record that is not stored"
            );
            consume(batch)
        };
        (race(|| writer.poll(None), receive).1, fixture.sleeps() > 0)
    });
}

/// The publisher must wait for the high watermark, because the topic has no group.
#[test]
fn blocked_publisher_against_writer() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(1));
        fixture.publish(0);
        let publish = || {
            fixture.publish(1);
            assert_eq!(
                stored_end(&store),
                1,
                "the publisher has passed the high watermark"
            );
        };
        race(|| writer.poll(None), publish);
        fixture.sleeps() > 0
    });
}

/// The third publish retires the first record's page and the fourth reuses it. The outcome is the
/// first record that the consumer has read from the store.
#[test]
fn consumer_against_overwrite() {
    check(1, [None, Some(0), Some(1)], || {
        let (fixture, _, mut writer) = Fixture::durable(Producers::Multi, capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        let mut publish = |id| {
            fixture.publish(id);
            uninterrupted(|| run_until_idle(&mut writer));
        };
        (0..2).for_each(&mut publish);
        let mut ids = race(|| (2..4).for_each(publish), || consume_all(&mut consumer)).1;
        ids.extend(consume_all(&mut consumer));
        assert_eq!(ids, [0, 1, 2, 3]);
        fixture.decoded().first().copied()
    });
}

/// The record is only in the store, so the first poll starts a job. A second poll, as after a
/// spurious wake-up, races with that job.
#[test]
fn async_receive_against_background_read() {
    check(2, [Completion::Ready, Completion::Woken], || {
        let (fixture, _, mut writer) = Fixture::durable(Producers::Multi, capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        for id in 0..4 {
            fixture.publish(id);
            run_until_idle(&mut writer);
        }

        let receive = async { consume(consumer.recv_async(1).await.unwrap()) };
        let mut receive = AsyncTask::pending(receive).with_new_waker();
        let read = fixture.take_task();
        race(|| read.run(), || receive.run());

        let (completion, ids) = receive.finish(&fixture);
        assert_eq!(ids, [0]);
        completion
    });
}

#[test]
fn ack_against_sleeping_writer() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        run_until_idle(&mut writer);
        let save = || write_until(&mut writer, || store.offset("topic", "group") == 1);
        race(save, || consume(consumer.try_recv(1).unwrap())).0
    });
}

/// A second record starts the transaction. The outcome is the stored offset of the input and the
/// stored end of the output, and the first must never be above the second.
#[test]
fn output_and_ack_against_transaction() {
    check(2, [(0, 0), (0, 1), (1, 1)], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(2));
        let config = TopicConfig::<u64>::new()
            .capacity(1)
            .durable()
            .manual_confirm();
        let output = fixture.broker.create_topic("output", config).unwrap();
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        run_until_idle(&mut writer);
        fixture.publish(1);
        let handle = || {
            let batch = consumer.try_recv(1).unwrap();
            output.publish(0).unwrap();
            batch.ack().unwrap();
        };
        race(|| writer.poll(None), handle);
        (store.offset("topic", "group"), store.end("output"))
    });
}

/// A second record starts the transaction. The outcome is the number of dead letters after a crash
/// and the records that are delivered then. The rejected record must have a dead letter or be
/// delivered again, but not both.
#[test]
fn dead_letter_against_last_transaction_before_a_crash() {
    check(2, [(0, vec![0, 1]), (1, vec![1])], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        run_until_idle(&mut writer);
        let receipt = consumer.try_recv(1).unwrap().detach();
        fixture.publish(1);

        let reject = || receipt.nack(Failure::reject("rejected")).unwrap();
        race(|| writer.poll(None), reject);

        uninterrupted(|| {
            let (fixture, _writer) = Fixture::open(&store, Producers::Multi, capacity(2));
            let group = fixture.group("group");
            let mut consumer = group.consumer("member").unwrap();
            (group.stats().dead_letters, consume_all(&mut consumer))
        })
    });
}

/// Publishes four records from `first` on, and rejects the odd ones. That is enough for the next
/// transaction to make a group without stages forget which of them it has processed.
fn reject_odd_records(
    fixture: &Fixture,
    writer: &mut Task,
    consumer: &mut Consumer<Payload>,
    first: u64,
) {
    fixture.publish_batch(first..first + 4);
    run_until_idle(writer);

    for _ in 0..2 {
        consume(consumer.try_recv(1).unwrap());
        let batch = consumer.try_recv(1).unwrap();
        batch.nack(Failure::reject("rejected")).unwrap();
    }
}

/// The outcome is what the stage receives, or `None` if it is refused.
#[test]
fn new_stage_against_upstream_group_that_forgets() {
    check(2, [None, Some(vec![0, 2])], || {
        let (fixture, _, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let (_group, mut upstream) = fixture.consumer("first");
        reject_odd_records(&fixture, &mut writer, &mut upstream, 0);

        let create = || {
            let config = start_at(StartAt::Earliest).after(["first"]).order_only();
            fixture.topic.group("stage", config)
        };
        if let Ok(stage) = race(|| writer.poll(None), create).1 {
            return Some(consume_all(&mut stage.consumer("member").unwrap()));
        }

        // A refused stage must not stop the upstream group from forgetting.
        reject_odd_records(&fixture, &mut writer, &mut upstream, 4);
        run_until_idle(&mut writer);
        let error = create().unwrap_err().to_string();
        assert!(error.ends_with("offset 8"), "{error}");
        None
    });
}

/// The outcome is whether the stage gets the name. If not, the upstream group must still forget.
#[test]
fn new_stage_against_group_with_the_same_name() {
    check(1, [false, true], || {
        let (fixture, _, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let (_group, mut upstream) = fixture.consumer("first");

        let plain = || start_at(StartAt::Earliest);
        let stage = || plain().after(["first"]).order_only();
        let (as_plain, as_stage) = race(
            || fixture.topic.group("second", plain()),
            || fixture.topic.group("second", stage()),
        );
        assert_ne!(as_plain.is_ok(), as_stage.is_ok());

        reject_odd_records(&fixture, &mut writer, &mut upstream, 0);
        run_until_idle(&mut writer);

        let has_kept_history = fixture.topic.group("third", stage()).is_ok();
        assert_eq!(has_kept_history, as_stage.is_ok());
        has_kept_history
    });
}

fn stage_at_latest() -> GroupConfig<Payload> {
    start_at(StartAt::Latest).after(["first"]).order_only()
}

/// Opens `store` as after a crash, lets the upstream group forget if it may, and then declares the
/// stage. Returns `true` if the stage was stored, in which case it must not have lost any history.
fn resume_stage(store: &MemoryStore) -> bool {
    uninterrupted(|| {
        let (fixture, mut writer) = Fixture::open(store, Producers::Multi, capacity(4));
        let (_group, mut upstream) = fixture.consumer("first");
        reject_odd_records(&fixture, &mut writer, &mut upstream, 0);
        run_until_idle(&mut writer);

        let stage = fixture.topic.group("stage", stage_at_latest()).unwrap();
        let received = consume_all(&mut stage.consumer("member").unwrap());
        assert!(received.is_empty() || received == [0, 2], "{received:?}");
        !received.is_empty()
    })
}

/// The outcome is whether the transaction stores the stage.
#[test]
fn new_stage_against_last_transaction_before_a_crash() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let _upstream = fixture.group("first");

        let create = || fixture.topic.group("stage", stage_at_latest()).unwrap();
        let _stage = race(|| writer.poll(None), create).1;
        resume_stage(&store)
    });
}

/// The outcome is whether the stage is still stored after the transaction.
#[test]
fn deletion_of_upstream_group_against_last_transaction_before_a_crash() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let upstream = fixture.group("first");
        let _stage = fixture.topic.group("stage", stage_at_latest()).unwrap();
        run_until_idle(&mut writer);

        let mut deletion = AsyncTask::new(upstream.delete_async());
        race(|| deletion.run(), || writer.poll(None));
        resume_stage(&store)
    });
}

/// Waits until another actor gives the idle writer work, and completes that work.
fn flush_on_request(writer: &mut Task) {
    while writer.poll(None) != Step::Progress {
        loom::thread::yield_now();
    }
    run_until_idle(writer);
}

/// A wildcard subscription deletes its group without erasing it, and a new group resumes from that.
/// The outcome is whether the stage is stored.
#[test]
fn replacement_of_upstream_group_against_first_save_of_its_stage() {
    check(1, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let config = start_at(StartAt::Earliest);
        let broker = &fixture.broker;
        let wildcard = broker.group_matching("topic", "first", config, |_| Ok(()));
        let wildcard = wildcard.unwrap();
        run_until_idle(&mut writer);

        let replace = || {
            wildcard.stop().unwrap();
            fixture.group("first")
        };
        let create_and_save = || {
            // The subscription waits for a flush before it deletes its group.
            flush_on_request(&mut writer);

            let stage = fixture.topic.group("stage", stage_at_latest());
            run_until_idle(&mut writer);
            stage
        };
        let _groups = race(replace, create_and_save);

        let _flush = AsyncTask::pending(fixture.topic.flush_async());
        run_until_idle(&mut writer);
        resume_stage(&store)
    });
}

/// A crash can keep a new stage but lose the upstream seek that made it possible. The outcome is
/// whether that happens. If so, the error must advise a seek that lets the stage resume.
#[test]
fn seek_and_new_stage_against_last_transaction_before_a_crash() {
    check(1, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let (upstream, mut consumer) = fixture.consumer("first");

        // The first save makes the group forget, and the second stores the result.
        reject_odd_records(&fixture, &mut writer, &mut consumer, 0);
        for id in 4..6 {
            fixture.publish(id);
            run_until_idle(&mut writer);
        }

        // This gives the writer a reason for the last transaction.
        fixture.publish(6);
        let seek_and_create = || {
            upstream.seek(0, StartAt::Earliest).unwrap();
            let config = start_at(StartAt::Earliest).after(["first"]).order_only();
            fixture.topic.group("stage", config).unwrap()
        };
        let _stage = race(|| writer.poll(None), seek_and_create).1;

        uninterrupted(|| {
            let (fixture, _writer) = Fixture::open(&store, Producers::Multi, capacity(4));
            let upstream = fixture.group("first");
            let Err(error) = fixture.topic.group("stage", stage_at_latest()) else {
                return false;
            };

            let error = error.to_string();
            assert!(
                error.contains("seek that group back to offset 0,"),
                "{error}"
            );
            upstream.seek(0, StartAt::Offset(0)).unwrap();
            fixture.topic.group("stage", stage_at_latest()).unwrap();
            true
        })
    });
}

/// The outcome is whether the new group resumes. It must have all of the earlier state or none.
#[test]
fn new_group_against_erasing_of_a_saved_group_with_its_name() {
    check(1, [false, true], || {
        let (fixture, _, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let config = start_at(StartAt::Earliest);
        let broker = &fixture.broker;
        let wildcard = broker.group_matching("topic", "first", config, |_| Ok(()));
        let wildcard = wildcard.unwrap();

        let earlier = fixture.topic.find_group("first").unwrap();
        let mut consumer = earlier.consumer("member").unwrap();
        reject_odd_records(&fixture, &mut writer, &mut consumer, 0);
        run_until_idle(&mut writer);
        race(
            || wildcard.stop().unwrap(),
            || flush_on_request(&mut writer),
        );

        let mut deletion = AsyncTask::new(earlier.delete_async());
        let erase = || {
            deletion.run();
            writer.poll(None);
        };
        let group = race(erase, || fixture.group("first")).1;

        uninterrupted(|| {
            run_until_idle(&mut writer);
            let has_resumed = group.lag().unwrap() == 0;
            let expected = if has_resumed { 2 } else { 0 };
            assert_eq!(
                group.dead_letters(None, usize::MAX).unwrap().len(),
                expected
            );
            has_resumed
        })
    });
}

/// The outcome is whether the declaration returns the deleted group. It must not fail, although it
/// inherits another order once the group is gone.
#[test]
fn second_declaration_against_deletion() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(4));
        let shared = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
        let _stored = fixture.topic.group("first", shared).unwrap();
        run_until_idle(&mut writer);

        // After a restart, the group inherits its order.
        let (fixture, _writer) = Fixture::open(&store, Producers::Multi, capacity(4));
        let earlier = fixture.group("first");

        let mut deletion = AsyncTask::new(earlier.delete_async());
        let group = race(|| deletion.run(), || fixture.group("first")).1;
        group.consumer("member").is_err()
    });
}

/// Publishes a delayed record that is already due.
fn publish_due(fixture: &Fixture, id: u64) {
    let payload = fixture.payload(id);

    fixture.topic.publish_at(payload, Timestamp::ZERO).unwrap();
}

#[test]
fn delayed_publish_against_sleeping_writer() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(2));
        let release = || write_until(&mut writer, || store.end("topic") == 1);

        race(release, || publish_due(&fixture, 0)).0
    });
}

/// The record is due, and the writer has found its partition full.
#[test]
fn ack_against_delayed_record_that_waits_for_room() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(2));
        let config = start_at(StartAt::Earliest).overflow(Overflow::Block(1));
        let (_group, mut consumer) = fixture.consumer_with("group", config);
        fixture.publish(0);
        publish_due(&fixture, 1);
        run_until_idle(&mut writer);
        assert_eq!(store.end("topic"), 1);

        let release = || write_until(&mut writer, || store.end("topic") == 2);
        race(release, || consume(consumer.try_recv(1).unwrap())).0
    });
}

/// The outcome is whether the drain has slept.
#[test]
fn drain_against_release_of_a_delayed_record() {
    check(2, [false, true], || {
        let (fixture, store, mut writer) = Fixture::durable(Producers::Multi, capacity(2));
        publish_due(&fixture, 0);

        // This transaction stores the row, and the next one moves the record to the log.
        writer.poll(None);
        assert_eq!(store.end("topic"), 0);

        let drain = || {
            fixture.broker.drain(Duration::MAX).unwrap();
            assert_eq!(stored_end(&store), 1);
        };
        race(|| writer.poll(None), drain);
        fixture.sleeps() > 0
    });
}
