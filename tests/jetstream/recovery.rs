//! Slow links, malformed messages, and servers whose data is lost or deleted.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use futures::TryStreamExt;
use ringlog::codec::RawBytes;
use ringlog::error::StorageErrorKind;
use ringlog::jetstream::JetStreamConfig;
use ringlog::{DeadLetter, Failure, GroupConfig, StartAt, TopicConfig};
use serde_json::{Value, json};

use crate::nats::Server;
use crate::proxy::Proxy;
use crate::support::*;

/// The link needs three request timeouts for the burst. If all of it were in flight, the retries
/// would fill the link faster than it drains, and every later confirmation would be too late.
#[test]
fn burst_over_slow_link_is_confirmed() {
    run(async {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let broker = connect(&proxy.url(), JetStreamConfig::new()).await?;
        let config = TopicConfig::<Vec<u8>>::new()
            .key(|bytes| &bytes[..1])
            .durable_with(RawBytes);
        let topic =
            retry_timeouts(async || broker.remote_topic_async("t", config.clone()).await).await?;
        proxy.throttle(6 << 20);
        for key in 0..72 {
            drop(topic.publish_async(vec![key; 512 << 10]).await?);
        }
        Ok(tokio::time::timeout(WATCHDOG, topic.flush_async()).await??)
    });
}

#[test]
fn recreated_group_stores_dead_letter_of_same_record() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        for _ in 0..2 {
            let broker = connect(&server.url(), settings("a")).await?;
            let topic = open(&broker, keyed(1)).await?;
            let group = topic.group_async("g", GroupConfig::earliest()).await?;
            publish(&topic, [0]).await?;
            let mut consumer = group.consumer("worker")?;
            receive(&mut consumer)
                .await?
                .1
                .nack(Failure::reject("invalid"))?;
            assert_eq!(group.dead_letters_async(None, usize::MAX).await?.len(), 1);
            drop(consumer);
            let _ = broker.close_async().await;

            for stream in ["KV_ringlog_t", "ringlog_t_dead"] {
                admin.context.get_stream(stream).await?.purge().await?;
            }
        }
        Ok(())
    });
}

/// A power failure can lose the last writes, so that the revisions go back.
#[test]
fn owner_commits_after_bucket_has_lost_writes() {
    run(async {
        let server = Server::start();
        let (admin, proxy) = (Admin::connect(&server).await?, Proxy::start(&server.url()));
        let broker = connect(&proxy.url(), settings("a").request_timeout(SHORT_SESSION)).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = declare_group(&topic).await?;
        let mut consumer = group.consumer("worker")?;
        publish(&topic, 0..2).await?;
        let (_, receipt) = receive(&mut consumer).await?;
        let old = [
            ("sessions", admin.entry("g.sessions").await?),
            ("0", admin.entry("g.0").await?),
        ];
        receipt.ack()?;
        wait_until("the first commit", async || {
            admin.committed("g").await.is_ok_and(|n| n == 1)
        })
        .await;

        proxy.refuse();
        proxy.cut();
        admin.recreate("KV_ringlog_t").await?;
        for (key, value) in old {
            let subject = format!("$KV.ringlog_t.g.{key}");
            admin
                .context
                .publish(subject, value.to_string().into())
                .await?
                .await?;
        }
        proxy.restore();

        consumer.recv_async(1).await?.ack()?;
        wait_until("the next commit", async || {
            admin.committed("g").await.is_ok_and(|n| n == 2)
        })
        .await;
        Ok(())
    });
}

/// Windows keeps a time in units of 100 ns, so its processes see other timestamps than the rest.
#[test]
fn owner_continues_after_one_whose_timestamps_have_another_precision() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;

        for (id, last_digits) in [(0, 0), (1, 99), (2, 0)] {
            let broker = connect(&server.url(), settings("a")).await?;
            let topic = open(&broker, keyed(1)).await?;
            let mut consumer = declare_group(&topic).await?.consumer("worker")?;
            publish(&topic, [id]).await?;

            wait_until("the record arrives", async || {
                let errors = broker.storage_errors();
                assert!(errors.is_empty(), "{errors:?}");
                consumer.try_recv(1).is_ok_and(|batch| batch.ack().is_ok())
            })
            .await;
            drop(consumer);
            assert_clean(broker.close_async().await);

            let mut entry = admin.entry("g.0").await?;
            let timestamp = &mut entry["last_record"]["timestamp"];
            *timestamp = json!(timestamp.as_u64().unwrap() / 100 * 100 + last_digits);
            admin.write_entry("g.0", &entry).await?;
        }
        Ok(())
    });
}

#[test]
fn stream_that_ends_before_committed_offset_is_reported() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        publish(&topic, 0..5).await?;
        let group = topic
            .group_async("g", GroupConfig::earliest().start(StartAt::Latest))
            .await?;
        admin.recreate("ringlog_t_0").await?;
        publish(&topic, [5]).await?;

        let mut consumer = group.consumer("worker")?;
        wait_until("the loss is reported", async || {
            !broker.storage_errors().is_empty()
        })
        .await;
        assert_eq!(broker.storage_errors()[0].kind(), StorageErrorKind::Corrupt);
        group.seek_async(0, StartAt::Earliest).await?;
        assert_eq!(consume(&mut consumer, 1).await?, [5]);
        Ok(())
    });
}

#[test]
fn stream_that_has_lost_records_and_grown_again_is_reported_until_a_seek() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let first = connect(&server.url(), settings("a")).await?;
        let topic = open(&first, keyed(1)).await?;
        publish(&topic, 0..5).await?;
        consume(&mut declare_group(&topic).await?.consumer("m")?, 5).await?;
        assert_clean(first.close_async().await);

        // No process sees the stream while it is shorter than the group's offset.
        admin.recreate("ringlog_t_0").await?;
        let second = connect(&server.url(), settings("b")).await?;
        let topic = open(&second, keyed(1)).await?;
        publish(&topic, 10..18).await?;

        let group = declare_group(&topic).await?;
        let mut consumer = group.consumer("m")?;
        wait_until("the loss is reported", async || {
            assert!(consumer.try_recv(1).is_err(), "records were skipped");
            !second.storage_errors().is_empty()
        })
        .await;
        assert_eq!(second.storage_errors()[0].kind(), StorageErrorKind::Corrupt);

        group.seek_async(0, StartAt::Earliest).await?;
        assert_eq!(consume(&mut consumer, 8).await?.len(), 8);
        Ok(())
    });
}

#[test]
fn running_owner_reports_lost_records_also_after_the_stream_has_grown_again() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = declare_group(&topic).await?;
        let mut consumer = group.consumer("m")?;
        publish(&topic, 0..5).await?;
        consume(&mut consumer, 5).await?;

        let reports = |text| {
            let errors = broker.storage_errors();
            errors.iter().any(|error| error.to_string().contains(text))
        };
        admin.recreate("ringlog_t_0").await?;
        wait_until("the loss is reported", async || reports("ends at offset")).await;

        publish(&topic, 10..18).await?;
        wait_until("the reuse is reported", async || {
            assert!(consumer.try_recv(1).is_err(), "records were skipped");
            reports("has reused their offsets")
        })
        .await;

        group.seek_async(0, StartAt::Earliest).await?;
        assert_eq!(consume(&mut consumer, 8).await?.len(), 8);
        Ok(())
    });
}

#[test]
fn reused_offsets_are_reported_to_a_group_that_has_committed_nothing() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        publish(&topic, 0..5).await?;

        let latest = || GroupConfig::new(StartAt::Latest);
        let started = topic.group_async("started", latest()).await?;
        let moved = declare_group(&topic).await?;
        moved.seek_async(0, StartAt::Offset(3)).await?;

        // The record before this group's start is already gone.
        let stream = admin.context.get_stream("ringlog_t_0").await?;
        stream.purge().await?;
        let late = topic.group_async("late", latest()).await?;

        admin.recreate("ringlog_t_0").await?;
        publish(&topic, 10..18).await?;

        for group in [started, moved, late] {
            let mut consumer = group.consumer("m")?;
            wait_until("the loss is reported", async || {
                assert!(consumer.try_recv(1).is_err(), "records were skipped");
                !broker.storage_errors().is_empty()
            })
            .await;
            assert_eq!(broker.storage_errors()[0].kind(), StorageErrorKind::Corrupt);

            group.seek_async(0, StartAt::Earliest).await?;
            assert_eq!(consume(&mut consumer, 8).await?.len(), 8);
            wait_until("the error is cleared", async || {
                broker.storage_errors().is_empty()
            })
            .await;
        }
        Ok(())
    });
}

#[test]
fn empty_message_of_another_client_can_become_a_dead_letter() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;

        for body in ["", "not JSON"] {
            admin
                .context
                .publish("ringlog.t.0", body.into())
                .await?
                .await?;
        }
        publish(&topic, [7]).await?;

        let config = GroupConfig::earliest().dead_letter_undecodable();
        let group = topic.group_async("g", config).await?;
        assert_eq!(consume(&mut group.consumer("m")?, 1).await?, [7]);
        wait_until("the commit", async || {
            admin.committed("g").await.is_ok_and(|offset| offset == 3)
        })
        .await;

        let dead_letters = group.dead_letters_async(None, usize::MAX).await?;
        let bytes = Vec::from_iter(dead_letters.iter().map(DeadLetter::bytes));
        assert_eq!(bytes, [Some(&b""[..]), Some(b"not JSON")]);
        Ok(())
    });
}

#[test]
fn error_is_cleared_after_partition_is_given_up() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(2)).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        let mut consumer = group.consumer("worker")?;
        topic.publish_to(1, event(0))?.await?;
        let (_, receipt) = receive(&mut consumer).await?;

        // The second partition is assigned to another session, but its record is still in flight.
        let bucket = admin.context.get_key_value("ringlog_t").await?;
        let join = async || {
            let entry = bucket.entry("g.sessions").await.unwrap().unwrap();
            let mut sessions: Value = serde_json::from_slice(&entry.value).unwrap();
            sessions["b"] = json!({ "heartbeat": 1, "timeout_ms": 300_000, "partitions": [], "stalled": false });
            bucket
                .update("g.sessions", sessions.to_string().into(), entry.revision)
                .await
                .is_ok()
        };
        wait_until("the session is added", join).await;
        let is_assigned =
            async || admin.entry("g.sessions").await.unwrap()["b"]["partitions"] == json!([1]);
        wait_until("the partition is assigned", is_assigned).await;
        bucket.delete("g.1").await?;
        wait_until("the owner gives up", async || {
            receipt.extend_lease(WATCHDOG).is_err()
        })
        .await;

        // A step in the other partition shows that time has passed since that failure.
        topic.publish_to(0, event(1))?.await?;
        consume(&mut consumer, 1).await?;
        wait_until("a commit", async || {
            admin.committed("g").await.unwrap() == 1
        })
        .await;
        wait_until("the error is cleared", async || {
            broker.storage_errors().is_empty()
        })
        .await;
        Ok(())
    });
}

#[test]
fn slow_close_does_not_fetch_backlog() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), JetStreamConfig::new()).await?;
        let topic = open(&broker, keyed(1).capacity(16)).await?;
        publish(&topic, 0..2000).await?;
        let group = declare_group(&topic).await?;
        let mut consumer = group.consumer("worker")?;

        // The close waits for this dead letter until it gives up.
        admin.disable("ringlog_t_dead").await?;
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("invalid"))?;
        assert_eq!(
            broker
                .close_timeout_async(millis(0))
                .await
                .report()
                .store_errors
                .len(),
            1
        );

        let stream = admin.context.get_stream("ringlog_t_0").await?;
        let fetchers: Vec<_> = stream.consumers().try_collect().await?;
        let fetched = fetchers
            .iter()
            .map(|info| info.delivered.stream_sequence)
            .max();
        // A request asks for at least 512 records.
        assert!(
            fetched < Some(1000),
            "{fetched:?} records have been fetched"
        );
        Ok(())
    });
}

#[test]
fn drain_and_close_do_not_wait_for_deleted_group() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        group.subscribe("worker", |_| Ok(()))?;
        admin
            .context
            .get_key_value("ringlog_t")
            .await?
            .delete("g.0")
            .await?;

        assert!(broker.drain_async(Duration::MAX).await.is_err());
        let _ = broker.close_timeout_async(Duration::MAX).await;
        Ok(())
    });
}

/// The client takes this message for a heartbeat of its consumer, and drops it.
#[test]
fn message_with_status_code_is_reported() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), JetStreamConfig::new()).await?;
        let topic = open(&broker, keyed(1)).await?;
        let mut socket = TcpStream::connect(server.url().trim_start_matches("nats://"))?;
        let headers = "NATS/1.0 100 Idle Heartbeat\r\n\r\n";
        let length = headers.len();
        write!(
            socket,
            "CONNECT {{\"headers\":true}}\r\nHPUB ringlog.t.0 {length} {length}\r\n"
        )?;
        write!(socket, "{headers}\r\n")?;
        let is_stored = async || admin.state("ringlog_t_0").await.unwrap().messages == 1;
        wait_until("the message is stored", is_stored).await;
        publish(&topic, [1]).await?;

        let group = declare_group(&topic).await?;
        let mut consumer = group.consumer("worker")?;
        let position = ringlog::Position {
            partition: 0,
            offset: 0,
        };
        let expected = format!("t/{position}: its headers have a status code");
        let is_reported = async || {
            // As with any undecodable record, the error arises when a member reaches it.
            assert!(consumer.try_recv(1).is_err());
            broker
                .storage_errors()
                .iter()
                .any(|e| e.to_string().contains(&expected))
        };
        wait_until("the message is reported", is_reported).await;
        group.seek_async(0, StartAt::Offset(1)).await?;
        assert_eq!(consume(&mut consumer, 1).await?, [1]);
        wait_until("the error is cleared", async || {
            broker.storage_errors().is_empty()
        })
        .await;
        Ok(())
    });
}
