//! Complete scenarios with the `handbook` and `lease` presets.

use std::sync::{Arc, Mutex};
use std::{fmt, mem};

use ringlog::PublishErrorKind::Full;
use ringlog::config::MemberConfig;
use ringlog::config::presets::{handbook, lease};
use ringlog::message::Message;
use ringlog::stats::BrokerState;
use ringlog::testing::{FlakyHandler, RecordingHandler, Simulator};
use ringlog::{
    Consumer, Error, GroupConfig, Position, PublishError, Receipt, Record, StartAt, Topic,
    TopicConfig,
};

use crate::support::*;

type Event = Message<&'static str>;

fn orders(simulator: &Simulator, partitions: u32) -> Result<Topic<Event>, Error> {
    let config = handbook::topic().partitions(partitions).message_key();
    simulator.broker().create_topic("orders", config)
}

/// Publishes events of the form `key:status`.
fn publish(topic: &Topic<Event>, events: &[&'static str]) -> Vec<Position> {
    let message = |event: &'static str| {
        topic
            .message(event)
            .with_key(event.split(':').next().unwrap())
    };
    events
        .iter()
        .map(|event| topic.publish(message(event)).unwrap())
        .collect()
}

//
#[test]
fn topics_have_their_documented_sizes() -> TestResult {
    let simulator = Simulator::new(0);
    let sizes = |name, config: TopicConfig<u64>| -> Result<Vec<_>, Error> {
        let topic = simulator.broker().create_topic(name, config)?;
        Ok(topic
            .stats()
            .partitions
            .iter()
            .map(|log| log.capacity)
            .collect())
    };
    assert_eq!(sizes("default", TopicConfig::new())?, [8192]);
    assert_eq!(sizes("handbook", handbook::topic())?, [1024]);
    assert_eq!(sizes("wide", handbook::topic().partitions(3))?, [1024; 3]);
    assert_eq!(sizes("lease", lease::topic(2, 3))?, [3; 2]);
    Ok(())
}

#[derive(Debug)]
struct ConsumerError(&'static str);

impl fmt::Display for ConsumerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot process {}", self.0)
    }
}

impl std::error::Error for ConsumerError {}

//
#[test]
fn handbook_order_events_with_three_groups() -> TestResult {
    for seed in 0..20 {
        let simulator = Simulator::new(seed);
        let (broker, topic) = (simulator.broker(), orders(&simulator, 2)?);
        let group = |name| topic.group(name, handbook::group());
        let (billing, shipping) = (group("billing")?, group("shipping")?);
        let [billed, audited, attempted] = [(); 3].map(|()| RecordingHandler::new());
        billing.subscribe_per_partition("m", |_| billed.handler())?;
        group("audit")?.subscribe_per_partition("m", |_| audited.handler())?;
        shipping.subscribe_per_partition("m", |_| {
            let mut record_attempt = attempted.handler();
            move |record: Record<'_, Event>| {
                record_attempt(record)?;
                let fails = record.attempt() == 1 || *record.payload() == "bob:cancelled";
                if fails {
                    Err(ConsumerError(record.payload()).into())
                } else {
                    Ok(())
                }
            }
        })?;

        let (events, positions): (Vec<_>, Vec<_>) = [
            ("alice:created", at(1, 0)),
            ("bob:created", at(0, 0)),
            ("alice:paid", at(1, 1)),
            ("bob:cancelled", at(0, 1)),
            ("alice:shipped", at(1, 2)),
            ("carol:created", at(1, 3)),
        ]
        .into_iter()
        .unzip();
        assert_eq!(publish(&topic, &events), positions);
        broker.drain(secs(2)).unwrap();

        assert_eq!((billed.len(), audited.len()), (6, 6));
        assert_eq!(
            billed.keys_in_order("alice"),
            ["alice:created", "alice:paid", "alice:shipped"]
        );
        let c = shipping.stats().counters;
        assert_eq!(
            (c.acked, c.retried, c.dead_lettered, c.skipped),
            (5, 7, 1, 0)
        );
        assert_eq!(
            attempted
                .payloads()
                .iter()
                .filter(|m| *m.payload() == "alice:paid")
                .count(),
            2
        );
        let dead = &shipping.dead_letters(None, usize::MAX).unwrap()[0];
        let line = format!(
            "{} ({}: {})",
            dead.payload().unwrap(),
            dead.kind(),
            dead.error()
        );
        assert_eq!(
            line,
            "bob:cancelled (ConsumerError: cannot process bob:cancelled)"
        );
        assert_eq!((dead.attempts(), billing.lag().unwrap()), (3, 0));

        billing.seek_all(StartAt::Offset(0))?;
        let dead_letters: u64 = broker
            .close()
            .report()
            .groups
            .iter()
            .map(|g| g.dead_letters)
            .sum();
        assert_eq!(
            (billed.len(), broker.state(), dead_letters),
            (12, BrokerState::Stopped, 1)
        );
    }
    Ok(())
}

// A-T1
#[test]
fn handbook_groups_have_their_own_cursors() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = orders(&simulator, 2)?;
    let groups = [
        ("billing", RecordingHandler::new()),
        ("audit", RecordingHandler::new()),
    ];
    for (name, recorder) in &groups {
        topic
            .group(name, handbook::group())?
            .subscribe_per_partition("m", |_| recorder.handler())?;
    }
    publish(&topic, &["alice:created", "bob:created", "alice:paid"]);
    simulator.broker().drain(secs(1)).unwrap();
    for (name, recorder) in &groups {
        assert_eq!(
            (recorder.len(), topic.find_group(name)?.lag().unwrap()),
            (3, 0)
        );
        assert_eq!(
            recorder.keys_in_order("alice"),
            ["alice:created", "alice:paid"]
        );
    }
    Ok(())
}

// A-T2, A-T23
#[test]
fn handbook_retries_transient_failures_and_dead_letters_poison() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("orders", handbook::topic())?;
    let group = topic.group("shipping", handbook::group())?;
    let flaky = FlakyHandler::new(1).poison(|&event| event == "bob:cancelled");
    group.subscribe_per_partition("m", |_| flaky.handler())?;
    topic.publish_batch(&mut vec!["alice:paid", "bob:cancelled", "alice:shipped"])?;
    simulator.broker().drain(secs(1)).unwrap();

    assert_eq!(flaky.payloads(), ["alice:paid", "alice:shipped"]);
    assert_eq!(flaky.attempts(&"alice:paid"), 2);
    let [dead_letter] = &group.dead_letters(None, usize::MAX).unwrap()[..] else {
        panic!("expected one dead letter")
    };
    assert_eq!(
        (dead_letter.attempts(), dead_letter.payload()),
        (3, Some(&"bob:cancelled"))
    );
    assert_eq!(
        (group.stats().counters.dead_lettered, group.lag().unwrap()),
        (1, 0)
    );
    Ok(())
}

// A-T3, X2, X3
#[test]
fn handbook_full_partition_blocks_until_a_group_reads() -> TestResult {
    let simulator = Simulator::new(0);
    let config = handbook::topic().capacity(2).block_when_full(millis(20));
    let topic = simulator.broker().create_topic("orders", config)?;
    topic.publish_batch(&mut vec![1, 2])?;
    assert!(matches!(
        topic.publish(3),
        Err(PublishError {
            value: 3,
            kind: Full { .. }
        })
    ));
    assert_eq!(simulator.now().as_nanos(), 20_000_000);

    let recorder = RecordingHandler::new();
    topic
        .group("billing", handbook::group())?
        .subscribe_per_partition("m", |_| recorder.handler())?;
    simulator.broker().drain(secs(1)).unwrap();
    assert_eq!(recorder.payloads(), [1, 2]);
    topic.publish(3)?;
    simulator.broker().drain(secs(1)).unwrap();
    assert_eq!(recorder.payloads(), [1, 2, 3]);
    Ok(())
}

// B-27
#[test]
fn lease_two_groups_step_by_step() -> TestResult {
    type Order = (&'static str, &'static str);

    fn poll(consumer: &mut Consumer<Order>, max: usize) -> (String, Receipt) {
        let batch = consumer.try_recv(max).unwrap();
        let records: Vec<_> = batch
            .iter()
            .map(|r| format!("{}:{}", r.offset(), r.1))
            .collect();
        (records.join(", "), batch.detach())
    }

    let simulator = Simulator::new(0);
    let config = lease::topic::<Order>(2, 3).key(|order| order.0);
    let topic = simulator.broker().create_topic("orders", config)?;
    let join = |name| {
        topic
            .group(name, lease::group())?
            .consumer(MemberConfig::new("m").partitions([1]))
    };
    let (mut email, mut billing) = (join("email")?, join("billing")?);
    let state = || topic.describe(1).unwrap();

    // B-V1
    let orders = [
        ("user-a", "o-1"),
        ("user-a", "o-2"),
        ("user-a", "o-3"),
        ("user-b", "o-4"),
    ];
    let positions = orders.map(|order| topic.publish(order).unwrap());
    assert_eq!(positions, [at(1, 0), at(1, 1), at(1, 2), at(0, 0)]);
    let full = "p1: log 0..2, backlog 3/3, billing committed 0 next 0, email committed 0 next 0";
    assert_eq!(state(), full);

    // B-V2
    let result = topic.publish_timeout(("user-a", "o-5"), millis(0));
    assert!(matches!(
        result,
        Err(PublishError {
            kind: Full { partition: 1, .. },
            ..
        })
    ));
    assert_eq!(state(), full);

    // B-V3
    let (records, _expiring) = poll(&mut billing, 2);
    billing.ack_through(at(1, 0))?;
    assert_eq!(records, "0:o-1, 1:o-2");
    let expected =
        "p1: log 0..2, backlog 3/3, billing committed 1 next 2, email committed 0 next 0";
    assert_eq!(state(), expected);

    // B-V4
    let (records, _receipt) = poll(&mut email, 10);
    email.ack_through(at(1, 2))?;
    assert_eq!(records, "0:o-1, 1:o-2, 2:o-3");
    let cursors = "billing committed 1 next 2, email committed 3 next 3";
    assert_eq!(state(), format!("p1: log 1..2, backlog 2/3, {cursors}"));

    // B-V5
    assert_eq!(
        topic.publish_timeout(("user-a", "o-5"), millis(0))?,
        at(1, 3)
    );
    assert_eq!(state(), format!("p1: log 1..3, backlog 3/3, {cursors}"));

    // B-V6
    simulator.advance(secs(31));
    let (records, _receipt) = poll(&mut billing, 10);
    assert_eq!(records, "1:o-2, 2:o-3, 3:o-5");

    // B-V7
    billing.ack_through(at(1, 3))?;
    let last = "p1: log 3..3, backlog 1/3, billing committed 4 next 4, email committed 3 next 3";
    assert_eq!(state(), last);

    // B-V8
    let error = billing.ack_through(at(1, 7)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "offset 7 is not in flight for billing (nothing is)"
    );
    assert_eq!(state(), last);
    Ok(())
}

// B-11, B-27, B-V10
#[test]
fn lease_push_redelivers_from_the_failed_record() -> TestResult {
    for per_batch in [false, true] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("payments", lease::topic(1, 10))?;
        let ledger = topic.group("ledger", lease::group())?;
        let [calls, batches] = [(); 2].map(|()| Arc::new(Mutex::new(Vec::<String>::new())));
        let (call_log, batch_log) = (calls.clone(), batches.clone());
        let mut has_failed = false;
        let mut handler = move |record: Record<'_, &str>| {
            let fails = *record == "pay-2" && !mem::replace(&mut has_failed, true);
            let outcome = if fails { "nacked" } else { "acked" };
            call_log
                .lock()
                .unwrap()
                .push(format!("{}:{} {outcome}", record.offset(), *record));
            if fails {
                Err("unavailable".into())
            } else {
                Ok(())
            }
        };
        match per_batch {
            false => ledger.subscribe("m", handler)?,
            true => ledger.subscribe_batch("m", move |batch| {
                batch_log
                    .lock()
                    .unwrap()
                    .push(Vec::from_iter(batch.iter().map(|r| *r)).join(" "));
                Ok(batch
                    .iter()
                    .try_for_each(|r| batch.settle(r.offset(), handler(r)))?)
            })?,
        };

        topic.publish_batch(&mut vec!["pay-1", "pay-2"])?;
        while calls.lock().unwrap().is_empty() {
            assert!(simulator.step());
        }
        topic.publish("pay-3")?;
        simulator.run_until_idle();

        let expected = [
            "0:pay-1 acked",
            "1:pay-2 nacked",
            "1:pay-2 acked",
            "2:pay-3 acked",
        ];
        assert_eq!(*calls.lock().unwrap(), expected);
        if per_batch {
            assert_eq!(*batches.lock().unwrap(), ["pay-1 pay-2", "pay-2 pay-3"]);
        }
        let expected = "p0: log empty, next offset 3, backlog 0/10, ledger committed 3 next 3";
        assert_eq!(topic.describe(0)?, expected);
    }
    Ok(())
}

// B-12
#[test]
fn push_member_acquires_at_most_its_prefetch() -> TestResult {
    for (config, member, expected) in [
        (lease::group(), MemberConfig::new("m"), vec![10, 10, 5]),
        (
            lease::group(),
            MemberConfig::new("m").prefetch(20),
            vec![20, 5],
        ),
        (GroupConfig::latest(), MemberConfig::new("m"), vec![25]),
    ] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", lease::topic::<u64>(1, 1000))?;
        let (sender, sizes) = std::sync::mpsc::channel();
        topic
            .group("g", config)?
            .subscribe_batch(member, move |b| Ok(sender.send(b.len())?))?;
        topic.publish_batch(&mut vec![0; 25])?;
        simulator.run_until_idle();
        assert_eq!(Vec::from_iter(sizes.try_iter()), expected);
    }
    Ok(())
}
