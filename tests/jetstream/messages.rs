//! `Message` on a remote topic, whose headers are NATS headers.

use async_nats::HeaderMap;
use ringlog::codec::{Codec, Json, MessagePack, Postcard};
use ringlog::error::StorageErrorKind;
use ringlog::jetstream::RemoteTopic;
use ringlog::message::Message;
use ringlog::{Broker, Failure, GroupConfig, PublishErrorKind, TopicConfig};

use crate::nats::Server;
use crate::support::redrive_all;
use crate::support::{Admin, TestResult, WATCHDOG, connect, run, settings};

type Text = Message<String>;

async fn open<T: Send + Sync + 'static>(
    broker: &Broker,
    name: &str,
    codec: impl Codec<T>,
) -> TestResult<RemoteTopic<T>> {
    let config = TopicConfig::new().durable_with(codec);
    Ok(broker.remote_topic_async(name, config).await?)
}

/// Returns the first `count` records of a topic.
async fn read<T>(topic: &RemoteTopic<T>, count: usize) -> TestResult<Vec<T>>
where
    T: Clone + Send + Sync + 'static,
{
    let group = topic.group_async("reader", GroupConfig::earliest()).await?;
    let mut consumer = group.consumer("m")?;

    let mut values = Vec::new();
    while values.len() < count {
        let batch = consumer.recv_async(count - values.len()).await?;
        values.extend(batch.iter().map(|record| T::clone(&record)));
        batch.ack()?;
    }
    Ok(values)
}

fn text(topic: &RemoteTopic<Text>) -> Text {
    topic.message("hello".into())
}

#[test]
fn message_keeps_its_fields_and_has_nats_headers_with_each_codec() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;

        for (topic, body) in [
            (open(&broker, "a", Json).await?, &b"\"hello\""[..]),
            (open(&broker, "b", MessagePack).await?, b"\xa5hello"),
            (open(&broker, "c", Postcard).await?, b"\x05hello"),
        ] {
            let message = text(&topic)
                .with_key("é")
                .with_header("region", "eu: west")
                .with_header("empty", "")
                .with_header("X-Nats-Expected-Stream", "Nats-Rollup: all");
            topic.publish(message.clone())?.await?;

            let name = format!("ringlog_{}_0", topic.name());
            let stream = admin.context.get_stream(name).await?;
            let stored = stream.get_raw_message(1).await?;
            let header = |name| stored.headers.get(name).map(|value| value.as_str());
            assert_eq!(header("region"), Some("eu: west"));
            assert_eq!(header("Ringlog-Message-Id"), Some(message.id()));
            assert_eq!(stored.payload, body);

            assert_eq!(read(&topic, 1).await?, [message]);
        }
        Ok(())
    });
}

#[test]
fn message_inside_a_payload_stays_in_the_body() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let inner = text(&open(&broker, "a", Json).await?).with_header("two", "lines\n");

        let nested = open::<Message<Text>>(&broker, "b", Json).await?;
        let outer = nested.message(inner.clone()).with_header("two", "outer");
        nested.publish(outer.clone())?.await?;
        assert_eq!(read(&nested, 1).await?, [outer]);

        let lists = open(&broker, "c", Json).await?;
        lists.publish(vec![inner.clone()])?.await?;
        assert_eq!(read(&lists, 1).await?, [[inner]]);
        Ok(())
    });
}

#[test]
fn headers_of_another_client_arrive_in_the_message() {
    run(async {
        let server = Server::start();
        let context = Admin::connect(&server).await?.context;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open::<Text>(&broker, "t", Json).await?;

        let mut headers = HeaderMap::new();
        headers.append("Nats-Msg-Id", "order-1");
        headers.append("accept", "a");
        headers.append("accept", "b");
        let publish = context.publish_with_headers("ringlog.t.0", headers, "\"x\"".into());
        publish.await?.await?;
        for _ in 0..2 {
            let publish = context.publish("ringlog.t.0", "\"y\"".into());
            publish.await?.await?;
        }

        let [first, second, third] = &read(&topic, 3).await?[..] else {
            unreachable!();
        };
        assert_eq!((first.id(), first.topic()), ("order-1", "t"));
        assert_eq!((first.payload().as_str(), first.key()), ("x", None));
        assert_eq!(first.header("accept"), Some("a, b"));
        assert_eq!(first.headers().len(), 1);
        assert!(first.created().as_nanos() > 0);
        assert_ne!(second.id(), third.id());
        Ok(())
    });
}

#[test]
fn header_that_nats_cannot_carry_fails_its_publish() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open::<Text>(&broker, "t", Json).await?;

        let with_header = |name: &str, value: &str| text(&topic).with_header(name, value);
        for message in [
            with_header("Nats-Msg-Id", "1"),
            with_header("nats-rollup", "all"),
            with_header("Ringlog-Message-Id", "1"),
            with_header("a", "1\r\nNats-Rollup: all"),
            with_header("a", "1\n"),
            with_header("a", " 1"),
            with_header("a", "Nats-Msg-Id"),
            with_header("a", &"1".repeat(1 << 16)),
            with_header("a:b", "1"),
            with_header("é", "1"),
            with_header("", "1"),
            text(&topic).with_key("1\r\nNats-Rollup: all"),
        ] {
            let error = topic.publish(message.clone()).unwrap_err();
            let PublishErrorKind::Storage { error: cause, .. } = &error.kind else {
                panic!("{error}");
            };
            assert_eq!(cause.kind(), StorageErrorKind::Encode);
            assert_eq!(error.value, message);
        }

        topic.publish(text(&topic))?.await?;
        assert_eq!(admin.state("ringlog_t_0").await?.messages, 1);
        Ok(())
    });
}

#[test]
fn codec_verifies_the_payload_of_a_message() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open::<Message<serde_json::Value>>(&broker, "t", Postcard).await?;

        // Postcard can encode this type, but cannot decode it.
        assert!(topic.publish(topic.message(1.into())).is_err());
        Ok(())
    });
}

#[test]
fn dead_letter_and_redrive_keep_the_id_and_the_headers() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open::<Text>(&broker, "t", Json).await?;

        let message = text(&topic).with_key("k").with_header("region", "eu");
        topic.publish(message.clone())?.await?;

        let mut headers = HeaderMap::new();
        headers.append("region", "us");
        let undecodable = admin
            .context
            .publish_with_headers("ringlog.t.0", headers, "{".into());
        undecodable.await?.await?;

        let config = GroupConfig::earliest().dead_letter_undecodable();
        let group = topic.group_async("g", config).await?;
        let rejecting = group.subscribe("m", |_| Err(Failure::reject("no")))?;
        broker.drain_async(WATCHDOG).await?;

        let stream = admin.context.get_stream("ringlog_t_dead").await?;
        for (sequence, region, body) in [(1, "eu", "\"hello\""), (2, "us", "{")] {
            let stored = stream.get_raw_message(sequence).await?;
            let header = stored.headers.get("region").map(|value| value.as_str());
            assert_eq!((header, &*stored.payload), (Some(region), body.as_bytes()));
        }

        rejecting.stop_async().await;
        assert_eq!(redrive_all(&group).await?.accepted, 1);
        let mut consumer = group.consumer("n")?;
        let batch = consumer.recv_async(1).await?;
        assert!(
            batch
                .iter()
                .map(|record| Text::clone(&record))
                .eq([message])
        );
        Ok(())
    });
}
