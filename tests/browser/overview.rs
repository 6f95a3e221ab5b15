//! The graph and the table of the overview.

use ringlog::admin::Admin;
use ringlog::{Broker, Failure, GroupConfig, TopicConfig};
use ringlog_console::Console;

use crate::site::{OPERATOR, Site, tokens};

#[tokio::test]
async fn ten_thousand_groups_make_a_small_page_on_which_one_can_be_found() {
    let broker = Broker::new();
    for tenant in 0..100 {
        let config = TopicConfig::<u32>::new().capacity(4);
        let topic = broker.create_topic(&format!("tenant-{tenant:02}"), config);
        let topic = topic.unwrap();

        for worker in 0..100 {
            let name = format!("worker-{worker:02}");
            topic.group(&name, GroupConfig::earliest()).unwrap();
        }
        topic.publish(7).unwrap();
    }

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for("p", "10,000 groups are stalled").await;
    browser.wait_for("p", "shows 12 of 10,000 groups").await;
    assert!(browser.count("*").await < 1500);

    browser.click("button", "Next").await;
    browser.wait_for(".pager", "26–50 of 10,000").await;
    browser.wait_for("tbody tr:first-child", "worker-25").await;

    browser.click("input", "Search").await;
    browser.press("73/Worker-42").await;
    browser.wait_for_count("tbody tr", 1).await;
    assert_eq!(browser.count("input:focus").await, 1);

    browser.click("tbody a", "tenant-73 / worker-42").await;
    browser.wait_for("h1", "worker-42").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn the_graph_lays_out_a_cycle_and_marks_where_backpressure_starts() {
    let broker = Broker::new();
    let config = || TopicConfig::<u32>::new().capacity(2);
    let requests = broker.create_topic("requests", config()).unwrap();
    let replies = broker.create_topic("replies", config().overwrite_oldest());
    let replies = replies.unwrap();

    let check = requests.group("check", GroupConfig::earliest()).unwrap();
    let after_check = GroupConfig::earliest().after(["check"]);
    let answer = requests.group("answer", after_check).unwrap();
    let repeat = replies.group("repeat", GroupConfig::earliest()).unwrap();
    let _outputs = [answer.output(&replies), repeat.output(&requests)].map(Result::unwrap);
    let _member = answer.consumer("member").unwrap();
    requests.publish_batch(&mut vec![1, 2]).unwrap();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for(".node[title=requests]", "Full").await;
    let first = ".attention li:first-child";
    browser.wait_for(first, "requests / check").await;
    let marked = ".node[title^=check]";
    browser.wait_for(marked, "Backpressure starts here").await;
    assert_eq!(browser.count(".node .tag").await, 2);

    for (kind, count) in [("reads", 2), ("stage", 1), ("output", 2)] {
        assert_eq!(browser.count(&format!(".graph .{kind}")).await, count);
    }
    let nodes = "[...document.querySelectorAll('.node')]";
    let columns = format!("new Set({nodes}.map((node) => node.getBoundingClientRect().x)).size");
    assert_eq!(browser.evaluate(&columns).await, 5);

    // The order of the rows changes, and the one that has the focus moves up.
    browser.tab_to("tbody a", "repeat").await;
    replies.publish(1).unwrap();
    check.pause();
    browser.wait_for("tbody tr:first-child", "repeat").await;
    browser.wait_for("tbody tr:nth-child(2)", "paused").await;
    assert!(browser.find("a:focus", "repeat").await.is_some());
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn stopped_groups_are_listed_before_idle_ones() {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(directory.path()).unwrap();
    let topic = broker.create_topic("orders", TopicConfig::<u32>::new().durable());
    let topic = topic.unwrap();

    // The order of the names is the opposite of the expected one.
    topic.confirm(topic.publish(7).unwrap()).unwrap();
    topic.group("audit", GroupConfig::latest()).unwrap();
    topic.group("billing", GroupConfig::earliest()).unwrap();
    broker.close().unwrap();

    let admin = Admin::open(directory.path()).unwrap();
    let site = Site::with_console(Console::new(admin, tokens())).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for("tbody tr:first-child", "billing").await;
    browser.wait_for("tbody tr:first-child", "stopped").await;
    browser.wait_for("tbody tr:nth-child(2)", "idle").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn all_groups_that_need_attention_are_counted() {
    let broker = Broker::new();
    for dead_letters in 1..=7 {
        let name = format!("topic-{dead_letters}");
        let topic = broker.create_topic(&name, TopicConfig::new()).unwrap();
        let group = topic.group("g", GroupConfig::earliest()).unwrap();
        let mut consumer = group.consumer("member").unwrap();

        topic.publish_batch(&mut vec![0; dead_letters]).unwrap();
        let batch = consumer.recv(dead_letters).unwrap();
        for offset in batch.offsets() {
            batch.settle(offset, Err(Failure::reject("no"))).unwrap();
        }
    }

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for("p", "7 groups need attention").await;
    let first = ".attention li:first-child";
    browser.wait_for(first, "topic-7").await;
    browser.assert_no_errors().await;
}

#[tokio::test]
async fn a_paused_group_needs_attention_once_it_has_unsettled_records() {
    let broker = Broker::new();
    let jobs = broker.create_topic("jobs", TopicConfig::new()).unwrap();
    let audit = jobs.group("audit", GroupConfig::earliest()).unwrap();
    audit.pause();

    let site = Site::new(&broker).await;
    let browser = site.open_as(OPERATOR).await;
    browser.wait_for("tbody .badge", "paused").await;
    assert_eq!(browser.count(".attention").await, 0);

    jobs.publish(7).unwrap();
    browser.wait_for(".attention", "audit").await;
}
