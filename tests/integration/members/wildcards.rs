//! Subscriptions to all topics whose names match a pattern.

use std::assert_matches;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::sync::{Arc, Barrier, Mutex, OnceLock};
use std::thread;

use futures::FutureExt;
use ringlog::config::BrokerConfig;
use ringlog::stats::GroupStats;
use ringlog::testing::Simulator;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, RecvError, StartAt, Topic,
    TopicConfig, WildcardSubscription,
};

use crate::support::*;

fn create(broker: &Broker, name: &str) -> Result<Topic<u64>, Error> {
    broker.create_topic(name, TopicConfig::new())
}

/// Subscribes, and returns the receiver of the new groups.
fn collect(
    broker: &Broker,
    pattern: &str,
    name: &str,
    config: GroupConfig<u64>,
) -> Result<(WildcardSubscription, Receiver<Group<u64>>), Error> {
    let (sender, groups) = channel();
    let on_group = move |group| Ok(_ = sender.send(group));
    Ok((
        broker.group_matching(pattern, name, config, on_group)?,
        groups,
    ))
}

/// Subscribes with the group name `g` and the default settings.
fn on_each(
    broker: &Broker,
    pattern: &str,
    on_group: impl Fn(Group<u64>) -> TestResult + Send + Sync + 'static,
) -> Result<WildcardSubscription, Error> {
    broker.group_matching(pattern, "g", GroupConfig::latest(), on_group)
}

fn topics(stats: Vec<GroupStats>) -> Vec<String> {
    stats.into_iter().map(|group| group.topic).collect()
}

fn field<T>(result: Result<T, Error>) -> &'static str {
    match result {
        Err(Error::InvalidConfig { field, .. }) => field,
        _ => "none",
    }
}

// C-E2
#[test]
fn every_driver_receives_from_current_and_later_topics() {
    each_driver_and_order(|fixture| {
        let broker = fixture.simulator.broker();
        let keyed = |name| broker.create_topic(name, TopicConfig::<u64>::new().key(|value| value));
        let current = keyed("orders.eu")?;
        current.publish(1)?;
        let config = GroupConfig::latest().order(fixture.order);
        let (subscription, groups) = collect(broker, "orders.*", "g", config)?;
        fixture.publish(&current, [2]);
        fixture.publish(&keyed("orders.us")?, [3, 4]);
        fixture.publish(&keyed("refunds.us")?, [5]);

        let members = Vec::from_iter(groups.try_iter().map(|group| fixture.join(&group, "m")));
        fixture.run();
        assert_eq!(
            Vec::from_iter(members.iter().map(Member::values)),
            [vec![2], vec![3, 4]]
        );
        assert_eq!(topics(subscription.stats()), ["orders.eu", "orders.us"]);
        Ok(())
    });
}

// C-E2
#[test]
fn patterns_match_whole_tokens() -> TestResult {
    let names = ["*", "a", "a.>", "a.b", "a.b.c", "a.x.c", "ab", "b.b"];
    for (pattern, expected) in [
        ("a", &["a"][..]),
        ("a.b", &["a.b"]),
        ("*", &["*", "a", "ab"]),
        ("a.*", &["a.>", "a.b"]),
        ("*.b", &["a.b", "b.b"]),
        ("a.*.c", &["a.b.c", "a.x.c"]),
        ("a.>", &["a.>", "a.b", "a.b.c", "a.x.c"]),
        ("*.*.>", &["a.b.c", "a.x.c"]),
        (">", &names),
    ] {
        let broker = Broker::new();
        let (before, _) = collect(&broker, pattern, "before", GroupConfig::latest())?;
        names
            .iter()
            .rev()
            .try_for_each(|name| create(&broker, name).map(drop))?;
        let (after, groups) = collect(&broker, pattern, "after", GroupConfig::latest())?;
        assert_eq!(topics(before.stats()), expected, "{pattern}");
        assert_eq!(topics(after.stats()), expected, "{pattern}");
        assert!(
            groups
                .try_iter()
                .map(|group| group.topic_name().to_owned())
                .eq(expected.to_vec())
        );
    }
    Ok(())
}

#[test]
fn bad_arguments_name_their_field_without_any_topic() {
    let broker = Broker::new();
    for pattern in [
        "", ".", "a.", ".a", "a..b", "a*", "a.b>", "**", ">.a", "a.>.>", "a\n",
    ] {
        assert_eq!(
            field(broker.subscribe_matching::<u64>(pattern, |_| Ok(()))),
            "pattern"
        );
    }
    for (name, config, expected) in [
        ("", GroupConfig::latest(), "group name"),
        ("g", GroupConfig::latest().lease(secs(0)), "lease"),
        ("g", GroupConfig::new(StartAt::Committed), "start"),
        (
            "g",
            GroupConfig::latest().overflow(Overflow::Block(100_000)),
            "none",
        ),
    ] {
        assert_eq!(field(collect(&broker, ">", name, config)), expected);
    }
}

#[test]
fn other_payload_types_are_skipped_and_listed() -> TestResult {
    let broker = Broker::new();
    let text = |name| broker.create_topic(name, TopicConfig::<String>::new());
    text("a.current")?;
    let (subscription, _) = collect(&broker, "a.*", "g", GroupConfig::latest())?;
    assert!(text("a.later")?.group_names().is_empty());
    text("b.other")?;
    create(&broker, "a.number")?;
    assert_eq!(subscription.mismatched_topics(), ["a.current", "a.later"]);
    assert_eq!(topics(subscription.stats()), ["a.number"]);
    Ok(())
}

#[test]
fn unsuitable_later_topic_is_not_created() -> TestResult {
    let broker = Broker::new();
    let (plain, groups) = collect(&broker, ">", "plain", GroupConfig::latest())?;
    let (keyed, _) = collect(
        &broker,
        "a.*",
        "keyed",
        GroupConfig::latest().order(DeliveryOrder::Key),
    )?;
    assert_eq!(
        create(&broker, "a.b").unwrap_err().to_string(),
        "invalid order: key order needs a topic with a key function \
         (group `keyed` for pattern `a.*` on topic `a.b`)"
    );
    assert!(broker.stats().topics.is_empty() && plain.stats().is_empty());
    assert!(groups.try_recv().is_err());

    keyed.stop()?;
    assert_eq!(create(&broker, "a.b")?.group_names(), ["plain"]);
    Ok(())
}

#[test]
fn taken_name_fails_and_leaves_no_group() -> TestResult {
    let broker = Broker::new();
    let (first, second) = (create(&broker, "a.1")?, create(&broker, "a.2")?);
    second.group("g", GroupConfig::latest())?;
    assert_eq!(
        field(on_each(&broker, "a.*", |_| unreachable!())),
        "group name"
    );
    assert!(first.group_names().is_empty() && create(&broker, "a.3")?.group_names().is_empty());
    assert_eq!(second.group_names(), ["g"]);

    on_each(&broker, "b.*.c", |_| Ok(()))?;
    for (pattern, expected) in [
        ("b.>", "group name"),
        ("*.x.*", "group name"),
        ("b.*", "none"),
        ("b.*.d", "none"),
    ] {
        assert_eq!(
            field(on_each(&broker, pattern, |_| Ok(()))),
            expected,
            "{pattern}"
        );
    }
    on_each(&broker, "c.>", |_| Ok(()))?;
    assert_eq!(field(on_each(&broker, "c.d.e", |_| Ok(()))), "group name");
    Ok(())
}

#[test]
fn callback_error_or_panic_undoes_the_call() -> TestResult {
    let callbacks: [fn(Group<u64>) -> TestResult; 2] =
        [|_| Err(Error::Closed), |_| panic!("injected")];
    for on_group in callbacks {
        let fails = |call: &dyn Fn() -> TestResult| {
            !matches!(catch_unwind(AssertUnwindSafe(call)), Ok(Ok(())))
        };
        let broker = Broker::new();
        let current = create(&broker, "a")?;
        assert!(fails(&|| on_each(&broker, "*", on_group).map(drop)));
        assert!(current.group_names().is_empty());

        let (_, groups) = collect(&broker, "b", "other", GroupConfig::latest())?;
        on_each(&broker, "b", on_group)?;
        assert!(fails(&|| create(&broker, "b").map(drop)));
        assert!(matches!(
            broker.topic::<u64>("b"),
            Err(Error::TopicNotFound(_))
        ));
        assert!(matches!(
            groups.try_recv().unwrap().consumer("m"),
            Err(Error::Closed)
        ));
    }
    Ok(())
}

#[test]
fn deleted_topic_frees_its_records_and_is_matched_again() -> TestResult {
    let (broker, payload) = (Broker::new(), Arc::new(()));
    let config = GroupConfig::<Arc<()>>::latest();
    let subscription = broker.group_matching("*", "g", config, |_| Ok(()))?;
    for _ in 0..10 {
        broker
            .create_topic("a", TopicConfig::new())?
            .publish(payload.clone())?;
        assert_eq!(
            Vec::from_iter(subscription.stats().iter().map(|group| group.lag)),
            [1]
        );
        broker.delete_topic("a")?;
        assert!(subscription.stats().is_empty());
        assert_eq!(Arc::strong_count(&payload), 1);
    }
    Ok(())
}

#[test]
fn stop_deletes_groups_and_reports_unacked() -> TestResult {
    let broker = Broker::new();
    let (subscription, groups) = collect(&broker, "*", "g", GroupConfig::latest())?;
    let (topic, replaced) = (create(&broker, "a")?, create(&broker, "b")?);
    let mut consumer = groups.recv().unwrap().consumer("m")?;
    groups.recv().unwrap().delete().unwrap();
    replaced.group("g", GroupConfig::latest())?;
    topic.publish(1)?;

    subscription.stop()?;
    assert_eq!(
        Vec::from_iter(subscription.stats().iter().map(|group| group.unacked)),
        [1]
    );
    assert_matches!(
        consumer.try_recv(1),
        Err(RecvError::Incomplete { unacked: 1, .. })
    );
    assert!(topic.group_names().is_empty() && create(&broker, "c")?.group_names().is_empty());
    assert_eq!(replaced.group_names(), ["g"]);
    assert!(groups.recv().is_err(), "the callback is dropped");
    subscription.stop()
}

#[test]
fn unsubscribe_and_close_deliver_the_backlog() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let first = broker.subscribe_matching::<u64>("*", |_| Ok(()))?;
    let second = broker.subscribe_matching::<u64>("*", |_| Ok(()))?;
    let (_, groups) = collect(broker, "other", "g", GroupConfig::latest())?;
    let acked = |stats: Vec<GroupStats>| Vec::from_iter(stats.iter().map(|g| g.counters.acked));
    create(broker, "a")?.publish_batch(&mut vec![1, 2])?;
    create(broker, "b")?.publish(3)?;
    first.unsubscribe(secs(1))?;
    assert_eq!(acked(first.stats()), [2, 1]);

    create(broker, "c")?.publish(4)?;
    assert!(broker.close().report().is_drained());
    assert_eq!(acked(second.stats()), [2, 1, 1]);
    assert!(groups.recv().is_err(), "the callback is dropped");
    assert!(matches!(
        on_each(broker, "x", |_| Ok(())),
        Err(Error::Closed)
    ));
    Ok(())
}

// The next tests cause each race from a callback, which runs in the middle of the other call.

#[test]
fn subscription_during_creation_gets_the_topic() -> TestResult {
    let (broker, late) = (Broker::new(), Arc::new(OnceLock::new()));
    let (inner, slot) = (broker.clone(), late.clone());
    on_each(&broker, "a", move |_| {
        assert!(inner.topic::<u64>("a").is_err());
        slot.set(collect(&inner, "a", "late", GroupConfig::latest())?.0)
            .unwrap();
        Ok(())
    })?;
    create(&broker, "a")?.publish(1)?;
    assert_eq!(late.get().unwrap().stats()[0].lag, 1);
    let _ = broker.close();
    Ok(())
}

#[test]
fn topics_created_and_deleted_during_subscription_are_handled() -> TestResult {
    let broker = Broker::new();
    create(&broker, "a")?;
    create(&broker, "b")?;
    let inner = broker.clone();
    let subscription = on_each(&broker, "*", move |group| {
        if group.topic_name() == "a" {
            inner.delete_topic("a")?;
            inner.delete_topic("b")?;
            create(&inner, "c")?;
        }
        assert_ne!(group.topic_name(), "b");
        group.consumer("m").map(drop)
    })?;
    assert_eq!(topics(subscription.stats()), ["c"]);
    let _ = broker.close();
    Ok(())
}

#[test]
fn stop_during_creation_leaves_topic_without_group() -> TestResult {
    let (broker, slot) = (
        Broker::new(),
        Arc::new(OnceLock::<WildcardSubscription>::new()),
    );
    let own = slot.clone();
    let subscription = on_each(&broker, "a", move |group| {
        own.get().unwrap().stop()?;
        group.consumer("m").map(drop)
    })?;
    slot.set(subscription).unwrap();
    assert!(create(&broker, "a")?.group_names().is_empty());
    Ok(())
}

#[test]
fn close_during_creation_fails_it_and_closes_the_members() -> TestResult {
    let (broker, (sender, consumers)) = (Broker::new(), channel());
    let inner = broker.clone();
    on_each(&broker, "a", move |group| {
        sender.send(group.consumer("m")?).unwrap();
        let _ = inner.close();
        Ok(())
    })?;
    assert!(matches!(create(&broker, "a"), Err(Error::Closed)));
    assert_eq!(
        consumers.recv().unwrap().try_recv(1).unwrap_err(),
        RecvError::Closed
    );
    Ok(())
}

#[test]
fn endless_recursion_through_auto_create_is_an_error() -> TestResult {
    let broker = Broker::with_config(BrokerConfig::new().auto_create(TopicConfig::new()));
    let inner = broker.clone();
    on_each(&broker, "a", move |group| {
        inner.topic::<u64>(group.topic_name()).map(drop)
    })?;
    broker.group_matching("b", "h", GroupConfig::<u64>::latest(), |_| Ok(()))?;
    assert_eq!(field(broker.topic::<u64>("a")), "on_group");
    assert_eq!(broker.topic::<u64>("b")?.group_names(), ["h"]);
    let _ = broker.close();
    Ok(())
}

// C-E2
#[test]
fn racing_creation_subscription_and_close_miss_no_record() {
    for round in 0..if cfg!(miri) { 1 } else { 100 } {
        let (broker, barrier) = (threaded_broker(), Barrier::new(3));
        let received = Arc::new(Mutex::new(Vec::new()));
        let publish = || {
            barrier.wait();
            let publish = |value| {
                let topic = match create(&broker, &format!("t.{value}")) {
                    Err(Error::TopicExists(name)) => broker.topic(&name).ok()?,
                    result => result.ok()?,
                };
                topic.publish(value).ok().map(|_| value)
            };
            Vec::from_iter((0..8).filter_map(publish))
        };
        let mut published = thread::scope(|scope| {
            let publishers = [scope.spawn(publish), scope.spawn(publish)];
            let log = received.clone();
            barrier.wait();
            let on_group = move |group: Group<u64>| {
                let log = log.clone();
                group.subscribe("m", move |value| {
                    log.lock().unwrap().push(*value);
                    Ok(())
                })?;
                Ok(())
            };
            broker
                .group_matching("t.*", "g", GroupConfig::earliest(), on_group)
                .unwrap();
            wait_until(|| broker.stats().topics.len() >= round % 9);
            assert!(broker.close().report().is_drained());
            publishers
                .map(|publisher| publisher.join().unwrap())
                .concat()
        });
        let mut received = received.lock().unwrap().clone();
        published.sort_unstable();
        received.sort_unstable();
        assert_eq!(received, published);
    }
}

#[test]
fn auto_create_returns_a_callback_error_about_another_topic() -> TestResult {
    let broker = Broker::with_config(BrokerConfig::new().auto_create(TopicConfig::new()));
    let (inner, calls) = (broker.clone(), Mutex::new(0..2));
    on_each(&broker, "a.*", move |_| {
        calls
            .lock()
            .unwrap()
            .next()
            .expect("the callback runs once for each topic");
        create(&inner, "errors").map(drop)
    })?;
    broker.topic::<u64>("a.1")?;
    assert!(matches!(broker.topic::<u64>("a.2"), Err(Error::TopicExists(t)) if t == "errors"));
    broker.close()?;
    Ok(())
}

#[test]
fn drained_group_blocks_no_publisher_while_unsubscribe_waits_for_another() -> TestResult {
    for (input, output) in [("a", "b"), ("b", "a")] {
        let simulator = Simulator::new(0);
        let broker = simulator.broker();
        let input = create(broker, input)?;
        let output = broker.create_topic(output, TopicConfig::<u64>::new().capacity(1))?;
        let subscription = broker.subscribe_matching::<u64>("*", move |_| {
            output.try_publish(1)?;
            Ok(_ = output.try_publish(2)?)
        })?;
        input.publish(0)?;
        subscription.unsubscribe(secs(1))?;
        let groups = subscription.stats();
        assert_eq!(
            groups.iter().map(|group| group.counters.acked).sum::<u64>(),
            1
        );
    }
    Ok(())
}

#[test]
fn dead_letters_outlast_the_subscription() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let audit = broker.subscribe_matching::<u64>("t.*", |_| Err(ringlog::Failure::reject("no")))?;
    broker
        .create_topic("t.a", TopicConfig::<u64>::new())?
        .publish(7)?;
    simulator.run_until_idle();
    assert_eq!(audit.dead_letters()?.len(), 1);
    audit.stop()?;
    assert_eq!(audit.dead_letters()?.len(), 1);
    Ok(())
}

#[test]
fn unsubscribe_async_suspends_until_the_groups_have_settled() -> TestResult {
    let broker = Broker::new();
    let topics = [create(&broker, "a")?, create(&broker, "b")?];
    let (subscription, groups) = collect(&broker, "*", "g", GroupConfig::earliest())?;

    let mut consumers = Vec::new();
    for (topic, group) in topics.iter().zip(groups.try_iter()) {
        consumers.push(group.consumer("m")?);
        topic.publish(1)?;
    }

    let mut unsubscribe = Box::pin(subscription.unsubscribe_async(WATCHDOG));
    for consumer in &mut consumers {
        assert!(unsubscribe.as_mut().now_or_never().is_none());
        consumer.recv(1)?.ack()?;
    }

    assert!(matches!(unsubscribe.now_or_never(), Some(Ok(()))));
    Ok(())
}

#[test]
fn cancelled_unsubscribe_async_deletes_the_groups() -> TestResult {
    let broker = Broker::new();
    let topic = create(&broker, "t")?;
    let (subscription, groups) = collect(&broker, "*", "g", GroupConfig::earliest())?;
    let _consumer = groups.recv().unwrap().consumer("m")?;
    topic.publish(1)?;

    assert!(
        subscription
            .unsubscribe_async(WATCHDOG)
            .now_or_never()
            .is_none()
    );
    assert!(matches!(
        topic.find_group("g"),
        Err(Error::GroupNotFound(_))
    ));
    Ok(())
}

#[test]
fn close_reports_the_failures_of_a_subscription_that_has_ended() -> TestResult {
    let cases: [(fn() -> Failure, _); 2] = [
        (
            || Failure::reject("invalid"),
            "has 1 dead letter, and last failed",
        ),
        (|| Failure::from("invalid"), "has halted"),
    ];

    for (failure, problem) in cases {
        for unsubscribes in [false, true] {
            let simulator = Simulator::new(1);
            let broker = simulator.broker();
            let config = GroupConfig::<u64>::stage();
            let wildcard = broker.group_matching("*", "g", config, move |group| {
                group.subscribe("m", move |_| Err(failure())).map(drop)
            })?;

            broker
                .create_topic("t", TopicConfig::<u64>::new())?
                .publish(0)?;
            simulator.run_until_idle();

            if unsubscribes {
                let _ = wildcard.unsubscribe(secs(1));
            }
            wildcard.stop()?;

            let expected = format!(r#"t/g {problem} at offset 0 of partition 0: "invalid""#);
            assert_eq!(problems(broker.close()), expected);
        }
    }
    Ok(())
}

#[test]
fn close_waits_until_the_handlers_of_a_stopped_subscription_are_dropped() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    create(broker, "t")?;

    let (sender, receiver) = channel();
    let wildcard =
        broker.subscribe_matching::<u64>("*", move |record| Ok(sender.send(*record)?))?;
    wildcard.stop()?;
    assert_eq!(receiver.try_recv(), Err(TryRecvError::Empty));

    broker.close()?;
    assert_eq!(receiver.try_recv(), Err(TryRecvError::Disconnected));
    Ok(())
}
