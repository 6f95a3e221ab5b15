//! Groups whose members are in several processes (A-E7).

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};

use futures::StreamExt;
use ringlog::error::SettleError;
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::stats::RedriveRefusal;
use ringlog::testing::RecordingHandler;
use ringlog::time::{Clock, SystemClock, Timestamp};
use ringlog::{Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, RecvError, StartAt};
use ringlog::{Subscription, TopicConfig};
use serde_json::Value;

use crate::nats::Server;
use crate::proxy::{Direction, Proxy};
use crate::support::redrive_all;
use crate::support::take_dead_letters;
use crate::support::{Admin, CloseResultExt, Event, Json, TestResult, WATCHDOG, assert_clean, at};
use crate::support::{assert_once_in_key_order, connect, consume, event, events, keyed, millis};
use crate::support::{broker_config, retry_timeouts};
use crate::support::{open, publish, receive, run, settings, short_timeouts, wait_until};

/// A broker with the topic `t` and its group `g`.
struct Process {
    group: Group<Event>,
    topic: RemoteTopic<Event>,
    broker: Broker,
}

impl Process {
    async fn new(url: &str, settings: JetStreamConfig, partitions: u32) -> TestResult<Self> {
        Self::with(url, settings, keyed(partitions), GroupConfig::earliest()).await
    }

    async fn with(
        url: &str,
        settings: JetStreamConfig,
        topic: TopicConfig<Event>,
        group: GroupConfig<Event>,
    ) -> TestResult<Self> {
        let broker = connect(url, settings).await?;
        let topic = open(&broker, topic).await?;
        Ok(Self {
            group: retry_timeouts(async || topic.group_async("g", group.clone()).await).await?,
            topic,
            broker,
        })
    }

    fn join(&self, inbox: &RecordingHandler<Event>) -> TestResult<Subscription> {
        Ok(self.group.subscribe("m", inbox.handler())?)
    }

    async fn drain(&self) {
        assert!(
            self.broker.drain_async(WATCHDOG).await.is_ok(),
            "{:?}",
            self.group.owners_async().await
        );
    }

    /// Waits until the partitions are spread evenly over `names`, and returns their owners.
    async fn wait_for_spread(&self, names: &[&str]) -> Vec<String> {
        let (partitions, mut owners) = (self.topic.partitions() as usize, Vec::new());
        let even = partitions / names.len()..=partitions.div_ceil(names.len());
        wait_until(&format!("{names:?} share the partitions"), async || {
            let current = self.group.owners_async().await.unwrap_or_default();
            owners = current
                .into_iter()
                .filter_map(|owner| owner.process)
                .collect();
            let counts = names
                .iter()
                .map(|name| owners.iter().filter(|o| o == name).count());
            counts.clone().sum::<usize>() == partitions && counts.clone().all(|n| even.contains(&n))
        })
        .await;
        owners
    }
}

/// Waits for two more heartbeats of each session, which gives the processes several occasions to
/// commit.
async fn wait_for_heartbeats(admin: &Admin) {
    let heartbeats = async || -> Vec<u64> {
        let sessions = admin.entry("g.sessions").await.unwrap();
        sessions
            .as_object()
            .unwrap()
            .values()
            .map(|s| s["heartbeat"].as_u64().unwrap())
            .collect()
    };
    let before = heartbeats().await;
    let advanced = async || {
        heartbeats()
            .await
            .iter()
            .zip(&before)
            .all(|(new, old)| *new > old + 1)
    };
    wait_until("the processes send heartbeats", advanced).await;
}

/// A-5, B-13.
#[test]
fn partitions_are_spread_evenly_and_processed_by_their_owners() {
    run(async {
        let (server, names) = (Server::start(), ["a", "b", "c"]);
        // The processes race to create the topic and the group.
        let url = server.url();
        let processes = names.map(|name| Process::new(&url, settings(name), 8));
        let processes = futures::future::try_join_all(processes).await?;
        let inboxes = names.map(|_| RecordingHandler::new());
        for (process, inbox) in processes.iter().zip(&inboxes) {
            process.join(inbox)?;
        }
        let observer = Process::new(&url, settings("no-member"), 8).await?;
        let owners = observer.wait_for_spread(&names).await;

        for partition in 0..8 {
            observer.topic.publish_to(partition, event(0))?.await?;
        }
        observer.drain().await;
        for (name, inbox) in names.iter().zip(&inboxes) {
            let mut positions = inbox.positions();
            positions.sort_by_key(|position| position.partition);
            let owned = (0..8).filter(|&partition| owners[partition as usize] == *name);
            assert_eq!(
                positions,
                owned.map(|partition| at(partition, 0)).collect::<Vec<_>>()
            );
        }
        Ok(())
    });
}

/// A-60, A-72, B-E4. The sessions never expire, so each move is a graceful handover.
#[test]
fn join_and_leave_move_partitions_without_duplicates() {
    run(async {
        let server = Server::start();
        let start = async |name| Process::new(&server.url(), settings(name), 6).await;
        let (a, b, c) = (start("a").await?, start("b").await?, start("c").await?);
        let (publisher, inbox) = (start("publisher").await?, RecordingHandler::new());

        let (stop, stopped) = mpsc::channel::<()>();
        let topic = publisher.topic.clone();
        let publishing = tokio::spawn(async move {
            let mut count = 0;
            while stopped.try_recv() == Err(mpsc::TryRecvError::Empty) {
                publish(&topic, count..count + 16).await.unwrap();
                count += 16;
            }
            count
        });
        let takes_part = async |process: &Process, names: &[&str]| {
            publisher.wait_for_spread(names).await;
            let acked = || process.group.stats().counters.acked;
            let before = acked();
            wait_until("the process receives records", async || acked() > before).await;
        };

        a.join(&inbox)?;
        takes_part(&a, &["a"]).await;
        let member = b.join(&inbox)?;
        takes_part(&b, &["a", "b"]).await;
        c.join(&inbox)?;
        takes_part(&c, &["a", "b", "c"]).await;
        assert!(
            a.broker
                .close_async()
                .await
                .report()
                .store_errors
                .is_empty()
        );
        takes_part(&b, &["b", "c"]).await;
        member.stop();
        takes_part(&c, &["c"]).await;

        drop(stop);
        let count = publishing.await?;
        publisher.drain().await;
        assert_once_in_key_order(&inbox.payloads(), count);
        Ok(())
    });
}

#[test]
fn handover_waits_for_records_in_flight() {
    run(async {
        let server = Server::start();
        let a = Process::new(&server.url(), settings("a"), 2).await?;
        let b = Process::new(&server.url(), settings("b"), 2).await?;
        let (mut consumer, mut receipts) = (a.group.consumer("m")?, Vec::new());
        for partition in 0..2 {
            a.topic.publish_to(partition, event(0))?.await?;
            receipts.push(receive(&mut consumer).await?.1);
        }
        let inbox = RecordingHandler::new();
        b.join(&inbox)?;
        let admin = Admin::connect(&server).await?;
        let sessions = async || admin.entry("g.sessions").await.unwrap();
        wait_until("b joins", async || {
            sessions().await.as_object().unwrap().len() == 2
        })
        .await;
        wait_for_heartbeats(&admin).await;
        assert!(
            a.group
                .owners_async()
                .await?
                .iter()
                .all(|o| o.process.as_deref() == Some("a"))
        );

        receipts.into_iter().try_for_each(|receipt| receipt.ack())?;
        a.wait_for_spread(&["a", "b"]).await;
        b.drain().await;
        assert_eq!(inbox.payloads(), []);
        Ok(())
    });
}

/// A-15.
#[test]
fn disconnected_process_loses_partitions_and_rejoins() {
    run(async {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let a = Process::new(&proxy.url(), short_timeouts("a"), 4).await?;
        let b = Process::new(&server.url(), settings("b"), 4).await?;
        let (a_inbox, b_inbox) = (RecordingHandler::new(), RecordingHandler::new());
        a.join(&a_inbox)?;
        b.join(&b_inbox)?;
        b.wait_for_spread(&["a", "b"]).await;

        proxy.refuse();
        proxy.cut();
        publish(&b.topic, 0..64).await?;
        b.wait_for_spread(&["b"]).await;
        b.drain().await;
        assert_once_in_key_order(&b_inbox.payloads(), 64);

        // The takeover can precede the timeout of the first request after the cut.
        let errors = || a.broker.storage_errors();
        wait_until("the failure is reported", async || !errors().is_empty()).await;

        proxy.restore();
        b.wait_for_spread(&["a", "b"]).await;
        publish(&b.topic, 64..128).await?;
        b.drain().await;
        assert!(!a_inbox.is_empty());
        assert!(a_inbox.payloads().iter().all(|event| event.id >= 64));
        Ok(())
    });
}

/// A-7: the stored offset takes precedence over the start position.
#[test]
fn restarted_process_resumes_at_committed_offset() {
    run(async {
        let mut server = Server::start();
        for (round, start) in [StartAt::Earliest, StartAt::Latest, StartAt::Earliest]
            .iter()
            .enumerate()
        {
            let config = GroupConfig::new(*start);
            let process = Process::with(&server.url(), settings("a"), keyed(1), config).await?;
            let first = round as u64;
            publish(&process.topic, 2 * first..2 * first + 2).await?;
            let mut consumer = process.group.consumer("m")?;
            assert_eq!(consume(&mut consumer, 1).await?, [first]);
            drop(consumer);
            assert!(
                process
                    .broker
                    .close_async()
                    .await
                    .report()
                    .store_errors
                    .is_empty()
            );
            server.restart();
        }
        Ok(())
    });
}

#[test]
fn running_member_continues_after_server_restart() {
    run(async {
        let mut server = Server::start();
        let settings = settings("a").request_timeout(millis(2000));
        let process = Process::new(&server.url(), settings, 2).await?;
        let inbox = RecordingHandler::new();
        process.join(&inbox)?;
        publish(&process.topic, 0..32).await?;
        process.drain().await;
        server.restart();
        publish(&process.topic, 32..64).await?;
        process.drain().await;
        assert_once_in_key_order(&inbox.payloads(), 64);
        Ok(())
    });
}

/// A-17, B-E4.
#[test]
fn stalled_owner_stops_delivering_and_its_commit_is_refused() {
    run(async {
        let server = Server::start();
        let (proxy, admin) = (Proxy::start(&server.url()), Admin::connect(&server).await?);
        let a = Process::new(&proxy.url(), short_timeouts("a"), 1).await?;
        let b = Process::new(&server.url(), settings("b"), 1).await?;
        admin
            .update("KV_ringlog_t", |config| {
                config.max_messages_per_subject = 1000
            })
            .await?;
        let mut writes = admin.client.subscribe("$KV.ringlog_t.g.0").await?;
        publish(&b.topic, 0..10).await?;
        let mut stalled = a.group.consumer("m")?;
        consume(&mut stalled, 1).await?;
        let batch = stalled.recv_async(3).await?;
        let stale = batch.offsets().end;
        // Right after a commit, the owner has no reason to read its entry. Its next request for
        // the partition is therefore the commit of this batch, which stays in the proxy.
        wait_until("a commits", async || {
            admin.committed("g").await.unwrap() == 1
        })
        .await;
        assert_eq!(a.group.lag_async().await?, 9);
        proxy.stall(Direction::ToServer);
        batch.ack()?;

        let mut successor = b.group.consumer("m")?;
        let (id, _unacked) = receive(&mut successor).await?;
        assert_eq!(id, 1);
        assert_eq!(stalled.try_recv(1).err(), Some(RecvError::Empty));

        // Leave, so that the partition stays with its new owner.
        drop(stalled);
        proxy.restore();
        loop {
            let write: Value = serde_json::from_slice(&writes.next().await.unwrap().payload)?;
            if write["committed"] == stale {
                break;
            }
        }
        let _ = a.broker.close_async().await;
        let bucket = admin.context.get_key_value("ringlog_t").await?;
        let history: Vec<_> = bucket.history("g.0").await?.collect().await;
        for entry in history {
            let entry: Value = serde_json::from_slice(&entry?.value)?;
            assert!(entry["committed"].as_u64().unwrap() <= 1, "{entry}");
        }
        assert_eq!(
            b.group.owners_async().await?[0].process.as_deref(),
            Some("b")
        );
        Ok(())
    });
}

/// A-8, A-17, A-54.
#[test]
fn seek_from_another_process_moves_and_fences_owner() {
    run(async {
        let server = Server::start();
        let owner = Process::new(&server.url(), settings("owner"), 1).await?;
        let operator = Process::new(&server.url(), settings("operator"), 1).await?;
        publish(&owner.topic, 0..6).await?;
        let mut consumer = owner.group.consumer("m")?;
        consume(&mut consumer, 5).await?;
        let (_, late) = receive(&mut consumer).await?;

        assert_eq!(operator.group.seek_async(0, StartAt::Offset(2)).await?, 2);
        assert_eq!(consume(&mut consumer, 1).await?, [2]);
        assert_eq!(late.ack(), Err(SettleError::Fenced));
        assert_eq!(owner.group.lag_async().await?, 3);

        // An ack that the owner makes before it learns of a seek does not overwrite the seek.
        let (_, racing) = receive(&mut consumer).await?;
        operator.group.seek_all_async(StartAt::Earliest).await?;
        racing.ack().ok();
        assert_eq!(owner.group.lag_async().await?, 6);
        while receive(&mut consumer).await?.0 != 0 {}
        Ok(())
    });
}

/// A-10, A-15.
#[test]
fn commit_waits_until_dead_letter_is_stored() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let process = Process::new(&server.url(), settings("a"), 1).await?;
        let enabled = admin.disable("ringlog_t_dead").await?;
        publish(&process.topic, 0..2).await?;
        let mut consumer = process.group.consumer("m")?;
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("invalid"))?;
        consume(&mut consumer, 1).await?;

        let errors = || process.broker.storage_errors();
        wait_until("the failure is reported", async || !errors().is_empty()).await;
        wait_for_heartbeats(&admin).await;
        assert_eq!(admin.committed("g").await?, 0);

        admin.context.update_stream(enabled).await?;
        process.drain().await;
        assert_eq!(admin.committed("g").await?, 2);
        assert_eq!(admin.events("ringlog_t_dead").await?, events([0]));
        assert_clean(process.broker.close_async().await);
        Ok(())
    });
}

#[test]
fn redelivered_record_is_dead_lettered_once() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let start = async |name| {
            let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
            Process::with(&server.url(), settings(name), keyed(1), config).await
        };
        let (a, b) = (start("a").await?, start("b").await?);
        publish(&a.topic, 0..2).await?;

        // The first record is never acknowledged, so only the checkpoint settles the second one.
        let mut consumer = a.group.consumer("m")?;
        let (_, first) = receive(&mut consumer).await?;
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("from a"))?;
        let stored = async || admin.state("ringlog_t_dead").await.unwrap().messages;
        wait_until("the dead letter is stored", async || stored().await == 1).await;
        a.group.pause();
        first.release()?;
        drop(consumer);

        // This is the entry that `a` would have left if it had died before its commit.
        let read = async || admin.entry("g.0").await.unwrap();
        wait_until("the release", async || read().await["owner"].is_null()).await;
        let mut entry = read().await;
        entry["checkpoint"] = Value::Null;
        admin.write_entry("g.0", &entry).await?;

        let mut consumer = b.group.consumer("m")?;
        assert_eq!(consume(&mut consumer, 1).await?, [0]);
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("from b"))?;
        b.drain().await;
        let dead = take_dead_letters(&b.group).await?;
        assert_eq!(
            dead.iter()
                .map(|dead| dead.error().to_string())
                .collect::<Vec<_>>(),
            ["from a"]
        );
        assert!(
            a.group
                .dead_letters_async(None, usize::MAX)
                .await?
                .is_empty()
        );

        // A failure after a seek is a new dead letter.
        b.group.seek_async(0, StartAt::Offset(1)).await?;
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("after the seek"))?;
        b.drain().await;
        assert_eq!(a.group.dead_letters_async(None, usize::MAX).await?.len(), 1);
        Ok(())
    });
}

/// A-15, for a push handler and for an async one.
#[test]
fn commit_waits_for_publishes_of_handler() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let process = Process::new(&server.url(), settings("a"), 1).await?;
        let groups = [
            process.group.clone(),
            process
                .topic
                .group_async("h", GroupConfig::earliest())
                .await?,
        ];
        let results = process
            .broker
            .remote_topic_async("r", keyed(1).durable_with(Json))
            .await?;
        let enabled = admin.disable("ringlog_r_0").await?;

        let output = results.clone();
        groups[0].subscribe("m", move |event| Ok(output.publish(*event).map(drop)?))?;
        tokio::spawn(groups[1].consumer("m")?.run(1, move |event| {
            let output = results.clone();
            async move { Ok(output.publish_async(*event).await.map(drop)?) }
        }));
        publish(&process.topic, [0]).await?;
        let acked = async || groups.iter().all(|group| group.stats().counters.acked == 1);
        wait_until("the handlers return", acked).await;
        wait_for_heartbeats(&admin).await;
        assert_eq!(
            (admin.committed("g").await?, admin.committed("h").await?),
            (0, 0)
        );

        admin.context.update_stream(enabled).await?;
        process.drain().await;
        assert_eq!(
            (admin.committed("g").await?, admin.committed("h").await?),
            (1, 1)
        );
        assert_eq!(admin.events("ringlog_r_0").await?, events([0, 0]));
        Ok(())
    });
}

/// A-11, A-55: the size limit removes records before the group has a member, and while it has one.
#[test]
fn retention_gaps_are_reported() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let (topic, group) = (
            keyed(1)
                .capacity(64)
                .max_disk_bytes(1 << 16)
                .overwrite_oldest(),
            GroupConfig::earliest(),
        );
        let process = Process::with(&server.url(), settings("a"), topic, group).await?;
        publish(&process.topic, 0..1000).await?;
        let oldest = admin.state("ringlog_t_0").await?.first_sequence - 1;
        assert!(oldest > 0);

        let mut consumer = process.group.consumer("m")?;
        let batch = consumer.recv_async(1).await?;
        assert_eq!(
            batch.iter().map(|event| (event.id, event.gap())).next(),
            Some((oldest, oldest))
        );
        batch.ack()?;
        assert_eq!(process.group.stats().counters.skipped, oldest);

        publish(&process.topic, 1000..2000).await?;
        let (mut next, mut skipped) = (oldest + 1, oldest);
        while next < 2000 {
            let batch = consumer.recv_async(10).await?;
            for event in &batch {
                assert_eq!(
                    (event.offset(), event.id),
                    (next + event.gap(), next + event.gap())
                );
                (next, skipped) = (event.id + 1, skipped + event.gap());
            }
            batch.ack()?;
        }
        assert!(skipped > oldest);
        assert_eq!(process.group.stats().counters.skipped, skipped);
        assert_eq!(process.group.lag_async().await?, 0);
        Ok(())
    });
}

/// A-51: a group drains although all of its records have expired.
#[test]
fn expired_records_are_skipped() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let (topic, group) = (keyed(1).max_age(millis(200)), GroupConfig::earliest());
        let process = Process::with(&server.url(), settings("a"), topic, group).await?;
        publish(&process.topic, 0..5).await?;
        let is_empty = async || admin.state("ringlog_t_0").await.unwrap().messages == 0;
        wait_until("the records expire", is_empty).await;

        let inbox = RecordingHandler::new();
        process.join(&inbox)?;
        process.drain().await;
        assert_eq!(
            (inbox.len(), process.group.stats().counters.skipped),
            (0, 5)
        );
        Ok(())
    });
}

#[test]
fn new_group_counts_the_records_that_are_gone_from_its_start_offset() {
    run(async {
        let server = Server::start();
        let process = Process::new(&server.url(), settings("a"), 1).await?;
        publish(&process.topic, 0..8).await?;
        let stream = Admin::connect(&server)
            .await?
            .context
            .get_stream("ringlog_t_0")
            .await?;
        stream.purge().keep(2).await?;

        let group = process
            .topic
            .group_async("late", GroupConfig::new(StartAt::Offset(2)))
            .await?;
        let mut consumer = group.consumer("m")?;
        let batch = consumer.recv_async(1).await?;

        assert_eq!((batch.offsets(), batch.gap()), (6..7, 4));
        batch.ack()?;
        consume(&mut consumer, 1).await?;
        Ok(())
    });
}

#[test]
fn unsubscribe_waits_for_records_that_the_process_has_not_heard_of() {
    run(async {
        let server = Server::start();
        let process = Process::new(&server.url(), settings("a"), 4).await?;
        for id in 0..50 {
            drop(process.topic.publish_async(event(id)).await?);
        }

        let inbox = RecordingHandler::new();
        let subscription = process.join(&inbox)?;
        subscription.unsubscribe(WATCHDOG)?;

        assert_once_in_key_order(&inbox.payloads(), 50);
        let owners = process.group.owners_async().await?;
        assert_eq!(owners.iter().map(|owner| owner.committed).sum::<u64>(), 50);

        // A later call concerns the same records.
        publish(&process.topic, 50..60).await?;
        subscription.unsubscribe(WATCHDOG)?;
        Ok(())
    });
}

#[tokio::test]
async fn unsubscribe_async_works_on_a_current_thread_runtime() -> anyhow::Result<()> {
    let server = Server::start();
    let process = Process::new(&server.url(), settings("a"), 4).await?;
    publish(&process.topic, 0..50).await?;

    let inbox = RecordingHandler::new();
    let subscription = process.join(&inbox)?;
    subscription.unsubscribe_async(WATCHDOG).await?;

    assert_once_in_key_order(&inbox.payloads(), 50);
    assert!(
        subscription
            .dead_letters_async(None, usize::MAX)
            .await?
            .is_empty()
    );

    let _ = process.broker.close_timeout_async(WATCHDOG).await;
    Ok(())
}

#[test]
fn unsubscribe_does_not_wait_for_the_partitions_of_another_process() {
    run(async {
        let server = Server::start();
        let idle = Process::new(&server.url(), settings("idle"), 2).await?;
        let _consumer = idle.group.consumer("m")?;
        idle.wait_for_spread(&["idle"]).await;
        for partition in 0..2 {
            idle.topic.publish_to(partition, event(0))?.await?;
        }

        let process = Process::new(&server.url(), settings("a"), 2).await?;
        let inbox = RecordingHandler::new();
        process.join(&inbox)?.unsubscribe(WATCHDOG)?;

        assert_eq!((inbox.len(), process.group.lag_async().await?), (1, 1));
        let _ = idle.broker.close_timeout_async(millis(0)).await;
        Ok(())
    });
}

#[test]
fn unsubscribe_counts_the_records_of_partitions_that_the_process_has_given_up() {
    run(async {
        let server = Server::start();
        let process = Process::new(&server.url(), settings("a"), 2).await?;
        let subscription = process.join(&RecordingHandler::new())?;
        subscription.stop();
        publish(&process.topic, 0..5).await?;

        let result = subscription.unsubscribe(WATCHDOG);
        assert!(
            matches!(result, Err(Error::Incomplete { unacked: 5, .. })),
            "{result:?}"
        );
        Ok(())
    });
}

/// The system clock, which can be set a day ahead of the server's.
struct SkewedClock {
    system: SystemClock,
    is_ahead: Arc<AtomicBool>,
}

impl Clock for SkewedClock {
    fn now(&self) -> Timestamp {
        let skew = if self.is_ahead.load(Relaxed) {
            24 * 3_600_000
        } else {
            0
        };
        self.system.now().saturating_add(millis(skew))
    }
}

#[test]
fn record_that_is_too_old_is_not_delivered_although_the_server_has_it() {
    run(async {
        let server = Server::start();
        let is_ahead = Arc::new(AtomicBool::new(false));
        let clock = SkewedClock {
            system: SystemClock::new(),
            is_ahead: is_ahead.clone(),
        };
        let broker = Broker::with_config(broker_config().clock(clock));
        broker.connect_async(server.url(), settings("a")).await?;

        let topic = open(&broker, keyed(1).max_age(millis(3_600_000))).await?;
        publish(&topic, 0..3).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        let mut consumer = group.consumer("m")?;
        consume(&mut consumer, 1).await?;

        is_ahead.store(true, Relaxed);
        wait_until("the other records expire", async || {
            assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
            group.stats().counters.expired == 2
        })
        .await;
        Ok(())
    });
}

#[test]
fn group_keeps_all_dead_letters_or_none_with_a_capacity_of_zero() {
    run(async {
        let server = Server::start();
        let process = Process::new(&server.url(), settings("a"), 1).await?;
        publish(&process.topic, 0..3).await?;
        let config = GroupConfig::earliest().dead_letter_capacity(0);
        let keeps_none = process.topic.group_async("none", config).await?;

        for (group, kept) in [(&process.group, 3), (&keeps_none, 0)] {
            group
                .subscribe("m", |_| Err(Failure::reject("invalid")))?
                .unsubscribe(WATCHDOG)?;

            assert_eq!(group.stats().counters.dead_lettered, 3);
            assert_eq!(
                group.dead_letters_async(None, usize::MAX).await?.len(),
                kept
            );
        }
        Ok(())
    });
}

#[test]
fn owner_carries_out_the_redrive_of_another_process() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let start = async |name| Process::new(&server.url(), settings(name), 1).await;
        let (operator, a, b) = (
            start("operator").await?,
            start("a").await?,
            start("b").await?,
        );
        publish(&a.topic, 0..2).await?;

        let mut consumer = a.group.consumer("m")?;
        for _ in 0..2 {
            receive(&mut consumer)
                .await?
                .1
                .nack(Failure::reject("no"))?;
        }
        a.drain().await;

        // The owner is idle. It settles one record, and leaves the other to the next owner.
        assert_eq!(redrive_all(&operator.group).await?.accepted, 2);
        assert_eq!(consume(&mut consumer, 1).await?, [0]);
        drop(consumer);
        assert_clean(a.broker.close_async().await);

        let inbox = RecordingHandler::new();
        b.join(&inbox)?;
        operator.drain().await;
        assert_eq!(inbox.payloads(), events([1]));
        assert!(
            operator
                .group
                .dead_letters_async(None, usize::MAX)
                .await?
                .is_empty()
        );
        assert!(admin.entry("g.0").await?.get("requests").is_none());
        Ok(())
    });
}

#[test]
fn takeover_from_a_failed_owner_cancels_the_redrives() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let start = async |name| Process::new(&server.url(), settings(name), 1).await;
        let (a, b) = (start("a").await?, start("b").await?);
        publish(&a.topic, [0]).await?;
        a.group.subscribe("m", |_| Err(Failure::reject("no")))?;
        a.drain().await;
        assert_clean(a.broker.close_async().await);

        // The owner has no session, and has left as many requests as an entry can have.
        let mut entry = admin.entry("g.0").await?;
        entry["owner"] = "killed/1".into();
        let bucket = admin.context.get_key_value("ringlog_t").await?;
        for (count, refusal) in [(2048, Some(RedriveRefusal::TooMany)), (2047, None)] {
            let requests =
                (10..10 + count).map(|id| serde_json::json!({"redrive": [id.to_string(), id]}));
            entry["requests"] = serde_json::to_value(Vec::from_iter(requests))?;
            bucket.put("g.0", entry.to_string().into()).await?;

            let refused = redrive_all(&b.group).await?.refused;
            assert_eq!(refused.first().map(|&(_, refusal)| refusal), refusal);
        }

        let inbox = RecordingHandler::new();
        b.join(&inbox)?;
        b.drain().await;
        assert_eq!(inbox.payloads(), []);
        assert_eq!(b.group.dead_letters_async(None, usize::MAX).await?.len(), 1);
        Ok(())
    });
}

#[test]
fn new_owner_redrives_a_dead_letter_above_a_waiting_record() {
    run(async {
        let server = Server::start();
        let start = async |name| {
            let retry = ringlog::RetryPolicy::fixed(2, millis(3_600_000));
            let config = GroupConfig::earliest()
                .order(DeliveryOrder::Shared)
                .retry(retry);
            Process::with(&server.url(), settings(name), keyed(1), config).await
        };
        let (a, b) = (start("a").await?, start("b").await?);
        publish(&a.topic, 0..2).await?;

        let mut consumer = a.group.consumer("m")?;
        for failure in ["down".into(), Failure::reject("no")] {
            receive(&mut consumer).await?.1.nack(failure)?;
        }
        drop(consumer);
        let _ = a.broker.close_async().await;

        assert_eq!(redrive_all(&b.group).await?.accepted, 1);
        assert_eq!(consume(&mut b.group.consumer("m")?, 1).await?, [1]);
        let is_removed = async || {
            b.group
                .dead_letters_async(None, usize::MAX)
                .await
                .unwrap()
                .is_empty()
        };
        wait_until("the dead letter is removed", is_removed).await;
        Ok(())
    });
}
