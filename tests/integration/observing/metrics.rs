//! The metrics reporter.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use metrics::atomics::AtomicU64;
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use ringlog::PublishErrorKind::Closed;
use ringlog::config::RetentionPolicy;
use ringlog::metrics::Reporter;
use ringlog::testing::Simulator;
use ringlog::{
    Broker, Failure, GroupConfig, Overflow, PublishError, RetryPolicy, StartAt, TopicConfig,
};

use crate::support::{TestResult, consume, each_order, keyed_topic, secs};

const AGE: &str = "oldest_unacked_age_seconds t g 0";

/// Stores values in the atomics that the Prometheus exporter uses, whose counters never decrease.
#[derive(Default)]
struct Registry<'a> {
    values: Mutex<BTreeMap<Key, Arc<AtomicU64>>>,
    descriptions: Mutex<BTreeMap<String, SharedString>>,
    on_register: Option<&'a dyn Fn()>,
}

impl Registry<'_> {
    /// Reports, and returns the value of each series by its short name and its label values.
    fn scrape(&self, reporter: &Reporter) -> BTreeMap<String, f64> {
        metrics::with_local_recorder(self, || reporter.report());
        let series = |(key, value): (&Key, &Arc<AtomicU64>)| {
            let name = key.name().strip_prefix("ringlog_").unwrap();
            let labels: Vec<_> = key.labels().map(|label| label.value()).collect();
            let bits = value.load(SeqCst);
            let value = if name.ends_with("_total") {
                bits as f64
            } else {
                f64::from_bits(bits)
            };
            (format!("{name} {}", labels.join(" ")), value)
        };
        self.values.lock().unwrap().iter().map(series).collect()
    }

    /// Reports, and checks all series that are not zero.
    #[track_caller]
    fn expect(&self, reporter: &Reporter, expected: &[(&str, u64)]) {
        let mut actual = self.scrape(reporter);
        actual.retain(|name, value| *value != 0.0 && !name.starts_with("capacity"));
        assert_eq!(
            actual,
            expected
                .iter()
                .map(|&(name, n)| (name.into(), n as f64))
                .collect()
        );
    }

    fn register(&self, key: &Key, is_counter: bool) -> Arc<AtomicU64> {
        assert_eq!(key.name().ends_with("_total"), is_counter, "{key}");
        self.on_register.inspect(|hook| hook());
        self.values
            .lock()
            .unwrap()
            .entry(key.clone())
            .or_default()
            .clone()
    }
}

impl Recorder for Registry<'_> {
    fn describe_counter(&self, name: KeyName, _: Option<Unit>, description: SharedString) {
        self.descriptions
            .lock()
            .unwrap()
            .insert(name.as_str().into(), description);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        self.describe_counter(name, unit, description);
    }

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {
        unreachable!("there are no histograms");
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.register(key, true))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.register(key, false))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        unreachable!("there are no histograms");
    }
}

fn setup() -> (Simulator, Reporter, Registry<'static>) {
    let simulator = Simulator::new(1);
    let reporter = Reporter::new(simulator.broker());
    (simulator, reporter, Registry::default())
}

// A-E5, C-E6
#[test]
fn reports_each_partition_and_group() -> TestResult {
    let (simulator, reporter, registry) = setup();
    let config = TopicConfig::<u64>::new().partitions(2).capacity(20);
    let topic = simulator.broker().create_topic("t", config)?;
    let config = GroupConfig::earliest()
        .retry(RetryPolicy::immediate(3))
        .dead_letter_capacity(1);
    let mut consumer = topic.group("g", config)?.consumer("m")?;
    (0..20).try_for_each(|value| topic.publish_to(1, value).map(drop))?;
    assert!(topic.publish_to(1, 20).is_err());
    consumer.try_recv(5)?.ack()?;
    for _ in 0..3 * 3 {
        consumer.try_recv(1)?.nack(Failure::from("failed"))?;
    }
    let _in_flight = consumer.try_recv(4)?;
    let expected = [
        ("published_total t 1", 20),
        ("publishes_blocked_total t 1", 1),
        ("publishes_rejected_total t 1", 1),
        ("backlog_records t 1", 12),
        ("acked_total t g 1", 5),
        ("retried_total t g 1", 6),
        ("dead_lettered_total t g 1", 3),
        ("lag_records t g 1", 12),
        ("queued_records t g 1", 8),
        ("in_flight_records t g 1", 4),
        ("dead_letters t g", 1),
        ("dead_letters_evicted_total t g", 2),
        ("members t g", 1),
    ];
    registry.expect(&reporter, &expected);
    registry.expect(&reporter, &expected);
    assert_eq!(registry.scrape(&reporter)["capacity_records t 0"], 20.0);

    let topic = simulator
        .broker()
        .create_topic("u", TopicConfig::new().capacity(1))?;
    topic.group("g", GroupConfig::earliest())?;
    assert!(topic.try_publish(0).and(topic.try_publish(1)).is_err());
    let series = registry.scrape(&reporter);
    assert_eq!(series["publishes_blocked_total u 0"], 0.0);
    assert_eq!(series["publishes_rejected_total u 0"], 1.0);
    Ok(())
}

#[test]
fn reports_delayed_records_until_the_topic_is_deleted() -> TestResult {
    let (simulator, reporter, registry) = setup();
    keyed_topic(simulator.broker()).publish_after(1, secs(1))?;
    registry.expect(&reporter, &[("delayed_records t", 1)]);
    simulator.broker().delete_topic("t")?;
    registry.expect(&reporter, &[]);
    Ok(())
}

#[test]
fn every_metric_is_described_and_documented_with_its_labels() -> TestResult {
    // Only a broker that has a directory reports the metrics of storage.
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(&directory)?;
    let registry = Registry::default();
    keyed_topic(&broker).group("g", GroupConfig::earliest())?;
    registry.scrape(&Reporter::new(&broker));

    let (mut documented, mut header) = (BTreeMap::new(), "");
    let rows = include_str!("../../../src/metrics/mod.rs")
        .lines()
        .filter(|l| l.starts_with("//! | "));
    for row in rows {
        header = if row.starts_with("//! | With") {
            row
        } else {
            header
        };
        let name = row
            .split('`')
            .nth(1)
            .filter(|name| name.starts_with("ringlog_"));
        documented.extend(name.map(|name| (name, format!("{header}{row}"))));
    }
    let descriptions = registry.descriptions.lock().unwrap();
    assert!(descriptions.keys().eq(documented.keys()));
    for key in registry.values.lock().unwrap().keys() {
        for label in ["topic", "group", "partition", "reason"] {
            let is_documented = documented[key.name()].contains(&format!("`{label}`"));
            assert_eq!(
                key.labels().any(|other| other.key() == label),
                is_documented,
                "{key}"
            );
        }
    }
    Ok(())
}

// C-E6
#[test]
fn dropped_records_name_their_rule() -> TestResult {
    let (simulator, reporter, registry) = setup();
    let config = TopicConfig::<u64>::new()
        .capacity(4)
        .overwrite_oldest()
        .max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    topic.group("g", GroupConfig::earliest())?;
    topic.group(
        "h",
        GroupConfig::earliest().overflow(Overflow::DropOldest(1)),
    )?;
    topic.publish_batch(&mut (0..7).collect())?;
    registry.scrape(&reporter);
    simulator.advance(secs(11));
    registry.expect(
        &reporter,
        &[
            ("published_total t 0", 7),
            ("log_dropped_total t 0 overwritten", 3),
            ("log_dropped_total t 0 expired", 4),
            ("dropped_total t g 0 skipped", 3),
            ("dropped_total t g 0 expired", 4),
            ("dropped_total t h 0 overflow", 6),
            ("dropped_total t h 0 expired", 1),
        ],
    );
    Ok(())
}

// A-E5
#[test]
fn age_is_exact_with_timestamps_and_counts_from_first_report_without() {
    each_order(|order| {
        for (config, unseen) in [
            (
                TopicConfig::new()
                    .retention(RetentionPolicy::Recent)
                    .timestamps(),
                2.0,
            ),
            (TopicConfig::new().retention(RetentionPolicy::Recent), 0.0),
        ] {
            let (simulator, reporter, registry) = setup();
            let topic = simulator
                .broker()
                .create_topic("t", config.key_with(|v: &u64| *v))?;
            let group = topic.group("g", GroupConfig::earliest().order(order))?;
            for value in 0..3 {
                topic.publish(value)?;
                simulator.advance(secs(2));
                assert_eq!(
                    registry.scrape(&reporter)[AGE],
                    value as f64 * 10.0 + unseen
                );
                simulator.advance(secs(8));
            }
            let mut consumer = group.consumer("m")?;
            consumer.try_recv(1)?.ack()?;
            let in_flight = consumer.try_recv(1)?;
            assert_eq!(registry.scrape(&reporter)[AGE], 18.0 + unseen);
            in_flight.ack()?;
            consume(&mut consumer);
            assert_eq!(registry.scrape(&reporter)[AGE], 0.0);
            group.seek_all(StartAt::Earliest)?;
            assert_eq!(registry.scrape(&reporter)[AGE], 28.0 + unseen);
        }
        Ok(())
    });
}

#[test]
fn age_covers_records_that_only_a_drop_newest_group_keeps() -> TestResult {
    let (simulator, reporter, registry) = setup();
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().capacity(2).timestamps())?;
    topic.group("g", GroupConfig::latest().overflow(Overflow::DropNewest(1)))?;
    for value in 0..100 {
        topic.publish(value)?;
        simulator.advance(secs(1));
    }
    assert_eq!(registry.scrape(&reporter)[AGE], 100.0);
    Ok(())
}

#[test]
fn age_covers_records_that_are_only_on_disk() -> TestResult {
    let storage = ringlog::testing::SimulatedDisk::new(1).storage();
    let simulator = Simulator::open(1, storage, Default::default())?;
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().capacity(2).durable())?;
    topic.group("g", GroupConfig::latest())?;
    for value in 0..10_u64 {
        topic.publish(value)?;
        simulator.advance(secs(1));
    }
    assert_eq!(
        Registry::default().scrape(&Reporter::new(simulator.broker()))[AGE],
        10.0
    );
    Ok(())
}

#[test]
fn age_keeps_growing_after_a_record_in_flight_is_overwritten() -> TestResult {
    let (simulator, reporter, registry) = setup();
    let config = TopicConfig::new()
        .capacity(2)
        .overwrite_oldest()
        .timestamps();
    let topic = simulator.broker().create_topic("t", config)?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish(0)?;
    let _never_settled = consumer.try_recv(1)?.detach();
    for seconds in 0..200 {
        assert_eq!(registry.scrape(&reporter)[AGE], seconds as f64);
        simulator.advance(secs(1));
        topic.publish(seconds)?;
    }
    Ok(())
}

#[test]
fn sampled_age_stays_a_close_lower_bound_over_many_reports() -> TestResult {
    const REPORTS: u64 = 500;
    let (simulator, reporter, registry) = setup();
    let topic = keyed_topic(simulator.broker());
    let group = topic.group("g", GroupConfig::earliest())?;
    for value in 0..REPORTS {
        topic.publish(value)?;
        group.seek(0, StartAt::Offset(value.min(37)))?;
        assert_eq!(
            registry.scrape(&reporter)[AGE],
            value.saturating_sub(37) as f64
        );
        simulator.advance(secs(1));
    }
    let mut inexact = 0;
    for offset in (0..REPORTS).step_by(7) {
        group.seek(0, StartAt::Offset(offset))?;
        let (age, exact) = (registry.scrape(&reporter)[AGE], (REPORTS - offset) as f64);
        assert!(
            (exact * 0.8..=exact).contains(&age),
            "{age} instead of {exact}"
        );
        inexact += u32::from(age < exact);
    }
    assert!(inexact > 0, "the reporter has kept every sample");
    Ok(())
}

#[test]
fn deletion_resets_gauges_and_recreation_continues_counters() -> TestResult {
    for (deletes_topic, reports_deletion) in
        [(true, true), (true, false), (false, true), (false, false)]
    {
        let (simulator, reporter, registry) = setup();
        let broker = simulator.broker();
        let (mut published, mut acked) = (0, 0);
        for count in [5, 2, 9] {
            let topic = broker.topic("t").unwrap_or_else(|_| keyed_topic(broker));
            let group = topic.group("g", GroupConfig::latest())?;
            let mut consumer = group.consumer("m")?;
            topic.publish_batch(&mut (0..=count).collect())?;
            consumer.try_recv(count as usize)?.ack()?;
            (published, acked) = (published + count + 1, acked + count);
            assert_eq!(registry.scrape(&reporter)[AGE], 0.0);
            simulator.advance(secs(3));
            let counters = [
                ("published_total t 0", published),
                ("acked_total t g 0", acked),
            ];
            let gauges = [
                ("backlog_records t 0", 1),
                ("lag_records t g 0", 1),
                ("queued_records t g 0", 1),
                ("members t g", 1),
                (AGE, 3),
                ("window_age_seconds t g 0", 3),
            ];
            registry.expect(&reporter, &[&counters[..], &gauges].concat());
            match deletes_topic {
                true => broker.delete_topic("t")?,
                false => _ = group.delete().unwrap(),
            }
            if reports_deletion {
                registry.expect(&reporter, &counters);
            }
        }
    }
    Ok(())
}

#[test]
fn labels_separate_brokers_and_reporters_keep_none_open() -> TestResult {
    fn assert_send_and_sync(_: &(impl Send + Sync)) {}

    let (registry, first, second) = (Registry::default(), Broker::new(), Broker::new());
    let reporters = [(&first, "a"), (&second, "b")].map(|(b, v)| Reporter::new(b).label("id", v));
    assert_send_and_sync(&reporters);
    let topic = keyed_topic(&first);
    topic.group("g", GroupConfig::earliest())?;
    topic.publish(1)?;
    keyed_topic(&second).publish_batch(&mut vec![1, 2])?;
    assert_eq!(registry.scrape(&reporters[0])["lag_records a t g 0"], 1.0);
    registry.scrape(&reporters[1]);

    drop(first);
    assert!(matches!(
        topic.publish(2),
        Err(PublishError {
            kind: Closed { .. },
            ..
        })
    ));
    registry.expect(
        &reporters[0],
        &[("published_total a t 0", 1), ("published_total b t 0", 2)],
    );
    Ok(())
}

#[test]
fn recorder_may_reenter_and_panic() -> TestResult {
    let (simulator, reporter, registry) = setup();
    let topic = keyed_topic(simulator.broker());
    let hook = || {
        reporter.report();
        topic.publish(1).unwrap();
        panic!("injected");
    };
    let faulty = Registry {
        on_register: Some(&hook),
        ..Registry::default()
    };
    assert!(catch_unwind(AssertUnwindSafe(|| faulty.scrape(&reporter))).is_err());
    registry.expect(&reporter, &[("published_total t 0", 1)]);
    Ok(())
}

#[test]
fn groups_with_generated_names_share_their_series() -> TestResult {
    let (simulator, reporter, registry) = setup();
    let topic = keyed_topic(simulator.broker());

    let mut series = Vec::new();
    for _ in 0..20 {
        let mut consumer = topic.consumer(GroupConfig::latest())?;
        topic.publish(0)?;
        consumer.try_recv(1)?.ack()?;
        series.push(registry.scrape(&reporter).len());
    }
    assert_eq!(series[0], series[19]);

    let _slow = topic.consumer(GroupConfig::latest())?;
    topic.publish(0)?;
    let _fast = topic.consumer(GroupConfig::latest())?;
    topic.publish(0)?;
    let expected = [
        ("published_total t 0", 22),
        ("backlog_records t 0", 2),
        ("acked_total t (unnamed) 0", 20),
        ("lag_records t (unnamed) 0", 2),
        ("queued_records t (unnamed) 0", 3),
        ("members t (unnamed)", 2),
    ];
    registry.expect(&reporter, &expected);
    Ok(())
}

#[test]
fn short_lived_names_create_a_bounded_number_of_series() -> TestResult {
    for deletes_topics in [false, true] {
        let (simulator, reporter, registry) = setup();
        let broker = simulator.broker();
        let lasting = keyed_topic(broker);
        let mut series = Vec::new();

        for index in 0..120 {
            let name = format!("n{index}");
            let topic = if deletes_topics {
                broker.create_topic(&name, TopicConfig::<u64>::new())?
            } else {
                lasting.clone()
            };
            let group = topic.group(&name, GroupConfig::latest().ephemeral())?;
            let mut consumer = group.consumer("m")?;
            topic.publish(0)?;
            consumer.try_recv(1)?.ack()?;

            metrics::with_local_recorder(&registry, || reporter.report());
            series.push(registry.values.lock().unwrap().len());
            if deletes_topics {
                broker.delete_topic(&name)?;
            }
        }
        assert_eq!(series[110], series[119]);

        // The names without series of their own are still counted.
        let mut values = registry.scrape(&reporter);
        values.retain(|name, _| name.starts_with("acked_total"));
        assert_eq!(values.values().sum::<f64>(), 120.0);
    }
    Ok(())
}

#[test]
fn max_deleted_names_decides_when_new_names_share_their_series() -> TestResult {
    let cases = [
        (0, ["a", "(other)", "(other)"]),
        (1, ["a", "b", "(other)"]),
        (usize::MAX, ["a", "b", "c"]),
    ];

    for (limit, labels) in cases {
        let (simulator, reporter, registry) = setup();
        let reporter = reporter.max_deleted_names(limit);
        let topic = keyed_topic(simulator.broker());

        // A name that has had series gets them again.
        for (name, label) in ["a", "b", "c"].into_iter().zip(labels).chain([("a", "a")]) {
            let group = topic.group(name, GroupConfig::latest().ephemeral())?;
            let consumer = group.consumer("m")?;
            registry.expect(&reporter, &[(&format!("members t {label}"), 1)]);

            drop(consumer);
            registry.expect(&reporter, &[]);
        }
    }
    Ok(())
}

#[test]
fn window_age_tells_a_failing_key_from_a_stalled_group() -> TestResult {
    let (simulator, reporter, registry) = setup();
    let config = TopicConfig::new().capacity(2).timestamps();
    let config = config.key_with(|value: &u64| value % 10);
    let topic = simulator.broker().create_topic("t", config)?;

    let config = GroupConfig::earliest()
        .order(ringlog::DeliveryOrder::Key)
        .max_waiting(3)
        .retry(RetryPolicy::fixed(2, secs(3600)));
    let group = topic.group("g", config)?;
    group.subscribe("m", |record| match *record {
        0 => Err("unavailable".into()),
        _ => Ok(()),
    })?;

    let read = || {
        let values = registry.scrape(&reporter);
        let names = ["window_age_seconds", "waiting_records", "delayed_keys"];
        (
            values[AGE],
            names.map(|name| values[&format!("{name} t g 0")]),
        )
    };

    for value in [0, 10, 1, 2, 3] {
        topic.publish(value)?;
        simulator.advance(secs(20));
    }
    assert_eq!(read(), (100.0, [0.0, 2.0, 1.0]));

    group.pause();
    topic.publish(4)?;
    simulator.advance(secs(30));
    assert_eq!(read(), (130.0, [30.0, 2.0, 1.0]));
    Ok(())
}
