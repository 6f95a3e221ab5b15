//! A stored group that the program has not opened.

use ringlog::{Broker, GroupConfig, TopicConfig};

use crate::site::{OPERATOR, Site};

#[tokio::test]
async fn a_group_that_is_not_open_is_listed_and_its_view_says_so() {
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
    broker.close().unwrap();

    let (broker, jobs) = start();
    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;

    let card = "section[aria-label='Not open in this process']";
    browser.wait_for(&format!("{card} td.number"), "5").await;
    browser.click(&format!("{card} a"), "old").await;
    browser.wait_for("h1", "jobs / old").await;
    browser.wait_for(&format!("{card} td.number"), "5").await;

    jobs.group("old", GroupConfig::earliest()).unwrap();
    browser.wait_for_figure("Unsettled", 5).await;
    browser.click(".bar a", "Overview").await;
    browser.wait_for(".attention a", "old").await;
    assert_eq!(browser.count(card).await, 0);

    // The browser reports each answer that the group is unknown.
    let errors = browser.take_errors().await;
    assert!(errors.iter().all(|it| it.contains("404")), "{errors:?}");
}
