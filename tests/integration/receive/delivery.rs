//! Fan-out to groups, order, and the state of a delivered record.

use std::sync::{Arc, Mutex};

use ringlog::config::RetentionPolicy;
use ringlog::message::Message;
use ringlog::stats::DeliveryState;
use ringlog::testing::{RecordingHandler, Simulator};
use ringlog::{Error, Failure, GroupConfig, Overflow, RetryPolicy, StartAt, TopicConfig};

use crate::support::*;

// B-13, B-17, B-18, X25, R1
#[test]
fn each_group_gets_each_record_once_in_key_order() {
    each_driver_and_capacity(|f| {
        let topic = f.topic(
            TopicConfig::new()
                .partitions(3)
                .key_with(|value| value % 10),
        );
        let billing = topic.group("billing", GroupConfig::earliest())?;
        let audit = topic.group("audit", GroupConfig::earliest())?;
        let members = [
            f.join(&billing, "a"),
            f.join(&billing, "b"),
            f.join(&audit, "a"),
        ];
        f.publish(&topic, 0..100);
        f.run();

        for key in 0..10 {
            let expected: Vec<_> = (key..100).step_by(10).collect();
            let [a, b, c] = members.each_ref().map(|m| {
                m.values()
                    .into_iter()
                    .filter(|v| v % 10 == key)
                    .collect::<Vec<_>>()
            });
            let (owner, other) = if topic.partition_for(&key) == Some(1) {
                (b, a)
            } else {
                (a, b)
            };
            assert_eq!((&owner, &other, &c), (&expected, &vec![], &expected));
        }
        assert!(members.iter().all(|member| !member.values().is_empty()));
        assert_eq!((billing.lag().unwrap(), audit.lag().unwrap()), (0, 0));
        Ok(())
    });
}

// B-2, X13
#[test]
fn order_holds_while_the_ring_wraps() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new().retention(RetentionPolicy::Recent));
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let member = f.join_with(&group, "m", |record| match record.offset() == *record {
            true => Ok(()),
            false => Err("the offset does not match".into()),
        });
        let count = 600 + 2 * f.capacity;
        f.publish(&topic, 0..count);
        f.run();
        assert_eq!(member.values(), Vec::from_iter(0..count));
        let log = &topic.stats().partitions[0];
        assert_eq!((log.start, log.end), (count - f.capacity, count));
        Ok(())
    });
}

// A-6, B-36: groups borrow one stored value, and one group's ack does not affect another.
// R1
#[test]
fn groups_share_one_stored_value() -> TestResult {
    struct NotClone(u64);

    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().retention(RetentionPolicy::Recent))?;
    topic.publish(NotClone(7))?;
    let read = |name| -> Result<_, Error> {
        let config = GroupConfig::<NotClone>::without_clone(StartAt::Earliest);
        let mut consumer = topic.group(name, config)?.consumer("m")?;
        let batch = consumer.try_recv(1)?;
        let record = batch.iter().next().unwrap();
        let seen = (
            std::ptr::from_ref(record.value()),
            record.0,
            record.offset(),
            record.attempt(),
        );
        batch.ack()?;
        Ok(seen)
    };
    let first = read("first")?;
    assert_eq!(first, (first.0, 7, 0, 1));
    assert_eq!(read("second")?, first);
    Ok(())
}

//
#[test]
fn handler_receives_the_message_with_its_position() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<Message<&str>>::new().partitions(2);
    let topic = simulator.broker().create_topic("orders", config)?;
    let (recorder, lines) = (RecordingHandler::new(), Arc::new(Mutex::new(Vec::new())));
    topic.subscribe(recorder.handler())?;
    let log = lines.clone();
    topic.subscribe(move |record| {
        log.lock().unwrap().push(format!(
            "{record} at {} in {}",
            record.position(),
            record.topic()
        ));
        Ok(())
    })?;

    simulator.advance(secs(5));
    let message = topic
        .message("created")
        .with_key("alice")
        .with_header("trace", "t-1");
    assert_eq!(topic.publish_to(1, message)?, at(1, 0));
    simulator.run_until_idle();

    let message = &recorder.payloads()[0];
    assert_eq!(
        (message.id(), message.topic(), message.key()),
        ("m1", "orders", Some("alice"))
    );
    assert_eq!(
        (message.header("trace"), message.created()),
        (Some("t-1"), simulator.now())
    );
    assert_eq!(*lines.lock().unwrap(), ["created at 1@0 in orders"]);
    Ok(())
}

// A-T11, X8
#[test]
fn delivery_state_and_commit_follow_each_step() {
    use DeliveryState::*;

    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new());
        let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, millis(1)));
        let group = f.group(&topic, "g", config)?;
        let state = {
            let group = group.clone();
            move |offset| {
                let committed = group.stats().partitions[0].committed;
                (group.delivery_state(at(0, offset)).unwrap(), committed)
            }
        };
        let during_calls = Arc::new(Mutex::new(Vec::new()));
        let (log, observe) = (during_calls.clone(), state.clone());
        f.join_with(&group, "m", move |record| {
            log.lock().unwrap().push(observe(record.offset()));
            if *record == 0 {
                Ok(())
            } else {
                Err("poison".into())
            }
        });

        topic.publish(0)?;
        assert_eq!(state(0), (Pending, 0));
        f.run();
        assert_eq!(state(0), (Acked, 1));
        topic.publish(1)?;
        f.run();
        assert_eq!(state(1), (RetryScheduled, 1));
        f.advance(1);
        assert_eq!(state(1), (DeadLettered, 2));
        assert_eq!(
            *during_calls.lock().unwrap(),
            [(InFlight, 0), (InFlight, 1), (InFlight, 1)]
        );
        assert!(matches!(
            group.delivery_state(at(0, 2)),
            Err(Error::OffsetOutOfRange { .. })
        ));
        Ok(())
    });
}

#[test]
fn deleted_group_reports_no_scheduled_retry() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, secs(60)));
        let group = topic.group("g", config.order(order))?;

        let position = topic.publish(1)?;
        group.consumer("m")?.try_recv(1)?.nack("unavailable")?;
        assert_eq!(
            group.delivery_state(position)?,
            DeliveryState::RetryScheduled
        );

        group.delete()?;
        assert_eq!(group.delivery_state(position)?, DeliveryState::Pending);
        Ok(())
    });
}

#[test]
fn record_that_the_group_did_not_acknowledge_is_not_reported_as_acked() {
    use DeliveryState::*;

    each_order(|order| {
        let simulator = Simulator::new(0);
        let config = TopicConfig::<u64>::new()
            .capacity(3)
            .overwrite_oldest()
            .key_with(|_| 0_u8);
        let topic = simulator.broker().create_topic("t", config)?;
        let earliest = || GroupConfig::earliest().order(order);

        let overwritten = topic.group("overwritten", earliest())?;
        topic.publish_batch(&mut vec![0, 1, 2, 3])?;

        let late = topic.group("late", earliest().start(StartAt::Latest))?;
        let dropping = topic.group("dropping", earliest().overflow(Overflow::DropOldest(1)))?;
        let filtering = topic.group("filtering", earliest().filter(|&value| value != 1))?;

        let seeking = topic.group("seeking", earliest())?;
        seeking.seek(0, StartAt::Offset(2))?;

        let rejecting = topic.group("rejecting", earliest())?;
        rejecting
            .consumer("m")?
            .try_recv(1)?
            .nack(Failure::reject("malformed"))?;
        assert_eq!(
            rejecting.delete_dead_letters(dead_letter_ids(&rejecting))?,
            1
        );

        for group in [
            &overwritten,
            &late,
            &dropping,
            &filtering,
            &seeking,
            &rejecting,
        ] {
            consume(&mut group.consumer("m")?);
            let offset = if group.name() == "overwritten" { 0 } else { 1 };
            assert_eq!(
                group.delivery_state(at(0, offset))?,
                Passed,
                "{}",
                group.name()
            );
        }

        for group in [overwritten, seeking, rejecting] {
            assert_eq!(group.delivery_state(at(0, 3))?, Acked, "{}", group.name());
        }
        Ok(())
    });
}

//
#[test]
fn pause_stops_delivery_until_resume() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let member = f.join(&group, "m");
        f.publish(&topic, [0]);
        f.run();
        group.pause();
        f.publish(&topic, [1]);
        f.advance(2);
        assert_eq!((member.values(), group.stats().paused), (vec![0], true));
        group.resume();
        f.run();
        assert_eq!((member.values(), group.stats().paused), (vec![0, 1], false));
        Ok(())
    });
}

//
#[test]
fn lag_is_reported_for_each_partition_and_in_total() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().partitions(2))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;
    topic.publish_batch(&mut vec![0; 5])?;
    let lags = || {
        (
            group
                .stats()
                .partitions
                .iter()
                .map(|p| p.lag)
                .collect::<Vec<_>>(),
            group.lag().unwrap(),
        )
    };

    let batch = consumer.try_recv(2)?;
    assert_eq!(lags(), (vec![3, 2], 5));
    batch.ack()?;
    assert_eq!(lags(), (vec![1, 2], 3));
    Ok(())
}
