//! A publish to a remote topic returns once the server has its record.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Write};
use std::process::{self, Command, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use std::{env, panic, thread};

use fastrand::Rng;
use futures::executor::block_on;
use futures::{FutureExt, StreamExt, stream};
use ringlog::PublishErrorKind::{Storage, StorageThread, Unconfirmed};
use ringlog::codec::{self, Codec, CodecError};
use ringlog::error::{ConfirmError, StorageErrorKind, UnconfirmedReason};
use ringlog::jetstream::{Confirmation, RemoteTopic};
use ringlog::{AnyTopic, Error, Failure, GroupConfig, PublishError, TopicConfig};
use serde::{Deserialize, Serialize};

use crate::nats::Server;
use crate::proxy::{Direction, Proxy};
use crate::support::*;

const STREAM: &str = "ringlog_t_0";

type Published = Result<Confirmation, PublishError<Event>>;
type Form = fn(&RemoteTopic<Event>, Event) -> Published;

/// The ways of publishing that wait for the server.
pub(crate) const FORMS: [Form; 5] = [
    |topic, event| topic.publish(event),
    |topic, event| topic.publish_to(0, event),
    |topic, event| topic.publish_timeout(event, WATCHDOG),
    |topic, event| block_on(topic.publish_async(event)),
    |topic, event| block_on(topic.publish_to_async(0, event)),
];

#[track_caller]
fn reason(published: Published, value: Event) -> UnconfirmedReason {
    let error = published.unwrap_err();
    assert_eq!(error.value, value);

    match error.kind {
        Unconfirmed { reason, .. } => reason,
        other => panic!("expected `Unconfirmed`, found {other:?}"),
    }
}

#[test]
fn publish_returns_a_complete_confirmation() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed_and_waiting(1)).await?;

        for (id, publish) in (0..).zip(FORMS) {
            let confirmation = publish(&topic, event(id))?;
            let position = tokio::task::unconstrained(confirmation).now_or_never();
            assert_eq!(position.unwrap()?, at(0, id));
        }
        Ok(())
    });
}

#[test]
fn forward_to_a_sink_returns_once_the_server_has_every_record() {
    let server = Server::start();
    run(async {
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed_and_waiting(1).capacity(8)).await?;

        let events = events(0..100);
        stream::iter(events.clone())
            .map(Ok)
            .forward(topic.into_sink())
            .await?;

        let client = Admin::connect(&server).await?;
        assert_eq!(client.events(STREAM).await?, events);
        Ok(())
    });
}

#[test]
fn limit_ends_the_wait_and_the_record_is_still_sent() {
    run(async {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let broker = connect(&proxy.url(), settings("a")).await?;
        let topic = open(&broker, keyed_and_waiting(1).block_when_full(millis(10))).await?;

        proxy.stall(Direction::ToServer);
        for publish in FORMS {
            let reason = reason(publish(&topic, event(0)), event(0));
            assert_eq!(reason, UnconfirmedReason::TimedOut);
        }

        let published = topic.publish_timeout(event(0), Duration::ZERO);
        assert_eq!(reason(published, event(0)), UnconfirmedReason::TimedOut);

        let confirmed = topic.publish_confirmed(event(0));
        assert!(matches!(
            confirmed,
            Err(ConfirmError::Unconfirmed(Error::TimedOut))
        ));

        // Neither of these takes its record back.
        let confirmation = topic.try_publish(event(0))?;
        assert!(topic.publish_async(event(0)).now_or_never().is_none());

        proxy.restore();
        assert_eq!(confirmation.await?, at(0, 7));
        topic.flush_async().await?;

        let admin = Admin::connect(&server).await?;
        assert_eq!(admin.events(STREAM).await?.len(), 9);
        Ok(())
    });
}

#[test]
fn close_without_a_server_ends_the_wait() {
    run(async {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let broker = connect(&proxy.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed_and_waiting(1)).await?;

        proxy.refuse();
        proxy.cut();
        let mut publish = Box::pin(topic.publish_async(event(0)));
        assert!(publish.as_mut().now_or_never().is_none());

        assert!(broker.close_timeout_async(Duration::ZERO).await.is_err());
        assert_eq!(reason(publish.await, event(0)), UnconfirmedReason::Closed);
        Ok(())
    });
}

#[test]
fn only_the_handler_of_a_remote_group_skips_the_wait() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed_and_waiting(1)).await?;

        // With a timeout of zero, a publish that waited would almost always be unconfirmed.
        let remote = broker.remote_topic("input", keyed_and_waiting(1).durable())?;
        let (sender, results) = mpsc::channel();
        let output = topic.clone();
        declare_group(&remote)
            .await?
            .subscribe("m", move |record| {
                let published = (0..20).map(|_| output.publish_timeout(*record, Duration::ZERO));
                Ok(sender.send(published.filter(Result::is_ok).count())?)
            })?;
        remote.publish(event(0))?;
        assert_eq!(results.recv_timeout(WATCHDOG)?, 20);

        let local = broker.create_topic("local", TopicConfig::<Event>::new())?;
        let (sender, results) = mpsc::channel();
        local.subscribe(move |record| {
            let confirmation = topic.publish(*record)?;
            Ok(sender.send(confirmation.now_or_never().is_some())?)
        })?;
        local.publish(event(1))?;
        assert!(results.recv_timeout(WATCHDOG)?);
        Ok(())
    });
}

#[test]
fn publish_on_the_thread_of_the_connection_fails_before_it_is_accepted() -> TestResult {
    /// Publishes whenever it encodes a value on that thread.
    struct Publishing(RemoteTopic<Event>, mpsc::Sender<Published>, OnceLock<()>);

    impl Codec<Event> for Publishing {
        fn name(&self) -> &str {
            "test"
        }

        fn encode(&self, value: &Event, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
            // The first call is that of the publisher, and the second one is for the dead letter.
            if self.2.set(()).is_err() {
                let _ = self.1.send(self.0.publish(*value));
            }
            Json.encode(value, buffer)
        }

        fn decode(&self, bytes: &[u8]) -> Result<Event, CodecError> {
            Json.decode(bytes)
        }
    }

    let server = Server::start();
    let broker = block_on(connect(&server.url(), settings("a")))?;
    let topic = block_on(open(&broker, keyed_and_waiting(1)))?;

    let (sender, results) = mpsc::channel();
    let codec = Publishing(topic.clone(), sender, OnceLock::new());
    let input = broker.remote_topic("input", keyed_and_waiting(1).durable_with(codec))?;
    input.publish(event(0))?;

    let group = input.group("g", GroupConfig::earliest())?;
    group.subscribe("worker", |_| Err(Failure::reject("invalid")))?;

    let error = results.recv_timeout(WATCHDOG)?.unwrap_err();
    assert_eq!((error.value, error.kind), (event(0), StorageThread));
    assert_eq!(topic.publish_confirmed(event(0))?, at(0, 0));
    Ok(())
}

#[test]
fn value_that_its_codec_cannot_read_back_fails_its_publish() -> TestResult {
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Only { field: BTreeMap<u32, u8> },
    }

    let server = Server::start();
    let broker = block_on(connect(&server.url(), settings("a")))?;
    let topic = broker.remote_topic("t", TopicConfig::new().durable_with(codec::Json))?;

    let field = BTreeMap::from([(1, 2)]);
    let value = Tagged::Only { field };
    let error = topic.publish(value.clone()).unwrap_err();

    assert_eq!(error.value, value);
    assert!(
        matches!(error.kind, Storage { error, .. } if error.kind() == StorageErrorKind::Encode)
    );
    Ok(())
}

#[test]
fn null_that_would_lose_its_some_fails_its_publish() -> TestResult {
    let server = Server::start();
    let broker = block_on(connect(&server.url(), settings("a")))?;
    let topic = broker.remote_topic("t", TopicConfig::<Option<Option<u8>>>::new().durable())?;

    let error = topic.publish(Some(None)).unwrap_err();
    assert_eq!(error.value, Some(None));
    assert!(matches!(error.kind, Storage { .. }));

    topic.publish(Some(Some(1)))?;
    Ok(())
}

const CHILD_VARIABLE: &str = "RINGLOG_PUBLISHING_CHILD";

/// Separates the reports from the output of the test harness.
const PREFIX: &str = "published: ";

/// The number of ids that one child may use. Its events have the index of their form as the key.
const IDS_PER_CHILD: u64 = 1 << 32;

/// Publishes in each form on a thread of its own, and reports each success.
fn run_child(url: &str, first_id: u64) -> ! {
    // A panic on any thread ends the child. This includes a write after the parent has exited.
    panic::set_hook(Box::new(|info| {
        _ = writeln!(io::stderr(), "{info}");
        process::exit(1);
    }));

    let broker = block_on(connect(url, settings("child"))).unwrap();
    let topic = block_on(open(&broker, keyed_and_waiting(1))).unwrap();

    thread::scope(|scope| {
        for (key, publish) in (0..).zip(FORMS) {
            let topic = &topic;

            scope.spawn(move || {
                for id in first_id..=u64::MAX {
                    publish(topic, Event { id, key }).unwrap();

                    // One short write to a pipe is atomic, so a kill cannot leave half of a line.
                    let line = format!("{PREFIX}{}\n", serde_json::json!({"id": id, "key": key}));
                    io::stdout().write_all(line.as_bytes()).unwrap();
                }
            });
        }
    });
    unreachable!("the publishers never stop");
}

/// Kills a child once each form has succeeded, and returns the events that it has reported.
fn run_and_kill(url: &str, seed: u64) -> TestResult<Vec<Event>> {
    let thread = thread::current();
    let test = thread.name().expect("a test thread has the test's name");
    let arguments = serde_json::to_string(&(url, seed * IDS_PER_CHILD))?;

    let mut child = Command::new(env::current_exe()?)
        .args(["--exact", test, "--nocapture", "--quiet"])
        .env(CHILD_VARIABLE, arguments)
        .stdout(Stdio::piped())
        .spawn()?;
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut reports = lines.filter_map(|line| {
        Some(serde_json::from_str::<Event>(line.unwrap().split_once(PREFIX)?.1).unwrap())
    });

    let mut reported: Vec<Event> = Vec::new();
    for key in 0..FORMS.len() as u64 {
        while !reported.iter().any(|event| event.key == key) {
            reported.push(reports.next().expect("the child has ended"));
        }
    }

    // The delay only varies the moment of the kill. The check holds for every moment.
    let mut rng = Rng::with_seed(seed);
    reported.extend(reports.by_ref().take(rng.usize(..100)));
    thread::sleep(millis(2).mul_f64(rng.f64()));
    child.kill()?;
    child.wait()?;

    reported.extend(reports);
    Ok(reported)
}

#[test]
fn kills_lose_no_record_whose_publish_has_returned() -> TestResult {
    if let Ok(arguments) = env::var(CHILD_VARIABLE) {
        let (url, first_id): (String, u64) = serde_json::from_str(&arguments)?;
        run_child(&url, first_id);
    }

    let server = Server::start();
    let kills = env::var("RINGLOG_REMOTE_KILLS").map_or(8, |count| count.parse().unwrap());

    let mut reported = Vec::new();
    for seed in 0..kills {
        reported.extend(run_and_kill(&server.url(), seed)?);
    }

    run(async {
        let mut stored = Admin::connect(&server).await?.events(STREAM).await?;
        stored.sort();

        reported.retain(|event| stored.binary_search(event).is_err());
        assert_eq!(reported, [], "these records are missing");
        Ok(())
    });
    Ok(())
}
