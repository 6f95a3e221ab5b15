//! A stored group that the program has not opened.

use ringlog::{Broker, GroupConfig, TopicConfig};

use crate::site::{OPERATOR, Site};

#[tokio::test]
async fn a_group_that_is_not_open_is_described_and_cannot_be_changed() {
    let directory = tempfile::tempdir().unwrap();
    let start = || {
        let broker = Broker::open(&directory).unwrap();
        let config = TopicConfig::<u32>::new().durable();
        let jobs = broker.create_topic("jobs", config).unwrap();
        (broker, jobs)
    };

    let (broker, jobs) = start();
    jobs.group("old", GroupConfig::earliest()).unwrap();
    jobs.publish_batch(&mut vec![7; 5]).unwrap();
    broker.close();

    let (broker, jobs) = start();
    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;

    browser.click(".attention a", "old").await;
    browser.wait_for(".callout", "has not opened").await;
    browser.wait_for_figure("Unsettled", 5).await;
    browser.click(".tabs a", "Dead letters").await;
    browser.wait_for(".empty", "not available here").await;

    let disabled = ".heading button[aria-disabled=true]";
    assert_eq!(browser.count(disabled).await, 2);

    jobs.group("old", GroupConfig::earliest()).unwrap();
    browser.wait_for(".empty", "No dead letters").await;
    assert_eq!(browser.count(disabled).await, 0);
    browser.assert_no_errors().await;
}
