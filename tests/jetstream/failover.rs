//! A process leaves a server that is cut off from its cluster.

use ringlog::Broker;
use ringlog::jetstream::RemoteTopic;

use crate::nats::Server;
use crate::proxy::{Proxy, Routes};
use crate::support::*;

/// Opens the topic in a process that has failed to connect to all servers but the one with the index
/// `reachable`, so that its client prefers that one. Afterwards, it can reach all of them.
async fn open_after_failed_connections(
    servers: &[Server],
    reachable: usize,
) -> TestResult<(RemoteTopic<Event>, Broker, Vec<Proxy>)> {
    let proxies = Vec::from_iter(servers.iter().map(|server| Proxy::start(&server.url())));
    for index in (0..servers.len()).filter(|&index| index != reachable) {
        proxies[index].refuse();
    }

    let urls = Vec::from_iter(proxies.iter().map(Proxy::url));
    let options = connect_options().ignore_discovered_servers();
    let config = short_timeouts("third").connect_options(options);
    let broker = Broker::with_config(broker_config());
    retry_timeouts(async || broker.connect_async(&urls, config.clone()).await).await?;
    let topic = open(&broker, keyed(1)).await?;

    let client = topic.client();
    wait_until("the client has tried each server", async || {
        let pool = client.server_pool().await.unwrap();
        let failed = pool.iter().filter(|server| server.failed_attempts > 0);
        if failed.count() == servers.len() - 1 {
            return true;
        }

        client.force_reconnect().await.unwrap();
        false
    })
    .await;

    proxies.iter().for_each(Proxy::restore);
    Ok((topic, broker, proxies))
}

#[test]
fn publisher_and_group_leave_a_server_that_is_cut_off() {
    let (servers, routes) = Routes::start_cluster();

    run(async {
        let creator = connect(&servers[0].url(), short_timeouts("creator")).await?;
        open(&creator, keyed(1)).await?;

        // The test is shorter if the streams need no election.
        let admin = Admin::connect(&servers[0]).await?;
        let mut leaders = Vec::new();
        for name in ["ringlog_t_0", "KV_ringlog_t"] {
            let stream = admin.context.get_stream(name).await?;
            leaders.extend(stream.cached_info().cluster.clone().unwrap().leader);
        }
        let is_follower = |&index: &usize| !leaders.iter().any(|l| l == servers[index].name());
        let isolated = (0..3).find(is_follower).unwrap();

        // Each process learns of the other servers only from this one, which later withdraws them.
        let url = servers[isolated].url();
        let publisher = connect(&url, short_timeouts("publisher")).await?;
        let topic = open(&publisher, keyed(1)).await?;
        let worker = connect(&url, short_timeouts("worker")).await?;
        let group = declare_group(&open(&worker, keyed(1)).await?).await?;
        let mut consumer = group.consumer("m")?;
        publish(&topic, [0]).await?;
        assert_eq!(consume(&mut consumer, 1).await?, [0]);

        let (third, _broker, _proxies) = open_after_failed_connections(&servers, isolated).await?;

        routes.isolate(isolated);
        let both = async { tokio::try_join!(publish(&topic, [1]), publish(&third, [2])) };
        tokio::time::timeout(WATCHDOG, both).await??;

        // If the session ends before the move, records are delivered again.
        wait_until("the group commits the new records", async || {
            if let Ok(batch) = consumer.try_recv(2) {
                batch.ack().ok();
            }
            group.lag_async().await.is_ok_and(|lag| lag == 0)
        })
        .await;
        Ok(())
    });
}
