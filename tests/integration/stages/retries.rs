//! A stage in memory cannot run after a group that would hold it up for an hour.

use ringlog::{DeliveryOrder, Error, GroupConfig, RetryPolicy};

use crate::support::local_backends::Backend;
use crate::support::{TestResult, secs};

#[test]
fn stage_after_a_pool_with_the_default_retries_is_rejected() -> TestResult {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        let simulator = Backend::Memory.simulator();
        let topic = simulator
            .broker()
            .create_topic("t", Backend::Memory.config())?;
        topic.group("journal", GroupConfig::earliest())?;
        topic.group("pool", GroupConfig::earliest().order(order))?;

        let result = topic.group("stage", GroupConfig::earliest().after(["journal", "pool"]));
        let Err(Error::InvalidConfig { field, reason }) = result else {
            panic!("the stage is accepted");
        };

        assert_eq!(field, "after");
        for part in [
            "group `pool`",
            "an hour",
            "`GroupConfig::retry`",
            "`RetryPolicy::default()`",
        ] {
            assert!(reason.contains(part), "{reason}");
        }
        assert_eq!(topic.group_names(), ["journal", "pool"]);
    }
    Ok(())
}

#[test]
fn stage_passes_a_bad_record_once_the_pool_has_a_retry_policy() -> TestResult {
    let simulator = Backend::Memory.simulator();
    let topic = simulator
        .broker()
        .create_topic("t", Backend::Memory.config())?;

    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let pool = topic.group("pool", config.retry(RetryPolicy::default()))?;
    pool.subscribe("m", |record| match *record {
        0 => Err("invalid".into()),
        _ => Ok(()),
    })?;

    let stage = topic.group(
        "stage",
        GroupConfig::earliest().after(["pool"]).order_only(),
    )?;
    stage.subscribe("m", |_| Ok(()))?;
    topic.publish_batch(&mut (0..100).collect())?;

    simulator.advance(secs(2));
    assert_eq!(stage.stats().counters.acked, 99);
    Ok(())
}

#[test]
fn stage_of_a_durable_topic_can_run_after_a_pool_with_the_default_retries() -> TestResult {
    let simulator = Backend::Disk.simulator();
    let topic = simulator
        .broker()
        .create_topic("t", Backend::Disk.config())?;

    topic.group("pool", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
    topic.group(
        "stage",
        GroupConfig::earliest().after(["pool"]).order_only(),
    )?;
    Ok(())
}
