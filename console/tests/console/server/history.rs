//! The history that a console keeps while no page is open.

use std::io;
use std::time::Duration;

use axum::Router;
use ringlog::admin::Admin;
use ringlog::config::BrokerConfig;
use ringlog::time::ManualClock;
use ringlog::{Broker, Failure, GroupConfig, Topic, TopicConfig};
use ringlog_console::Console;
use ringlog_console::protocol::Sample;

use super::fixture::{Call, trust_headers};
use super::serving::start_request;

const INTERVAL: Duration = Duration::from_secs(10);

/// Returns a broker with the topic `jobs`, its console, and a function that lets a time pass and
/// then has a sample taken. That function returns `false` if the console's thread has ended.
fn start() -> (Broker, Topic<u32>, Console, impl Fn(Duration) -> bool) {
    let clock = ManualClock::new();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let jobs = broker.create_topic("jobs", TopicConfig::new()).unwrap();

    let console = Console::new(Admin::new(&broker), trust_headers);
    let trigger = console.history_trigger();
    let sample_after = move |time| {
        clock.advance(time);
        trigger()
    };
    (broker, jobs, console, sample_after)
}

async fn history(router: &Router, group: &str) -> Vec<Sample> {
    let call = Call::get(&format!("/api/history?topic=jobs&group={group}"));

    serde_json::from_value(call.send(router).await.json()).unwrap()
}

#[test]
fn first_request_gets_the_incident_that_has_ended_before_it() {
    let (_broker, jobs, console, sample_after) = start();
    let workers = jobs.group("workers", GroupConfig::earliest()).unwrap();
    let mut worker = workers.consumer("worker").unwrap();
    let server = console.serve(0).unwrap();

    jobs.publish_batch(&mut vec![7; 5]).unwrap();
    assert!(sample_after(INTERVAL));

    let failure = Failure::reject("invalid");
    worker.recv(1).unwrap().nack(failure).unwrap();
    worker.recv(4).unwrap().ack().unwrap();
    assert!(sample_after(INTERVAL));

    let response = start_request(&server, "/api/history?topic=jobs&group=workers");
    let response = io::read_to_string(response).unwrap();
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let samples: Vec<Sample> = serde_json::from_str(body).unwrap();

    let figures = samples.iter().map(|it| (it.unacked, it.acked, it.failed));
    assert_eq!(Vec::from_iter(figures), [(5, 0, 0), (0, 4, 1)]);

    drop(server);
    assert!(!sample_after(INTERVAL));
}

#[tokio::test]
async fn history_has_at_most_an_hour_and_360_samples() {
    let (_broker, jobs, console, sample_after) = start();
    let workers = jobs.group("workers", GroupConfig::earliest()).unwrap();
    let router = console.router("/");

    for _ in 0..400 {
        jobs.publish(7).unwrap();
        sample_after(INTERVAL);
    }
    let samples = history(&router, "workers").await;
    assert!(samples.iter().map(|sample| sample.unacked).eq(41..=400));

    workers.delete().unwrap();
    sample_after(360 * INTERVAL);
    assert_eq!(history(&router, "workers").await, samples[359..]);
    sample_after(INTERVAL);
    assert_eq!(history(&router, "workers").await, []);

    drop(router);
    assert!(!sample_after(INTERVAL));
}

#[tokio::test]
async fn further_group_has_no_history_until_one_of_1000_others_is_forgotten() {
    let (_broker, jobs, console, sample_after) = start();
    let router = console.router("/");

    let declare = |name: &str| jobs.group(name, GroupConfig::earliest()).unwrap();
    let groups = Vec::from_iter((0..1000).map(|index| declare(&format!("group-{index}"))));
    sample_after(INTERVAL);

    declare("extra");
    groups[0].clone().delete().unwrap();
    sample_after(360 * INTERVAL);
    assert_eq!(history(&router, "extra").await, []);

    sample_after(INTERVAL);
    assert_eq!(history(&router, "group-0").await, []);
    assert_eq!(history(&router, "group-999").await.len(), 2);
    assert_eq!(history(&router, "extra").await.len(), 1);
}

#[test]
fn thread_ends_when_the_broker_is_closed_or_dropped() {
    let (broker, _jobs, _console, sample_after) = start();
    assert!(sample_after(INTERVAL));
    broker.close().unwrap();
    assert!(!sample_after(INTERVAL));

    let (broker, _jobs, _console, sample_after) = start();
    drop(broker);
    assert!(!sample_after(INTERVAL));
}
