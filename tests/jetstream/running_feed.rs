//! Reads over a slow link, while the oldest messages are removed faster than a round trip.

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Config;
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::time::Timestamp;
use ringlog::{Broker, DeadLetter, Group, StartAt, admin};
use tokio::time::sleep;

use crate::nats::{self, Server};
use crate::proxy::Proxy;
use crate::slow_link::{LATENCY, SlowLink};
use crate::support::*;

const STREAM: &str = "ringlog_t_0";
const DEAD_LETTERS: &str = "ringlog_t_dead";

/// More events than the topic retains.
const OVERFLOW: u64 = 1500;

/// Runs `test` while `step` is repeated with rising numbers, several times in each round trip.
async fn while_repeating(
    mut step: impl AsyncFnMut(u64) -> TestResult,
    test: impl Future<Output = TestResult>,
) -> TestResult {
    let repeat = async {
        for number in 0.. {
            step(number).await?;
            sleep(LATENCY / 3).await;
        }
        unreachable!("the test ends first");
    };

    tokio::select! {
        result = repeat => result,
        result = test => result,
    }
}

/// Fills the topic, and runs `test` while each further event removes the oldest one.
async fn with_feed(server: &Server, test: impl Future<Output = TestResult>) -> TestResult {
    let admin = Admin::connect(server).await?;
    admin.fill("ringlog.t.0", 0..OVERFLOW).await?;
    assert!(admin.state(STREAM).await?.first_sequence > 1);

    let publish = async |number| {
        let id = OVERFLOW + number;
        admin.fill("ringlog.t.0", id..id + 1).await
    };
    while_repeating(publish, test).await
}

/// A process that has opened a topic which overwrites its oldest records.
struct Process {
    broker: Broker,
    topic: RemoteTopic<Event>,
}

impl Process {
    async fn start(url: &str, config: JetStreamConfig) -> TestResult<Self> {
        let broker = connect(url, config).await?;
        let config = keyed(1).max_disk_bytes(1 << 16).overwrite_oldest();
        let topic = open(&broker, config).await?;

        Ok(Self { broker, topic })
    }

    async fn on_leaf(link: &SlowLink) -> TestResult<Self> {
        Self::start(&link.leaf.url(), on_hub(settings("a"))).await
    }
}

/// Receives some records, and checks that they are in order and that retention has been at work.
async fn receive_after_gap(group: &Group<Event>) -> TestResult {
    let ids = consume(&mut group.consumer("m")?, 100).await?;

    assert!(ids[0] > 1 && ids.is_sorted_by(|a, b| a < b), "{ids:?}");
    Ok(())
}

#[test]
fn new_group_starts_and_seeks_on_a_full_topic() {
    for binary in binaries() {
        let link = SlowLink::start(&binary);

        run(async {
            let process = Process::on_leaf(&link).await?;

            with_feed(&link.hub, async {
                let group = declare_group(&process.topic).await?;
                for target in [StartAt::Earliest, StartAt::Time(Timestamp::ZERO)] {
                    assert!(group.seek_async(0, target).await? > 0);
                }
                receive_after_gap(&group).await
            })
            .await
        });
    }
}

#[test]
fn restarted_group_continues_after_retention_has_overtaken_it() {
    for binary in binaries() {
        let link = SlowLink::start(&binary);

        run(async {
            let first = Process::on_leaf(&link).await?;
            publish(&first.topic, [0]).await?;
            let group = declare_group(&first.topic).await?;
            consume(&mut group.consumer("m")?, 1).await?;
            assert_clean(first.broker.close_async().await);

            let second = Process::on_leaf(&link).await?;
            with_feed(&link.hub, async {
                let group = declare_group(&second.topic).await?;
                receive_after_gap(&group).await?;

                assert!(group.stats().counters.skipped > 0);
                Ok(())
            })
            .await
        });
    }
}

#[test]
fn group_is_created_while_the_stream_has_no_room_for_a_consumer() {
    let link = SlowLink::start(&nats::binary());

    run(async {
        let process = Process::on_leaf(&link).await?;

        // This server cannot change the limit of an existing stream.
        let Admin { context, .. } = Admin::connect(&link.hub).await?;
        let mut config = context
            .get_stream(STREAM)
            .await?
            .cached_info()
            .config
            .clone();
        config.max_consumers = 1;
        context.delete_stream(STREAM).await?;
        let stream = context.create_stream(config).await?;

        let other = pull::Config {
            durable_name: Some("other".into()),
            ..Default::default()
        };
        stream.create_consumer(other).await?;

        with_feed(&link.hub, async {
            declare_group(&process.topic).await?;
            Ok(())
        })
        .await
    });
}

#[test]
fn operator_reads_the_oldest_records_of_a_full_topic() {
    let link = SlowLink::start(&nats::binary());

    run(async {
        let process = Process::on_leaf(&link).await?;
        let admin = admin::Admin::new(&process.broker);

        with_feed(&link.hub, async {
            let read = move || admin.records("t", 0, Some(0), 100);
            let page = tokio::task::spawn_blocking(read).await??;

            let offsets = page.records.iter().map(|record| record.position.offset);
            assert!(offsets.is_sorted_by(|a, b| a < b));
            assert!(page.next > page.retained.start);
            Ok(())
        })
        .await
    });
}

#[test]
fn group_reports_that_the_server_cannot_read_a_full_topic() {
    let server = Server::start();
    let proxy = Proxy::with_latency(&server.url(), LATENCY);

    run(async {
        let process = Process::start(&proxy.url(), settings("a")).await?;
        let group = declare_group(&process.topic).await?;

        // An empty stream gives the same answers as one whose files the server cannot read.
        let admin = Admin::connect(&server).await?;
        let empty = "x".repeat(STREAM.len());
        admin.context.create_stream(Config::from(&*empty)).await?;
        proxy.replace(format!("MSG.GET.{STREAM}"), format!("MSG.GET.{empty}"));

        with_feed(&server, async {
            let _consumer = group.consumer("m")?;

            wait_until("the failure is reported", async || {
                let errors = process.broker.storage_errors();
                errors.iter().any(|e| e.to_string().contains("cannot read"))
            })
            .await;
            Ok(())
        })
        .await
    });
}

/// Returns settings with which a read that keeps failing gives up soon.
fn impatient() -> JetStreamConfig {
    on_hub(settings("a")).session_timeout(SHORT_SESSION)
}

#[test]
fn dead_letters_are_listed_while_the_oldest_are_deleted() {
    for binary in binaries() {
        let link = SlowLink::start(&binary);

        run(async {
            let process = Process::start(&link.leaf.url(), impatient()).await?;
            let group = declare_group(&process.topic).await?;

            let admin = Admin::connect(&link.hub).await?;
            admin.fill("ringlog.t.dead.g", 0..3000).await?;
            let stream = admin.context.get_stream(DEAD_LETTERS).await?;

            let replace_oldest = async |number| {
                stream.delete_message(number + 1).await?;
                admin.fill("ringlog.t.dead.g", 0..1).await
            };
            while_repeating(replace_oldest, async {
                let page = group.dead_letters_async(None, 10).await?;

                assert_eq!(page.len(), 10);
                assert!(page.iter().map(DeadLetter::id).is_sorted_by(|a, b| a < b));
                Ok(())
            })
            .await
        });
    }
}

#[test]
fn list_of_dead_letters_ends_while_the_oldest_are_deleted() {
    const COUNT: u64 = 2000;

    // An older dead letter of another group keeps the stream's start from moving.
    for older in [0, 1] {
        let link = SlowLink::start(&nats::binary());

        run(async {
            let process = Process::start(&link.leaf.url(), impatient()).await?;
            let group = declare_group(&process.topic).await?;

            // The end of the stream does not show where the group's own dead letters end.
            let admin = Admin::connect(&link.hub).await?;
            admin.fill("ringlog.t.dead.other", 0..older).await?;
            admin.fill("ringlog.t.dead.g", 0..COUNT).await?;
            admin.fill("ringlog.t.dead.other", 0..1).await?;
            let stream = admin.context.get_stream(DEAD_LETTERS).await?;

            let delete_oldest = async |number| {
                if number < COUNT {
                    stream.delete_message(older + number + 1).await?;
                }
                Ok(())
            };
            while_repeating(delete_oldest, async {
                let last = (older + COUNT).to_string().parse()?;

                assert!(group.dead_letters_async(Some(last), 10).await?.is_empty());
                Ok(())
            })
            .await
        });
    }
}
