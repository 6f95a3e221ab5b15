//! A leaf node far from its hub, and the requests that a takeover sends over their link.

use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use ringlog::DeliveryOrder;

use crate::nats::{self, Server};
use crate::proxy::Proxy;
use crate::support::*;

/// Half of the link's round trip.
pub(crate) const LATENCY: Duration = millis(10);

pub(crate) struct SlowLink {
    pub(crate) leaf: Server,
    pub(crate) hub: Server,
    _proxy: Proxy,
}

impl SlowLink {
    pub(crate) fn start(binary: &Path) -> Self {
        let [hub, mut leaf] = Server::hub_and_leaf(binary);

        let log = hub.log();
        let address = log
            .lines()
            .find_map(|line| line.split_once("Listening for leafnode connections on "));
        let proxy = Proxy::with_latency(address.unwrap().1, LATENCY);

        let url = proxy.url();
        leaf.restart_with(&format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}"));

        Self {
            leaf,
            hub,
            _proxy: proxy,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum ConsumerRequest {
    Create,
    Fetch,
}

/// Lets a process on the hub fail the last record of every `distance`, and then close.
async fn leave_retries(hub: &Server, count: u64, distance: u64) -> TestResult {
    let broker = connect(&hub.url(), settings("first")).await?;
    let topic = open(&broker, keyed(1)).await?;
    let admin = Admin::connect(hub).await?;
    admin.fill("ringlog.t.0", 0..count * distance).await?;

    let mut consumer = topic
        .group_async("g", hourly(DeliveryOrder::Shared))
        .await?
        .consumer("m")?;
    for _ in 0..count {
        consume(&mut consumer, distance as usize - 1).await?;
        receive(&mut consumer).await?.1.nack("later")?;
    }

    drop(consumer);
    let report = broker.close_async().await.into_report();
    assert!(report.store_errors.is_empty(), "{report}");
    Ok(())
}

/// Takes such retries over through the leaf. Returns the requests that this has needed, in order.
async fn take_over(link: &SlowLink, count: u64, distance: u64) -> TestResult<Vec<ConsumerRequest>> {
    leave_retries(&link.hub, count, distance).await?;
    let end = count * distance;
    let admin = Admin::connect(&link.hub).await?;
    admin.fill("ringlog.t.0", end..end + 1).await?;

    let broker = connect(&link.leaf.url(), on_hub(settings("second"))).await?;
    let topic = open(&broker, keyed(1)).await?;
    let group = topic
        .group_async("g", hourly(DeliveryOrder::Shared))
        .await?;

    // The leaf also sends the client's requests back to it.
    let client = topic.client();
    let mut observed = client.subscribe("$JS.hub.API.CONSUMER.>").await?;

    // A new record arrives only after all inherited ones.
    let mut consumer = group.consumer("m")?;
    assert_eq!(consume(&mut consumer, 1).await?, [end]);
    observed.drain().await?;

    let retries = group.retries(0, 0, usize::MAX)?;
    let offsets = retries.iter().map(|retry| retry.position.offset);
    assert!(offsets.eq((1..=count).map(|index| index * distance - 1)));

    let requests = observed.map(|request| {
        if request.subject.contains(".CREATE.") {
            ConsumerRequest::Create
        } else {
            ConsumerRequest::Fetch
        }
    });
    Ok(requests.collect().await)
}

#[test]
fn takeover_reads_scattered_retries_concurrently() {
    for binary in binaries() {
        let link = SlowLink::start(&binary);

        run(async {
            let requests = take_over(&link, 200, 260).await?;

            // A consumer's first fetch needs the reply to its creation.
            let turns = requests.chunk_by(|a, b| a == b).count();
            assert!(
                turns <= 100,
                "{turns} turns for {} requests",
                requests.len()
            );
            Ok(())
        });
    }
}

#[test]
fn takeover_shares_a_consumer_among_retries_that_are_close_together() {
    let link = SlowLink::start(&nats::binary());

    run(async {
        let requests = take_over(&link, 200, 2).await?;

        let created = requests.iter().filter(|&&it| it == ConsumerRequest::Create);
        let created = created.count();
        assert!((1..=10).contains(&created), "{created} consumers");
        Ok(())
    });
}
