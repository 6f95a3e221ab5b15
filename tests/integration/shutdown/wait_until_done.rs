//! Waiting for the end of a pipeline, or for its first failure.
//!
//! This file tests when the wait succeeds, and which calls it refuses.

mod closing;
mod halts;
mod limits;
mod storage;
mod support;
mod wake_ups;

use std::sync::{Arc, OnceLock, mpsc};
use std::thread;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::{Error, Failure, GroupConfig, Overflow, RetryPolicy, Topic, TopicConfig};

use crate::shutdown::support::unacked;
use crate::support::local_backends::Backend;
use crate::support::{TestResult, consume, dead_letter_ids, invalid_field, secs, wait_until};
use support::{
    Call, Form, Gate, Handled, async_form_on_each_backend, each_form, each_form_and_backend,
    publish, shard, sum_until_dropped,
};

#[test]
fn wait_succeeds_once_the_topic_has_ended_and_a_later_topic_is_handled() {
    each_form_and_backend(|case| {
        let config = case.config().partitions(4);
        let (lines, mut feed) = case.broker.create_single_producer("lines", config)?;
        let counts = case.topic("counts");

        let shards = lines.group("shards", GroupConfig::stage())?;
        for partition in 0..4 {
            let output = shards.output(&counts)?;
            shards.subscribe(shard(partition), move |line| {
                output.publish(*line)?;
                Ok(())
            })?;
        }

        let gate = Gate::default();
        let written = Handled::default();
        let sink = counts.group("sink", GroupConfig::stage())?;
        sink.subscribe("writer", written.handler_behind(&gate))?;

        // The broker is idle, but the topic has not ended.
        let mut wait = case.wait(&lines);
        assert!(wait.is_waiting());

        for value in 0..8 {
            feed.publish_to(value as u32 % 4, value)?;
        }
        drop(feed);

        // Only the second topic, which never ends, still has work.
        wait_until(|| shards.stats().members.is_empty());
        assert!(wait.is_waiting());

        gate.open();
        wait.result()?;
        assert_eq!(written.sorted(), Vec::from_iter(0..8));
        Ok(())
    });
}

#[test]
fn wait_includes_a_backlog_on_disk() {
    each_form(Backend::Disk, |case| {
        let config = case.config().capacity(2);
        let topic = case.broker.create_topic("jobs", config)?;
        publish(&topic, 0..20);

        let gate = Gate::default();
        let handled = Handled::default();
        let workers = topic.group("workers", GroupConfig::earliest())?;
        workers.subscribe("worker", handled.handler_behind(&gate))?;
        topic.finish();

        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        gate.open();
        wait.result()?;
        assert_eq!(handled.sorted(), Vec::from_iter(0..20));
        Ok(())
    });
}

#[test]
fn wait_includes_a_retry_that_is_not_due_yet() {
    each_form_and_backend(|case| {
        let topic = case.topic("jobs");
        let retry = RetryPolicy::fixed(2, secs(3600));
        let workers = topic.group("workers", GroupConfig::earliest().retry(retry))?;

        let handled = Handled::default();
        let mut handler = handled.handler();
        workers.subscribe("worker", move |job| match job.attempt() {
            1 => Err("unavailable".into()),
            _ => handler(job),
        })?;

        publish(&topic, [7]);
        topic.finish();
        wait_until(|| workers.retries(0, 0, 1).unwrap().len() == 1);

        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        case.clock.advance(secs(3600));
        wait.result()?;
        assert_eq!(handled.sorted(), [7]);
        Ok(())
    });
}

#[test]
fn wait_includes_a_delayed_record_of_a_later_topic() {
    each_form_and_backend(|case| {
        let orders = case.topic("orders");
        let reminders = case.topic("reminders");

        let handled = Handled::default();
        let sender = reminders.group("sender", GroupConfig::stage())?;
        sender.subscribe("worker", handled.handler())?;

        let scheduler = orders.group("scheduler", GroupConfig::stage())?;
        scheduler.subscribe("worker", move |order| {
            reminders.publish_after(*order, secs(3600))?;
            Ok(())
        })?;

        publish(&orders, [7]);
        orders.finish();
        wait_until(|| scheduler.stats().members.is_empty());

        let mut wait = case.wait(&orders);
        assert!(wait.is_waiting());

        case.clock.advance(secs(3600));
        wait.result()?;
        assert_eq!(handled.sorted(), [7]);
        Ok(())
    });
}

#[test]
fn wait_includes_the_destructors_of_handlers() {
    each_form_and_backend(|case| {
        let config = case.config().partitions(4);
        let topic = case.broker.create_topic("lines", config)?;
        let shards = topic.group("shards", GroupConfig::stage())?;

        let gate = Gate::default();
        let totals = Handled::default();
        for partition in 0..4 {
            let totals = totals.clone();
            let handler = sum_until_dropped(&gate, move |sum| totals.push(sum));
            shards.subscribe(shard(partition), handler)?;
        }

        for value in 0..8 {
            topic.publish_to(value as u32 % 4, value)?;
        }
        topic.finish();
        wait_until(|| shards.stats().counters.acked == 8);
        gate.wait_until_reached();

        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        gate.open();
        wait.result()?;
        assert_eq!(totals.sorted(), [4, 6, 8, 10]);
        Ok(())
    });
}

#[test]
fn wait_includes_a_record_that_the_destructor_of_a_handler_publishes() {
    each_form_and_backend(|case| {
        let lines = case.topic("lines");
        let chunks = case.topic("chunks");

        let sink_gate = Gate::default();
        let written = Handled::default();
        let sink = chunks.group("sink", GroupConfig::stage())?;
        sink.subscribe("writer", written.handler_behind(&sink_gate))?;

        let destructor_gate = Gate::default();
        let handler = sum_until_dropped(&destructor_gate, move |sum| {
            chunks.publish(sum).unwrap();
        });
        let collector = lines.group("collector", GroupConfig::stage())?;
        collector.subscribe("worker", handler)?;

        publish(&lines, 1..=3);
        lines.finish();
        destructor_gate.wait_until_reached();

        let mut wait = case.wait(&lines);
        assert!(wait.is_waiting());

        destructor_gate.open();
        wait_until(|| collector.stats().members.is_empty());
        assert!(wait.is_waiting());

        sink_gate.open();
        wait.result()?;
        assert_eq!(written.sorted(), [6]);
        Ok(())
    });
}

#[test]
fn destructor_of_a_shard_waits_for_room_after_another_shard_has_left() {
    each_form_and_backend(|case| {
        let config = case.config().partitions(2);
        let lines = case.broker.create_topic("lines", config)?;

        let config = TopicConfig::new().capacity(1);
        let chunks = case.broker.create_topic("chunks", config)?;
        let mut sink = chunks.consumer(GroupConfig::earliest())?;
        publish(&chunks, [0]);

        let open_gate = Gate::default();
        open_gate.open();
        let first_to_leave = Arc::new(OnceLock::new());
        let second_gate = Gate::default();
        let (has_to_wait, first_attempt) = mpsc::channel();

        // One shard leaves at once. The other publishes only after that, to the full topic.
        let flush = {
            let second_gate = second_gate.clone();

            move |_| {
                if first_to_leave.set(()).is_ok() {
                    return;
                }
                second_gate.pass();

                let chunks = chunks.clone();
                let mut call = Call::future(async move { chunks.publish_async(7).await });
                has_to_wait.send(call.is_waiting()).unwrap();
                call.result().unwrap();
            }
        };
        let shards = lines.group("shards", GroupConfig::stage())?;
        shards
            .subscribe_per_partition("shard", |_| sum_until_dropped(&open_gate, flush.clone()))?;

        lines.finish();
        wait_until(|| shards.stats().members[0].partitions.is_empty());
        second_gate.open();
        assert!(first_attempt.recv().unwrap(), "the publish was refused");

        let mut wait = case.wait(&lines);
        assert!(wait.is_waiting());

        for expected in [0, 7] {
            let batch = sink.recv(1)?;
            assert_eq!(batch.iter().next().map(|chunk| *chunk), Some(expected));
            batch.ack()?;
        }
        wait.result()
    });
}

#[test]
fn wait_includes_the_destructors_of_a_topic_that_a_consumer_ends_during_the_wait() {
    each_form_and_backend(|case| {
        let [lines, counts, totals] = ["lines", "counts", "totals"].map(|name| case.topic(name));

        let written = Handled::default();
        let sink = totals.group("sink", GroupConfig::stage())?;
        sink.subscribe("writer", written.handler())?;

        let gate = Gate::default();
        let flush = move |sum| publish(&totals, [sum]);
        let summer = counts.group("summer", GroupConfig::stage())?;
        summer.subscribe("worker", sum_until_dropped(&gate, flush))?;

        let mut parser = lines.group("parser", GroupConfig::stage())?.consumer("m")?;
        publish(&counts, [3, 4]);
        publish(&lines, [0]);
        lines.finish();
        wait_until(|| summer.stats().unacked == 0);

        // Nothing is published from here on, so only the end of `counts` tells the call to go on.
        let mut wait = case.wait(&lines);
        assert!(wait.is_waiting());

        counts.finish();
        parser.recv(1)?.ack()?;
        assert!(wait.is_waiting());

        gate.open();
        wait.result()?;
        assert_eq!(written.sorted(), [7]);
        Ok(())
    });
}

#[test]
fn wait_includes_a_redriven_record_of_a_stage_whose_upstream_member_has_left() {
    each_form_and_backend(|case| {
        let orders = case.topic("orders");
        let billing = orders.group("billing", GroupConfig::stage())?;
        let shipping = orders.group(
            "shipping",
            GroupConfig::earliest().after(["billing"]).order_only(),
        )?;
        let mut shipper = shipping.consumer("m")?;

        publish(&orders, [1]);
        billing.consumer("m")?.recv(1)?.ack()?;
        let rejection = Err(Failure::reject("no address"));
        shipper.recv(1)?.settle(0, rejection)?;

        assert_eq!(shipping.redrive(dead_letter_ids(&shipping))?.accepted, 1);
        orders.finish();

        let mut wait = case.wait(&orders);
        assert!(wait.is_waiting());

        shipper.recv(1)?.ack()?;
        wait.result()
    });
}

/// This is the pipeline guide's recipe for a reader that stops its publishers.
#[test]
fn wait_succeeds_if_an_ephemeral_reader_leaves_and_then_finishes_its_topic() {
    each_form_and_backend(|case| {
        for does_feed_end_first in [false, true] {
            let topic = case.topic(&format!("events-{does_feed_end_first}"));
            let group = topic.group("reader", GroupConfig::latest().ephemeral())?;
            let reader = group.consumer("m")?;
            publish(&topic, 0..3);

            if does_feed_end_first {
                topic.finish();
            }
            let mut wait = case.wait(&topic);
            assert!(wait.is_waiting());

            drop(reader);
            assert_eq!(wait.is_waiting(), !does_feed_end_first);

            topic.finish();
            wait.result()?;
            assert!(topic.publish(3).is_err());
        }

        case.broker.close()?;
        Ok(())
    });
}

#[test]
fn wait_succeeds_if_an_ephemeral_consumer_leaves_with_unread_records() {
    each_form_and_backend(|case| {
        let topic = case.topic("events");
        let client = topic.consumer(GroupConfig::earliest())?;
        publish(&topic, 0..3);
        topic.finish();

        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        drop(client);
        wait.result()?;
        case.broker.close()?;
        Ok(())
    });
}

#[test]
fn wait_does_not_fail_while_an_ephemeral_group_has_no_member_yet() {
    each_form_and_backend(|case| {
        let topic = case.topic("events");
        let group = topic.group("client", GroupConfig::earliest().ephemeral())?;
        publish(&topic, 0..3);
        topic.finish();

        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        drop(group.consumer("reader")?);
        wait.result()
    });
}

#[test]
fn wait_succeeds_if_a_reply_topic_is_deleted_with_unread_records() {
    each_form_and_backend(|case| {
        let requests = case.topic("requests");
        let replies = case.topic("replies");
        let requester = replies.group("requester", GroupConfig::earliest())?;
        let _consumer = requester.consumer("reader")?;
        publish(&replies, 0..3);
        requests.finish();

        let mut wait = case.wait(&requests);
        assert!(wait.is_waiting());

        case.broker.delete_topic("replies")?;
        wait.result()?;
        case.broker.close()?;
        Ok(())
    });
}

#[test]
fn wait_ignores_a_stalled_group_that_drops_records() {
    for overflow in [Overflow::DropOldest(2), Overflow::DropNewest(2)] {
        each_form_and_backend(move |case| {
            let topic = case.topic("events");
            let lossy = || GroupConfig::latest().ephemeral().overflow(overflow);
            let _unread = topic.consumer(lossy())?;

            let gate = Gate::default();
            topic.subscribe_with_config(lossy(), Handled::default().handler_behind(&gate))?;

            publish(&topic, 0..5);
            topic.finish();
            gate.wait_until_reached();

            case.wait(&topic).result()?;
            gate.open();
            Ok(())
        });
    }
}

#[test]
fn wait_is_incomplete_if_a_stage_has_no_member_when_the_topic_ends() {
    each_form_and_backend(|case| {
        let topic = case.topic("lines");
        topic.group("forgotten", GroupConfig::stage())?;
        let journal = topic.group("journal", GroupConfig::stage())?;
        let mut consumer = journal.consumer("writer")?;
        publish(&topic, 0..3);

        // A member may still arrive.
        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        // The error comes only after all other work is done.
        topic.finish();
        assert!(wait.is_waiting());

        assert_eq!(consume(&mut consumer), [0, 1, 2]);
        assert_eq!(unacked(wait.result()), 3);
        Ok(())
    });
}

#[test]
fn wait_is_incomplete_for_the_stages_after_one_that_has_no_member() {
    each_form_and_backend(|case| {
        let topic = case.topic("lines");
        topic.group("forgotten", GroupConfig::stage())?;
        let last = topic.group(
            "last",
            GroupConfig::stage().after(["forgotten"]).order_only(),
        )?;
        last.subscribe("worker", |_| Ok(()))?;
        publish(&topic, 0..3);
        topic.finish();

        // Each of the two groups has three records.
        assert_eq!(unacked(case.wait(&topic).result()), 6);
        Ok(())
    });
}

#[test]
fn wait_in_a_handler_would_deadlock() {
    each_form_and_backend(|case| {
        let topic = case.topic("events");
        let (sender, results) = mpsc::channel();

        let form = case.form;
        let broker = case.broker.clone();
        let awaited = topic.clone();
        let wait = move || {
            let result = match form {
                Form::Blocking => Some(broker.wait_until_done(&awaited)),
                Form::Async => broker.wait_until_done_async(&awaited).now_or_never(),
            };
            sender.send(result).unwrap();
            Ok(())
        };

        let in_subscribe = wait.clone();
        topic.subscribe_with_config(GroupConfig::latest().ephemeral(), move |_| in_subscribe())?;
        let for_each_consumer = topic.consumer(GroupConfig::earliest())?;
        let run_consumer = topic.consumer(GroupConfig::earliest())?;
        publish(&topic, [1]);
        topic.finish();

        for_each_consumer.for_each(|_| wait())?;
        block_on(run_consumer.run(1, |_| async { wait() }))?;

        for _ in 0..3 {
            let result = results.recv().unwrap();
            assert!(
                matches!(result, Some(Err(Error::WouldDeadlock))),
                "{result:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn wait_for_a_deleted_topic_fails_with_closed() {
    each_form_and_backend(|case| {
        let topic = case.topic("events");
        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        case.broker.delete_topic("events")?;
        assert!(matches!(wait.result(), Err(Error::Closed)));

        // A new topic of that name is not the one that the handle refers to.
        case.topic("events").finish();
        assert!(matches!(case.wait(&topic).result(), Err(Error::Closed)));
        Ok(())
    });
}

#[test]
fn wait_refuses_a_topic_of_another_broker() {
    each_form(Backend::Memory, |case| {
        let other = case.separate_broker();
        let foreign = other.create_topic("events", case.config())?;
        foreign.finish();
        case.topic("events").finish();

        assert_eq!(invalid_field(case.wait(&foreign).result()), "topic");
        Ok(())
    });
}

#[test]
fn successful_wait_leaves_other_topics_and_their_members_running() {
    each_form_and_backend(|case| {
        let ended = case.topic("ended");
        let other = case.topic("other");
        let handled = Handled::default();
        other.subscribe_with_config(GroupConfig::latest().ephemeral(), handled.handler())?;

        ended.finish();
        case.wait(&ended).result()?;

        publish(&other, [7]);
        case.wait(&ended).result()?;
        assert_eq!(handled.sorted(), [7]);
        Ok(())
    });
}

#[test]
fn future_can_move_to_another_thread_while_it_waits() {
    fn finish_on_another_thread(
        future: impl Future<Output = TestResult> + Send,
        topic: &Topic<u64>,
    ) -> TestResult {
        let mut future = Box::pin(future);
        assert!(future.as_mut().now_or_never().is_none());

        thread::scope(|scope| {
            let waiter = scope.spawn(|| block_on(future));
            topic.finish();
            waiter.join().unwrap()
        })
    }

    async_form_on_each_backend(|case| {
        let topic = case.topic("events");
        finish_on_another_thread(case.broker.wait_until_done_async(&topic), &topic)
    });
}
