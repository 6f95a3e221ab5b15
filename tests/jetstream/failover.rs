//! A process leaves a server that is cut off from its cluster.

use crate::proxy::Routes;
use crate::support::*;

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

        routes.isolate(isolated);
        tokio::time::timeout(WATCHDOG, publish(&topic, [1])).await??;

        // If the session ends before the move, records are delivered again.
        wait_until("the group commits the new record", async || {
            if let Ok(batch) = consumer.try_recv(2) {
                batch.ack().ok();
            }
            group.lag_async().await.is_ok_and(|lag| lag == 0)
        })
        .await;
        Ok(())
    });
}
