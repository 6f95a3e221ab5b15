//! Messages of other clients that are empty, or whose headers the NATS client cannot receive.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::sync::atomic::Ordering::Relaxed;

use ringlog::error::StorageErrorKind;
use ringlog::jetstream::RemoteTopic;
use ringlog::stats::PartitionStatus;
use ringlog::time::Timestamp;
use ringlog::{DeliveryOrder, GroupConfig, StartAt};

use crate::nats::Server;
use crate::support::{Admin, Event, TestResult, connect, consume, declare_group, event, keyed};
use crate::support::{open, publish, receive, retry_timeouts, run, settings};
use crate::support::{short_timeouts, wait_until};

const NOT_UTF_8: &[u8] = b"NATS/1.0\r\nName: \xff\r\n\r\n";

pub(crate) const MALFORMED: [&[u8]; 6] = [
    NOT_UTF_8,
    b"NATS/1.0\r\nno colon\r\n\r\n",
    b"NATS/1.0\r\na b: c\r\n\r\n",
    b"HTTP/1.1\r\n\r\n",
    b"NATS/1.0 100 Idle Heartbeat\r\n\r\n",
    b"NATS/1.0 409 Consumer Deleted\r\n\r\n",
];

/// Stores a message whose headers are any bytes.
pub(crate) fn publish_raw(
    server: &Server,
    subject: &str,
    headers: &[u8],
    body: &str,
) -> TestResult {
    let mut socket = TcpStream::connect(server.url().trim_start_matches("nats://"))?;

    let lengths = format!("{} {}", headers.len(), headers.len() + body.len());
    socket.write_all(b"CONNECT {\"headers\":true,\"verbose\":false}\r\nSUB reply 1\r\n")?;
    write!(socket, "HPUB {subject} reply {lengths}\r\n")?;
    socket.write_all(&[headers, body.as_bytes(), b"\r\n"].concat())?;

    let mut lines = BufReader::new(socket).lines().map_while(Result::ok);
    let reply = lines.find(|line| line.starts_with('{')).unwrap();
    anyhow::ensure!(!reply.contains("error"), "{reply}");
    Ok(())
}

fn connects(topic: &RemoteTopic<Event>) -> u64 {
    topic.client().statistics().connects.load(Relaxed)
}

#[test]
fn malformed_headers_become_dead_letters_and_break_the_connection_only_once() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed(1)).await?;

        let config = GroupConfig::earliest().dead_letter_undecodable();
        let group = retry_timeouts(async || topic.group_async("g", config.clone()).await).await?;
        let mut consumer = group.consumer("m")?;
        publish(&topic, [0]).await?;
        assert_eq!(consume(&mut consumer, 1).await?, [0]);

        for (id, headers) in (1..).zip(MALFORMED) {
            publish_raw(&server, "ringlog.t.0", headers, "body")?;
            publish(&topic, [id]).await?;
            assert_eq!(consume(&mut consumer, 1).await?, [id]);
        }
        wait_until("the commit", async || {
            admin.committed("g").await.is_ok_and(|offset| offset == 13)
        })
        .await;

        let dead_letters =
            retry_timeouts(async || group.dead_letters_async(None, usize::MAX).await).await?;
        assert_eq!(dead_letters.len(), MALFORMED.len());
        for dead_letter in dead_letters {
            assert_eq!(dead_letter.bytes(), Some(&b"body"[..]));
            assert!(dead_letter.error().to_string().contains("headers"));
        }
        assert!(connects(&topic) <= 2);
        Ok(())
    });
}

#[test]
fn malformed_headers_stop_only_their_partition_until_a_seek() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed(2)).await?;

        publish_raw(&server, "ringlog.t.0", NOT_UTF_8, r#"{"id":1,"key":1}"#)?;
        topic.publish_to(0, event(2))?.await?;

        let group = declare_group(&topic).await?;
        let mut consumer = group.consumer("m")?;
        wait_until("the partition stops", async || {
            assert!(consumer.try_recv(1).is_err());
            group.diagnose(0).unwrap().status == PartitionStatus::StorageFailed
        })
        .await;
        let error = group.diagnose(0)?.storage_error.unwrap();
        assert_eq!(error.kind(), StorageErrorKind::Decode);
        assert!(error.to_string().contains("headers"), "{error}");

        topic.publish_to(1, event(3))?.await?;
        wait_until("the other partition delivers", async || {
            consume(&mut consumer, 1).await.ok() == Some(vec![3])
        })
        .await;
        assert_eq!(connects(&topic), 1);

        // A search by time reads the message too.
        let seek = async |to| retry_timeouts(async || group.seek_async(0, to).await).await;
        assert_eq!(seek(StartAt::Time(Timestamp::ZERO)).await?, 0);

        seek(StartAt::Offset(1)).await?;
        assert_eq!(consume(&mut consumer, 1).await?, [2]);
        Ok(())
    });
}

#[test]
fn empty_message_stops_only_its_partition() {
    run(async {
        let server = Server::start();
        let context = Admin::connect(&server).await?.context;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(2)).await?;
        context.publish("ringlog.t.0", "".into()).await?.await?;

        let group = declare_group(&topic).await?;
        let mut consumer = group.consumer("m")?;
        wait_until("the partition stops", async || {
            assert!(consumer.try_recv(1).is_err());
            group.diagnose(0).unwrap().status == PartitionStatus::StorageFailed
        })
        .await;

        topic.publish_to(1, event(1))?.await?;
        wait_until("the other partition delivers", async || {
            consume(&mut consumer, 1).await.ok() == Some(vec![1])
        })
        .await;
        Ok(())
    });
}

#[test]
fn malformed_headers_do_not_hide_dead_letters_or_entries() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = declare_group(&topic).await?;

        publish_raw(&server, "ringlog.t.dead.g", NOT_UTF_8, "body")?;
        let dead_letters =
            retry_timeouts(async || group.dead_letters_async(None, usize::MAX).await).await?;
        assert_eq!(dead_letters[0].bytes(), Some(&b"body"[..]));

        publish_raw(&server, "$KV.ringlog_t.g.sessions", NOT_UTF_8, "{}")?;
        publish(&topic, [0]).await?;
        assert_eq!(consume(&mut group.consumer("m")?, 1).await?, [0]);
        Ok(())
    });
}

#[test]
fn reused_offsets_are_reported_after_a_malformed_message() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1).capacity(2)).await?;
        publish_raw(&server, "ringlog.t.0", NOT_UTF_8, "body")?;
        publish(&topic, 0..2).await?;

        // These records fill the buffer, so the reader makes no request while the stream changes.
        let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
        let group = topic.group_async("g", config.dead_letter_undecodable());
        let mut consumer = group.await?.consumer("m")?;
        let held = [receive(&mut consumer).await?, receive(&mut consumer).await?];

        admin.recreate("ringlog_t_0").await?;
        publish(&topic, 10..18).await?;
        for (_, receipt) in held {
            receipt.ack()?;
        }

        wait_until("the reuse is reported", async || {
            assert!(consumer.try_recv(1).is_err(), "records were skipped");
            !broker.storage_errors().is_empty()
        })
        .await;
        assert_eq!(broker.storage_errors()[0].kind(), StorageErrorKind::Corrupt);
        Ok(())
    });
}
