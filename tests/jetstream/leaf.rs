//! Topics on a hub, whose processes connect to a leaf node.

use std::time::Duration;

use ringlog::codec::RawBytes;
use ringlog::error::StorageErrorKind;
use ringlog::jetstream::RemoteTopic;
use ringlog::time::Timestamp;
use ringlog::{
    Broker, Consumer, DeadLetter, DeliveryOrder, Failure, Group, GroupConfig, PublishErrorKind,
    Receipt, RetryPolicy, StartAt, TopicConfig,
};

use crate::malformed::{MALFORMED, publish_raw};
use crate::nats::{self, Server};
use crate::support::*;

/// A process whose group retries a record after an hour.
struct Process {
    broker: Broker,
    topic: RemoteTopic<Vec<u8>>,
    group: Group<Vec<u8>>,
    consumer: Consumer<Vec<u8>>,
}

impl Process {
    async fn start(leaf: &Server) -> TestResult<Self> {
        let broker = connect(&leaf.url(), on_hub(settings("a"))).await?;
        let config = TopicConfig::<Vec<u8>>::new().durable_with(RawBytes);
        let topic = broker.remote_topic_async("t", config).await?;

        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Shared)
            .retry(RetryPolicy::fixed(5, Duration::from_secs(3600)));
        let group = topic.group_async("g", config).await?;

        Ok(Self {
            consumer: group.consumer("m")?,
            broker,
            topic,
            group,
        })
    }

    /// Waits for a record, and fails as soon as the leaf has refused a message.
    async fn expect(&mut self, leaf: &Server, expected: &[u8]) -> Receipt {
        let mut receipt = None;

        wait_until("a record arrives", async || {
            assert_has_refused_nothing(leaf);

            if let Ok(batch) = self.consumer.try_recv(1) {
                assert!(batch.iter().all(|record| *record == expected));
                receipt = Some(batch.detach());
            }
            receipt.is_some()
        })
        .await;
        receipt.unwrap()
    }
}

#[track_caller]
fn assert_has_refused_nothing(leaf: &Server) {
    let log = leaf.log().to_lowercase();

    assert!(!log.contains("maximum payload"), "{log}");
}

#[test]
fn large_records_are_delivered_inherited_and_redriven() {
    for binary in binaries() {
        let [_hub, leaf] = Server::hub_and_leaf(&binary);

        run(async {
            let mut first = Process::start(&leaf).await?;
            let refused = first.topic.publish(vec![0; 2 << 20]).unwrap_err();
            let PublishErrorKind::TooLarge { max_bytes, .. } = refused.kind else {
                panic!("{refused}");
            };

            let waiting = vec![1; max_bytes as usize];
            let (small, rejected, last) = (vec![2], vec![3; 800_000], vec![4; 800_000]);
            for record in [&waiting, &small, &rejected, &last] {
                first.topic.publish_async(record.clone()).await?;
            }

            first.expect(&leaf, &waiting).await.nack("later")?;
            first.expect(&leaf, &small).await.nack("later")?;
            let receipt = first.expect(&leaf, &rejected).await;
            receipt.nack(Failure::reject("no"))?;
            first.expect(&leaf, &last).await.ack()?;
            drop(first.consumer);
            let _ = first.broker.close_async().await;

            let mut second = Process::start(&leaf).await?;
            for (offset, record) in [(0, &waiting), (1, &small)] {
                assert!(second.group.retry_now(at(0, offset))?);
                second.expect(&leaf, record).await.ack()?;
            }

            let dead_letters = second.group.dead_letters_async(None, 10).await?;
            assert!(
                dead_letters
                    .iter()
                    .map(DeadLetter::payload)
                    .eq([Some(&rejected)])
            );
            assert!(redrive_all(&second.group).await?.refused.is_empty());
            second.expect(&leaf, &rejected).await.ack()?;
            wait_until("the dead letter is gone", async || {
                let page = second.group.dead_letters_async(None, 10).await;
                page.unwrap().is_empty()
            })
            .await;

            let start = StartAt::Time(Timestamp::ZERO);
            assert_eq!(second.group.seek_async(0, start).await?, 0);
            for record in [&waiting, &small, &rejected, &last] {
                second.expect(&leaf, record).await.ack()?;
            }
            Ok(())
        });
    }
}

#[test]
fn deleted_dead_letter_does_not_make_a_large_one_pass_the_link() {
    for binary in binaries() {
        let [_hub, leaf] = Server::hub_and_leaf(&binary);

        run(async {
            let mut process = Process::start(&leaf).await?;
            for record in [vec![0], vec![1], vec![2; 800_000]] {
                process.topic.publish_async(record.clone()).await?;
                let receipt = process.expect(&leaf, &record).await;
                receipt.nack(Failure::reject("no"))?;
            }

            let group = &process.group;
            let all = group.dead_letters_async(None, 10).await?;
            let ids = Vec::from_iter(all.iter().flat_map(DeadLetter::id));
            for id in [ids[1], ids[2]] {
                assert_eq!(group.delete_dead_letters_async([id]).await?, 1);
                assert_eq!(group.delete_dead_letters_async([id]).await?, 0);
            }

            assert_eq!(group.dead_letters_async(None, 10).await?.len(), 1);
            assert_has_refused_nothing(&leaf);
            Ok(())
        });
    }
}

#[test]
fn malformed_headers_become_dead_letters() {
    let [hub, leaf] = Server::hub_and_leaf(&nats::binary());

    run(async {
        let broker = connect(&leaf.url(), on_hub(short_timeouts("a"))).await?;
        let topic = open(&broker, keyed(1)).await?;

        // The first breaks the connection, and the client drops the second.
        for (id, headers) in [(0, MALFORMED[0]), (1, MALFORMED[4])] {
            publish_raw(&hub, "ringlog.t.0", headers, "body")?;
            publish(&topic, [id]).await?;
        }

        let config = GroupConfig::earliest().dead_letter_undecodable();
        let group = retry_timeouts(async || topic.group_async("g", config.clone()).await).await?;
        group.subscribe("m", |_| Ok(()))?;

        let admin = Admin::connect(&hub).await?;
        wait_until("the commit", async || {
            admin.committed("g").await.is_ok_and(|offset| offset == 4)
        })
        .await;
        assert_eq!(admin.state("ringlog_t_dead").await?.messages, 2);
        Ok(())
    });
}

#[test]
fn one_consumer_for_each_stream_is_enough() {
    let [hub, leaf] = Server::hub_and_leaf(&nats::binary());

    run(async {
        let config = on_hub(settings("a")).request_timeout(SHORT_SESSION);
        let broker = connect(&leaf.url(), config).await?;
        let topic = open(&broker, keyed(1)).await?;

        // This server cannot change the limit of an existing stream.
        let admin = Admin::connect(&hub).await?;
        let stream = admin.context.get_stream("ringlog_t_0").await?;
        let mut config = stream.cached_info().config.clone();
        config.max_consumers = 1;
        admin.context.delete_stream("ringlog_t_0").await?;
        admin.context.create_stream(config).await?;
        publish(&topic, 0..1000).await?;

        // The last record that the group has passed is then far from the first one that it needs.
        let group = declare_group(&topic).await?;
        let mut entry = admin.entry("g.0").await?;
        let time = stream.get_raw_message(1).await?.time.unix_timestamp_nanos();
        entry["committed"] = 900.into();
        entry["last_record"] = serde_json::json!({ "offset": 0, "timestamp": time as u64 });
        admin.write_entry("g.0", &entry).await?;

        assert_eq!(consume(&mut group.consumer("m")?, 1).await?, [900]);
        Ok(())
    });
}

#[test]
fn connect_waits_for_the_link_of_a_leaf_without_jetstream() {
    let [mut hub, mut leaf] = Server::hub_and_leaf(&nats::binary());
    hub.kill();
    leaf.restart_with("jetstream: false");

    run(async {
        let broker = Broker::new();
        let result = broker
            .connect_async(leaf.url(), on_hub(short_timeouts("a")))
            .await;
        let message = result.clone().unwrap_err().to_string();
        assert_eq!(storage_kind(result), StorageErrorKind::Unreachable);
        assert!(message.contains("the domain `hub`"), "{message}");

        // The leaf needs some time to notice that the hub is back.
        hub.restart();
        broker
            .connect_async(leaf.url(), on_hub(settings("a")))
            .await?;
        Ok(())
    });
}
