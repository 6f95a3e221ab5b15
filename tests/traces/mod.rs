//! Traces that connect a publisher to its handler, as OpenTelemetry's SDK exports them.
//!
//! The simulator runs every handler on the test's thread, where the exporter replaces the global
//! subscriber.

mod exporter;

use std::collections::HashMap;
use std::future;
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use opentelemetry::trace::{SpanId, SpanKind, Status};
use opentelemetry_sdk::trace::SpanData;
use ringlog::config::{BrokerConfig, Propagator, RetentionPolicy};
use ringlog::durable::StorageConfig;
use ringlog::message::Message;
use ringlog::testing::Simulator;
use ringlog::{
    CancellationToken, Failure, Group, GroupConfig, Record, RetryPolicy, Topic, TopicConfig,
};
use tracing::{Span, info_span};

use self::exporter::{Exporter, assert_continues, assert_links, traced};
use super::{Capture, LEASE, ORDERS, TestResult, poll};

type Job = Message<u64>;
type Handler = Box<dyn FnMut(Record<'_, Job>) -> Result<(), Failure> + Send>;

/// Passes the published records of a group to a handler, until none is left.
type Driver = fn(&Simulator, &Group<Job>, Handler) -> TestResult;

/// The ways to process one record at a time. The first three call a handler.
const DRIVERS: [Driver; 5] = [push, run, for_each, pull, stream];

fn push(simulator: &Simulator, group: &Group<Job>, handler: Handler) -> TestResult {
    let subscription = group.subscribe("m", handler)?;
    simulator.run_until_idle();
    subscription.stop();
    Ok(())
}

fn run(_: &Simulator, group: &Group<Job>, mut handler: Handler) -> TestResult {
    let handler = |job: ringlog::future::OwnedRecord<Job>| future::ready(handler(job.as_record()));
    assert!(poll(pin!(group.consumer("m")?.run(4, handler))).is_pending());
    Ok(())
}

fn for_each(simulator: &Simulator, group: &Group<Job>, handler: Handler) -> TestResult {
    let token = CancellationToken::new();
    let consumer = group.consumer("m")?.with_cancellation(token.clone());

    // The simulator runs this handler only when the consumer waits, because no record is left.
    let idle = simulator
        .broker()
        .create_topic("idle", TopicConfig::new())?;
    idle.subscribe(move |_| {
        token.cancel();
        Ok(())
    })?;
    idle.publish(())?;

    consumer.for_each(handler)?;
    simulator.broker().delete_topic("idle")?;
    Ok(())
}

fn pull(_: &Simulator, group: &Group<Job>, mut handler: Handler) -> TestResult {
    let mut consumer = group.consumer("m")?;
    while let Ok(batch) = consumer.try_recv(10) {
        for job in &batch {
            batch.settle(job.offset(), batch.span_of(job).in_scope(|| handler(job)))?;
        }
    }
    Ok(())
}

fn stream(_: &Simulator, group: &Group<Job>, mut handler: Handler) -> TestResult {
    let mut deliveries = group.consumer("m")?.into_stream();
    while let Some(Some(job)) = deliveries.next().now_or_never() {
        let job = job?;
        let result = job.span().in_scope(|| handler(job.as_record()));
        job.settle(result)?;
    }
    Ok(())
}

fn succeed() -> Handler {
    Box::new(|_| Ok(()))
}

/// Creates a message in a span named `request`, which has ended when this returns.
fn request(topic: &Topic<Job>, payload: u64) -> Job {
    info_span!("request").in_scope(|| topic.message(payload))
}

fn attribute(span: &SpanData, name: &str) -> Option<String> {
    let attribute = span.attributes.iter().find(|a| a.key.as_str() == name)?;
    Some(attribute.value.to_string())
}

/// Runs `test` with a new exporter and a new simulator for each driver.
fn each_driver(test: impl Fn(Driver, &Exporter, &Simulator) -> TestResult) -> TestResult {
    let _capture = Capture::new("none");
    for (index, driver) in DRIVERS.into_iter().enumerate() {
        println!("driver {index}");
        test(driver, &Exporter::install(), &Simulator::new(1))?;
    }
    Ok(())
}

#[test]
fn delivery_after_a_restart_is_linked_to_its_request() -> TestResult {
    let _capture = Capture::new("none");
    for driver in DRIVERS {
        let directory = tempfile::tempdir().unwrap();
        let open = || Simulator::open(1, StorageConfig::new(directory.path()), BrokerConfig::new());

        let before = Exporter::install();
        let simulator = open()?;
        let topic = simulator.broker().create_topic("t", traced().durable())?;
        topic.publish(request(&topic, 0))?;
        topic.publish_after(request(&topic, 1), LEASE)?;
        simulator.broker().close()?;

        let requests = before.spans("request");
        drop((topic, simulator, before));

        let after = Exporter::install();
        let simulator = open()?;
        let topic = simulator.broker().create_topic("t", traced().durable())?;
        simulator.advance(LEASE);
        driver(
            &simulator,
            &topic.group("g", GroupConfig::earliest())?,
            succeed(),
        )?;

        let [delivery, delayed] = after.spans("process t").try_into().unwrap();
        assert_continues(&delivery, &requests[0]);
        assert_continues(&delayed, &requests[1]);
    }
    Ok(())
}

#[test]
fn each_retry_and_redrive_continues_the_trace() -> TestResult {
    for order in ORDERS {
        each_driver(|driver, exporter, simulator| {
            let topic = simulator
                .broker()
                .create_topic("t", traced().message_key())?;
            let config = GroupConfig::earliest().retry(RetryPolicy::immediate(2));
            let group = topic.group("g", config.order(order))?;

            topic.publish_after(request(&topic, 0).with_key("k"), LEASE)?;
            simulator.advance(LEASE);
            driver(simulator, &group, Box::new(|_| Err(std::fmt::Error.into())))?;

            let dead_letters = group.dead_letters(None, usize::MAX)?;
            _ = group.redrive(dead_letters[0].id())?;
            driver(simulator, &group, succeed())?;

            let deliveries = exporter.spans("process t");
            assert_eq!(deliveries.len(), 3);
            for delivery in &deliveries {
                assert_continues(delivery, &exporter.span("request"));
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn handler_that_publishes_continues_the_trace() -> TestResult {
    each_driver(|driver, exporter, simulator| {
        let first = simulator.broker().create_topic("first", traced())?;
        let second = simulator.broker().create_topic("second", traced())?;
        first.publish(request(&first, 0))?;

        let output = second.clone();
        let forward = move |job: Record<'_, Job>| {
            output.publish(output.message(1))?;
            output.publish(job.value().clone())?;
            Ok(())
        };
        let group = |topic: &Topic<Job>| topic.group("g", GroupConfig::earliest());
        driver(simulator, &group(&first)?, Box::new(forward))?;
        driver(simulator, &group(&second)?, succeed())?;

        let [new, forwarded] = exporter.spans("process second").try_into().unwrap();
        assert_continues(&exporter.span("process first"), &exporter.span("request"));
        assert_continues(&new, &exporter.span("process first"));
        assert_continues(&forwarded, &exporter.span("request"));
        Ok(())
    })
}

#[test]
fn span_has_the_messaging_attributes_and_the_failure() -> TestResult {
    let _capture = Capture::new("none");
    for driver in &DRIVERS[..3] {
        let exporter = Exporter::install();
        let simulator = Simulator::new(1);
        let topic = simulator.broker().create_topic("t", traced())?;
        let config = GroupConfig::earliest().retry(RetryPolicy::immediate(2));

        let message = request(&topic, 0);
        let id = message.id().to_owned();
        topic.publish(message)?;

        let fail_once = |job: Record<'_, Job>| {
            ["x", "1"][job.attempt() as usize - 1].parse::<u8>()?;
            Ok(())
        };
        driver(&simulator, &topic.group("g", config)?, Box::new(fail_once))?;

        let [failed, succeeded] = exporter.spans("process t").try_into().unwrap();
        assert_eq!(failed.status, Status::error(""));
        assert_eq!(attribute(&failed, "error.type").unwrap(), "ParseIntError");
        assert_eq!(succeeded.status, Status::Unset);
        assert_eq!(succeeded.span_kind, SpanKind::Consumer);

        for (name, value) in [
            ("system", "ringlog"),
            ("operation.name", "process"),
            ("operation.type", "process"),
            ("destination.name", "t"),
            ("destination.partition.id", "0"),
            ("consumer.group.name", "g"),
            ("client.id", "m"),
            ("message.id", &id),
            ("ringlog.offset", "0"),
            ("ringlog.attempt", "2"),
        ] {
            let actual = attribute(&succeeded, &format!("messaging.{name}"));
            assert_eq!(actual.as_deref(), Some(value), "{name}");
        }
    }
    Ok(())
}

#[test]
fn async_call_that_outlasts_its_lease_has_a_failed_span() -> TestResult {
    let _capture = Capture::new("none");
    let exporter = Exporter::install();
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", traced())?;
    let config = GroupConfig::earliest().retry(RetryPolicy::immediate(1));
    let group = topic.group("g", config.lease(LEASE))?;
    topic.publish(request(&topic, 0))?;

    let mut run = pin!(group.consumer("m")?.run(1, |_| future::pending()));
    assert!(poll(run.as_mut()).is_pending());
    simulator.advance(LEASE + Duration::from_secs(1));
    assert!(poll(run.as_mut()).is_pending());

    let error = attribute(&exporter.span("process t"), "error.type");
    assert_eq!(error.unwrap(), "LeaseExpired");
    Ok(())
}

#[test]
fn batch_is_linked_to_its_first_128_requests() -> TestResult {
    let _capture = Capture::new("none");
    for count in [1, 3, 130] {
        let exporter = Exporter::install();
        let simulator = Simulator::new(1);
        let topic = simulator
            .broker()
            .create_topic("t", traced().retention(RetentionPolicy::Recent))?;
        for payload in 0..count {
            topic.publish(request(&topic, payload))?;
        }

        let group = topic.group("g", GroupConfig::earliest())?;
        group.subscribe_batch("m", |_| Ok(()))?;
        simulator.run_until_idle();

        let mut consumer = topic.consumer(GroupConfig::earliest())?;
        drop(consumer.try_recv(200)?.span());

        let requests = exporter.spans("request");
        let batches: [_; 2] = exporter.spans("process t").try_into().unwrap();
        for batch in &batches {
            assert_links(batch, &requests[..requests.len().min(128)]);
            assert_eq!(batch.parent_span_id, SpanId::INVALID);

            let len = attribute(batch, "messaging.batch.message_count");
            assert_eq!(len, Some(count.to_string()));
        }
    }
    Ok(())
}

#[test]
fn headers_of_other_programs_are_used_only_if_they_are_valid() -> TestResult {
    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    each_driver(|driver, exporter, simulator| {
        let topic = simulator.broker().create_topic("t", traced())?;
        let padded = format!("{PARENT}{}", " ".repeat(8192));
        topic.publish_batch(&mut vec![
            request(&topic, 0).with_header("traceparent", PARENT),
            topic.message(1).with_header("Traceparent", PARENT),
            topic.message(2).with_header("traceparent", "00-\u{e9}\n"),
            topic.message(3).with_header("traceparent", padded),
            topic.message(4),
        ])?;
        driver(
            simulator,
            &topic.group("g", GroupConfig::earliest())?,
            succeed(),
        )?;

        let spans = exporter.spans("process t");
        let found = spans.iter().map(|s| (s.parent_span_id, s.links.len()));
        let valid = (SpanId::from_hex("b7ad6b7169203331").unwrap(), 1);
        let invalid = (SpanId::INVALID, 0);
        assert_eq!(
            Vec::from_iter(found),
            [valid, valid, invalid, invalid, invalid]
        );
        Ok(())
    })
}

/// A propagator that calls a function in each of its methods.
struct Custom<F>(F);

impl<F: Fn(&mut HashMap<String, String>) + Send + Sync + 'static> Propagator for Custom<F> {
    fn inject(&self, headers: &mut HashMap<String, String>) {
        self.0(headers);
    }

    fn set_parent(&self, _: &Span, _: &HashMap<String, String>) {
        self.0(&mut HashMap::new());
    }

    fn add_link(&self, _: &Span, _: &HashMap<String, String>) {
        self.0(&mut HashMap::new());
    }
}

#[test]
fn injected_value_that_could_fail_a_publish_is_omitted() -> TestResult {
    let _capture = Capture::new("none");
    let inject = |headers: &mut HashMap<String, String>| {
        let long = "1".repeat(8193);
        let values = ["a=1", "", " 1", "1\r\nb: 2", "a=Nats-Msg-Id", &long];
        for (index, value) in values.into_iter().enumerate() {
            headers.insert(index.to_string(), value.into());
        }
    };

    let simulator = Simulator::new(1);
    let config = TopicConfig::<Job>::new().propagator(Custom(inject));
    let message = simulator.broker().create_topic("t", config)?.message(0);
    assert_eq!(Vec::from_iter(message.headers().values()), ["a=1"]);
    Ok(())
}

#[test]
fn propagator_may_use_the_broker_and_panic() -> TestResult {
    each_driver(|driver, exporter, simulator| {
        let broker = simulator.broker().clone();
        let misbehave = move |headers: &mut HashMap<String, String>| {
            let topic = broker.topic::<Job>("t").unwrap();
            topic.find_group("g").unwrap().stats();

            headers.insert("partial".into(), topic.message(1).id().into());
            std::panic::resume_unwind(Box::new("injected"));
        };

        let config = TopicConfig::new().propagator(Custom(misbehave));
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group("g", GroupConfig::earliest())?;

        let message = request(&topic, 0);
        assert!(message.headers().is_empty());
        topic.publish(message)?;
        driver(simulator, &group, succeed())?;

        let counters = group.stats().counters;
        assert_eq!((counters.acked, counters.retried), (1, 0));
        assert_links(&exporter.span("process t"), &[]);

        simulator.broker().close()?;
        Ok(())
    })
}
