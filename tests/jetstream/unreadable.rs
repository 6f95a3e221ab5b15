//! A server that cannot read its files, for example because it has too many open ones.
//!
//! It then answers "no message found", although its counts and bounds still include the message.
//! These tests get the same answers by sending the requests for messages to an empty stream.

use async_nats::jetstream::stream::Config;
use ringlog::error::StorageErrorKind::Unreachable;
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::time::Timestamp;
use ringlog::{Broker, DeadLetter, DeadLetterId, DeliveryOrder, Error, Failure, Group, StartAt};

use crate::nats::Server;
use crate::proxy::Proxy;
use crate::support::*;

/// A process that has opened a topic with the events `0..4`, through a proxy.
struct Process {
    broker: Broker,
    topic: RemoteTopic<Event>,
    admin: Admin,
    proxy: Proxy,
    server: Server,
}

impl Process {
    async fn start() -> TestResult<Self> {
        Self::with_config(short_timeouts("a")).await
    }

    async fn with_config(config: JetStreamConfig) -> TestResult<Self> {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let broker = connect(&proxy.url(), config).await?;
        let topic = open(&broker, keyed(1)).await?;
        publish(&topic, 0..4).await?;

        Ok(Self {
            broker,
            topic,
            admin: Admin::connect(&server).await?,
            proxy,
            server,
        })
    }

    async fn make_unreadable(&self, stream: &str) -> TestResult {
        let empty = "x".repeat(stream.len());
        let config = Config::from(empty.as_str());
        self.admin.context.create_stream(config).await?;

        self.proxy
            .replace(format!("MSG.GET.{stream}"), format!("MSG.GET.{empty}"));
        Ok(())
    }

    /// Lets another process fail the first three events in a group, and then close.
    async fn fail_events(&self, group: &str, failure: fn() -> Failure) -> TestResult {
        let broker = connect(&self.server.url(), settings("b")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let mut consumer = topic
            .group_async(group, hourly(DeliveryOrder::Shared))
            .await?
            .consumer("m")?;

        for _ in 0..3 {
            receive(&mut consumer).await?.1.nack(failure())?;
        }
        consume(&mut consumer, 1).await?;

        drop(consumer);
        let report = broker.close_async().await.into_report();
        assert!(report.store_errors.is_empty(), "{report}");
        Ok(())
    }

    async fn group(&self) -> Result<Group<Event>, Error> {
        retry_timeouts(async || {
            self.topic
                .group_async("g", hourly(DeliveryOrder::Shared))
                .await
        })
        .await
    }
}

async fn dead_letter_ids(
    group: &Group<Event>,
    after: Option<DeadLetterId>,
) -> TestResult<Vec<DeadLetterId>> {
    let page = retry_timeouts(async || group.dead_letters_async(after, usize::MAX).await).await?;

    Ok(page.iter().flat_map(DeadLetter::id).collect())
}

#[test]
fn new_owner_waits_for_the_retries_that_the_server_cannot_read() {
    run(async {
        let process = Process::start().await?;
        process.fail_events("g", || "later".into()).await?;
        let group = process.group().await?;

        process.make_unreadable("ringlog_t_0").await?;
        let mut consumer = group.consumer("m")?;
        wait_until("the failure is reported", async || {
            assert!(consumer.try_recv(1).is_err());
            assert_eq!(process.admin.committed("g").await.unwrap(), 0);

            let errors = process.broker.storage_errors();
            errors.iter().any(|e| e.to_string().contains("cannot read"))
        })
        .await;

        process.proxy.restore();
        for offset in 0..3 {
            assert!(retry_timeouts(async || group.retry_now(at(0, offset))).await?);
            assert_eq!(consume(&mut consumer, 1).await?, [offset]);
        }
        Ok(())
    });
}

#[test]
fn seek_fails_while_the_server_cannot_read_the_records() {
    run(async {
        let process = Process::start().await?;
        let group = process.group().await?;
        process.make_unreadable("ringlog_t_0").await?;

        // The first would skip all records, and the second would later look like a reused offset.
        for target in [StartAt::Time(Timestamp::ZERO), StartAt::Offset(2)] {
            assert_eq!(storage_kind(group.seek_async(0, target).await), Unreachable);
        }
        assert_eq!(process.admin.committed("g").await?, 0);
        Ok(())
    });
}

/// A server leaves such a hole when it discards a damaged file.
#[test]
fn hole_that_the_stream_admits_is_a_gap() {
    run(async {
        let process = Process::start().await?;
        let Admin { context, .. } = &process.admin;

        let config = process.admin.disable("ringlog_t_0").await?;
        context.publish("disabled", "".into()).await?.await?;
        context.update_stream(config).await?;
        publish(&process.topic, [4]).await?;
        let stream = context.get_stream("ringlog_t_0").await?;
        stream.purge().filter("disabled").await?;

        let group = process.group().await?;
        let mut consumer = group.consumer("m")?;
        assert_eq!(consume(&mut consumer, 5).await?, [0, 1, 2, 3, 4]);
        assert_eq!(group.stats().counters.skipped, 1);
        Ok(())
    });
}

#[test]
fn dead_letters_that_the_server_cannot_read_do_not_count_as_gone() {
    run(async {
        let process = Process::start().await?;
        process.fail_events("g", || Failure::reject("no")).await?;
        let group = process.group().await?;
        let ids = dead_letter_ids(&group, None).await?;

        process.make_unreadable("ringlog_t_dead").await?;
        let (listed, redriven, deleted) = tokio::join!(
            group.dead_letters_async(Some(ids[0]), 10),
            group.redrive_async([ids[1]]),
            group.delete_dead_letters_async([ids[2]]),
        );
        assert_eq!(storage_kind(listed), Unreachable);
        assert_eq!(storage_kind(redriven), Unreachable);
        assert_eq!(storage_kind(deleted), Unreachable);

        process.proxy.restore();
        assert_eq!(dead_letter_ids(&group, None).await?, ids);
        Ok(())
    });
}

#[test]
fn deleted_dead_letters_count_as_gone_among_those_of_another_group() {
    run(async {
        let process = Process::start().await?;
        for group in ["g", "h"] {
            process.fail_events(group, || Failure::reject("no")).await?;
        }
        let group = process.group().await?;

        let mut ids = dead_letter_ids(&group, None).await?;
        assert_eq!(ids.len(), 3);
        while let Some(last) = ids.pop() {
            assert_eq!(group.delete_dead_letters_async([last]).await?, 1);
            assert_eq!(group.delete_dead_letters_async([last]).await?, 0);

            assert_eq!(dead_letter_ids(&group, None).await?, ids);
            assert_eq!(dead_letter_ids(&group, ids.last().copied()).await?, []);
        }
        Ok(())
    });
}

#[test]
fn entry_that_the_server_cannot_read_does_not_count_as_deleted() {
    run(async {
        let process = Process::start().await?;
        let group = process.group().await?;
        process.make_unreadable("KV_ringlog_t").await?;

        let result = group.seek_async(0, StartAt::Earliest).await;
        assert_eq!(storage_kind(result), Unreachable);
        Ok(())
    });
}

/// A process that can own the partition of the group `g`, and an operator who has no proxy.
struct Redriving {
    group: Group<Event>,
    operator: Group<Event>,
    _operator_broker: Broker,
    process: Process,
}

impl Redriving {
    /// Gives each of the first three events a dead letter.
    async fn start() -> TestResult<Self> {
        let process = Process::with_config(settings("a")).await?;

        // The proxy tells dead letters from records by their sequence numbers, so those must differ.
        for _ in 0..20 {
            let context = &process.admin.context;
            let published = context.publish("ringlog.t.dead.other", "".into());
            published.await?.await?;
        }
        process.fail_events("g", || Failure::reject("no")).await?;

        let broker = connect(&process.server.url(), settings("operator")).await?;
        let topic = open(&broker, keyed(1)).await?;

        Ok(Self {
            group: process.group().await?,
            operator: topic
                .group_async("g", hourly(DeliveryOrder::Shared))
                .await?,
            _operator_broker: broker,
            process,
        })
    }

    /// Gives each of those events a second dead letter.
    async fn add_duplicates(&self) -> TestResult {
        self.operator.seek_async(0, StartAt::Earliest).await?;
        let reject = || Failure::reject("again");

        self.process.fail_events("g", reject).await
    }

    async fn ids(&self) -> TestResult<Vec<DeadLetterId>> {
        dead_letter_ids(&self.operator, None).await
    }

    /// Makes the process's requests to read or delete one dead letter fail, by sending them past
    /// the end of the stream.
    fn damage(&self, id: DeadLetterId) {
        let proxy = &self.process.proxy;

        proxy.replace(format!(r#""seq":{id}"#), r#""seq":99"#.into());
    }

    async fn redrive(&self, ids: &[DeadLetterId]) -> TestResult {
        let report = self.operator.redrive_async(ids.to_vec()).await?;

        assert_eq!(report.accepted, ids.len());
        Ok(())
    }

    async fn wait_for_requests(&self, count: usize) {
        wait_until("the other requests have left the entry", async || {
            let entry = self.process.admin.entry("g.0").await.unwrap();
            entry["requests"].as_array().map_or(0, Vec::len) == count
        })
        .await;
    }

    async fn wait_for_error(&self) {
        wait_until("the failure is reported", async || {
            let errors = self.process.broker.storage_errors();
            errors.iter().any(|e| e.to_string().contains("cannot read"))
        })
        .await;
    }
}

#[test]
fn failed_read_of_one_redrive_does_not_delay_the_end_of_another_or_a_handover() {
    run(async {
        let test = Redriving::start().await?;
        let ids = test.ids().await?;
        let mut consumer = test.group.consumer("m")?;
        test.redrive(&[ids[0]]).await?;
        let (_, receipt) = receive(&mut consumer).await?;

        test.damage(ids[1]);
        test.redrive(&[ids[1]]).await?;
        test.wait_for_error().await;

        receipt.ack()?;
        test.wait_for_requests(1).await;
        assert_eq!(test.ids().await?, ids[1..]);

        // The session timeout, which also ends a handover, is longer than this wait.
        drop(consumer);
        assert_eq!(consume(&mut test.operator.consumer("m")?, 1).await?, [1]);
        Ok(())
    });
}

#[test]
fn failed_deletion_does_not_hold_up_other_redrives() {
    run(async {
        let test = Redriving::start().await?;
        let ids = test.ids().await?;
        let mut consumer = test.group.consumer("m")?;
        test.redrive(&[ids[0]]).await?;
        let (_, receipt) = receive(&mut consumer).await?;

        test.damage(ids[0]);
        receipt.ack()?;
        test.wait_for_error().await;

        test.redrive(&ids[1..]).await?;
        assert_eq!(consume(&mut consumer, 2).await?, [1, 2]);
        test.wait_for_requests(1).await;
        assert_eq!(test.ids().await?, [ids[0]]);

        test.process.proxy.restore();
        test.wait_for_requests(0).await;
        assert_eq!(test.ids().await?, []);
        Ok(())
    });
}

#[test]
fn redrive_finds_the_duplicates_behind_an_unreadable_dead_letter() {
    // One is between the two dead letters of the first event, and the other is the newest.
    for damaged in [1, 5] {
        run(async {
            let test = Redriving::start().await?;
            test.add_duplicates().await?;
            let ids = test.ids().await?;

            test.damage(ids[damaged]);
            test.redrive(&[ids[0]]).await?;
            let mut consumer = test.group.consumer("m")?;
            assert_eq!(consume(&mut consumer, 1).await?, [0]);
            test.wait_for_requests(0).await;

            assert_eq!(test.ids().await?, [ids[1], ids[2], ids[4], ids[5]]);
            Ok(())
        });
    }
}

#[test]
fn redrive_of_an_unreadable_dead_letter_waits_and_lets_the_others_pass() {
    run(async {
        let test = Redriving::start().await?;
        let ids = test.ids().await?;
        test.redrive(&ids).await?;

        test.damage(ids[1]);
        let mut consumer = test.group.consumer("m")?;
        assert_eq!(consume(&mut consumer, 2).await?, [0, 2]);
        test.wait_for_requests(1).await;
        test.wait_for_error().await;

        test.process.proxy.restore();
        assert_eq!(consume(&mut consumer, 1).await?, [1]);
        test.wait_for_requests(0).await;
        assert_eq!(test.ids().await?, []);
        Ok(())
    });
}

#[test]
fn ack_of_a_redriven_record_leaves_a_duplicate_that_has_become_unreadable() {
    run(async {
        let test = Redriving::start().await?;
        test.add_duplicates().await?;
        let ids = test.ids().await?;
        let mut consumer = test.group.consumer("m")?;
        test.redrive(&[ids[0]]).await?;
        let (_, receipt) = receive(&mut consumer).await?;

        test.damage(ids[3]);
        receipt.ack()?;
        test.wait_for_requests(0).await;
        assert_eq!(test.ids().await?, ids[1..]);
        Ok(())
    });
}

#[test]
fn redrive_of_a_deleted_dead_letter_ends_although_the_next_one_is_unreadable() {
    run(async {
        let test = Redriving::start().await?;
        let ids = test.ids().await?;
        test.redrive(&[ids[1]]).await?;
        test.operator.delete_dead_letters_async([ids[1]]).await?;

        // A search from a deleted dead letter on fails if the server cannot read the next one.
        test.damage(ids[1]);
        let _consumer = test.group.consumer("m")?;
        test.wait_for_requests(0).await;
        assert_eq!(test.ids().await?, [ids[0], ids[2]]);
        Ok(())
    });
}
