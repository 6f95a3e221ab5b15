//! A topic on a NATS server.

use std::time::Duration;

use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::{Broker, Failure, Group, GroupConfig, Record, TopicConfig};

use crate::browser::wait_until;
use crate::nats::Server;
use crate::seek::{counted, enter, open_dialog};
use crate::site::{OPERATOR, Site};

/// A process whose group has rejected job 0 and acknowledged job 1.
struct Process {
    broker: Broker,
    topic: RemoteTopic<u64>,
    group: Group<u64>,
}

impl Process {
    async fn start(server: &Server) -> Self {
        // The session outlasts the test, however slow the machine is.
        let settings = JetStreamConfig::new()
            .process_name("worker-1")
            .session_timeout(Duration::from_secs(600))
            .request_timeout(Duration::from_secs(10));
        let broker = Broker::new();
        broker.connect_async(&server.url(), settings).await.unwrap();

        let config = TopicConfig::<u64>::new().durable();
        let topic = broker.remote_topic_async("jobs", config).await.unwrap();
        let group = topic.group_async("workers", GroupConfig::earliest());
        let group = group.await.unwrap();

        let handler = |job: Record<'_, u64>| match *job {
            0 => Err(Failure::reject("<b>invalid</b>")),
            _ => Ok(()),
        };
        group.subscribe("m", handler).unwrap();

        let process = Self {
            broker,
            topic,
            group,
        };
        process.process(0).await;
        process.process(1).await;
        process
    }

    /// Publishes the next job, and waits until the group has settled it.
    async fn process(&self, job: u64) {
        self.topic.publish_async(job).await.unwrap();

        let is_settled = || self.group.stats().partitions[0].committed > job;
        wait_until("the job is settled", is_settled).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_group_shows_its_owner_and_dead_letters_and_then_the_loss_of_its_server() {
    let mut server = Server::start();
    let process = Process::start(&server).await;
    let site = Site::new(&process.broker).await;
    let browser = site.open_as(OPERATOR).await;

    let route = site.route("group?topic=jobs&group=workers&tab=partitions");
    browser.go_to(&route).await;
    browser.wait_for("[data-label=Owner]", "worker-1").await;

    browser.click(".tabs a", "Dead letters").await;
    browser.wait_for(".failure", "<b>invalid</b>").await;
    browser.click("[data-label=Record] a", "0@0").await;
    browser.wait_for(".heading", "on NATS JetStream").await;
    browser.wait_for_count(".payload", 2).await;
    browser.assert_no_errors().await;

    server.kill();
    browser.go_to(&site.route("")).await;
    let problem = "only those that this process knows";
    browser.wait_for(".callout", problem).await;

    // A plain close would wait for the server.
    _ = process.broker.close_timeout(Duration::ZERO);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_remote_group_that_has_passed_the_end_in_its_plan_repeats_nothing() {
    let server = Server::start();
    let process = Process::start(&server).await;
    let site = Site::new(&process.broker).await;
    let browser = site.open_as(OPERATOR).await;

    open_dialog(&site, &browser, "workers").await;
    enter(&browser, "target", "'latest'").await;
    browser.wait_for("dialog", "continues at 0@2").await;

    process.process(2).await;
    let drain = process.broker.drain_async(Duration::from_secs(90));
    drain.await.unwrap();

    browser.confirm("continues at 0@3").await;
    assert_eq!(counted(&process.group), (0, 0));
    browser.assert_no_errors().await;
}
