//! What an open console costs the program. `scripts/extended console` runs these measurements
//! with optimizations, one at a time.

use std::time::{Duration, Instant};
use std::{io, thread};

use ringlog::admin::Admin;
use ringlog::{Broker, Consumer, DeliveryOrder, Failure, GroupConfig, RetryPolicy, TopicConfig};
use ringlog_console::{Console, Server};
use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;

use super::fixture::{WATCHDOG, trust_headers};
use super::serving::start_request;

/// The time between the page's updates.
const INTERVAL: Duration = Duration::from_secs(1);
const UPDATES: usize = 10;

const OVERVIEW: &str = "/api/overview";

fn serve(broker: &Broker) -> Server {
    Console::new(Admin::new(broker), trust_headers)
        .serve(0)
        .unwrap()
}

/// Returns the body of a successful response.
fn get(server: &Server, path: &str) -> String {
    let response = io::read_to_string(start_request(server, path)).unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");

    response.split_once("\r\n\r\n").unwrap().1.into()
}

fn get_json(server: &Server, path: &str) -> Value {
    serde_json::from_str(&get(server, path)).unwrap()
}

fn process_cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

/// Makes the requests once a second, and returns the percentage of a core that the process has used.
/// That includes this client, which connects for each request.
fn measure(label: &str, server: &Server, paths: &[&str]) -> f64 {
    let cpu_time = process_cpu_time();

    let mut latencies = Vec::new();
    for _ in 0..UPDATES {
        let start = Instant::now();
        for path in paths {
            get(server, path);
        }
        latencies.push(start.elapsed());

        thread::sleep(INTERVAL);
    }

    let cpu_time = process_cpu_time() - cpu_time;
    let percent = 100.0 * cpu_time.div_duration_f64(INTERVAL * UPDATES as u32);

    latencies.sort();
    let median = latencies[UPDATES / 2];
    println!("{label}: {percent:.2}% of a core, and a median of {median:.1?} for an update");
    percent
}

/// Creates topics with 4 partitions and 10 groups, and returns the members. Each group has 100
/// unsettled records. In two groups of each topic they wait for a retry, and in the others for the
/// member.
fn create_groups(broker: &Broker, groups: usize, is_durable: bool) -> Vec<Consumer<u32>> {
    let mut members = Vec::new();

    for topic in 0..groups / 10 {
        let config = TopicConfig::<u32>::new().partitions(4).capacity(256);
        let config = config.key(|job| job).format_with(|job| *job);
        let config = if is_durable { config.durable() } else { config };
        let topic = broker
            .create_topic(&format!("topic-{topic}"), config)
            .unwrap();

        let join = |index| {
            let retry = RetryPolicy::fixed(5, Duration::from_secs(3600));
            let config = GroupConfig::earliest()
                .order(DeliveryOrder::Key)
                .retry(retry);
            let group = topic.group(&format!("group-{index}"), config).unwrap();
            group.consumer("worker").unwrap()
        };
        let topic_members = Vec::from_iter((0..10).map(join));
        topic.publish_batch(&mut Vec::from_iter(0..100)).unwrap();

        for (index, mut member) in topic_members.into_iter().enumerate() {
            let failures = if index < 2 { 100 } else { 0 };
            for _ in 0..failures {
                let delivery = member.recv_timeout(1, WATCHDOG).unwrap();
                delivery.nack("the endpoint is down").unwrap();
            }
            members.push(member);
        }
    }
    members
}

#[test]
#[ignore = "a measurement"]
fn console_of_100_groups_takes_under_3_percent_of_a_core() {
    let group = "topic=topic-0&group=group-0";
    let group_page = ["group", "retries", "delayed-keys", "search-dead-letters"];
    let group_page = group_page.map(|call| format!("/api/{call}?{group}"));
    let both_pages = Vec::from_iter(group_page.iter().map(String::as_str).chain([OVERVIEW]));

    for (backend, is_durable) in [("in memory", false), ("on disk", true)] {
        let directory = tempfile::tempdir().unwrap();
        let broker = Broker::open(&directory).unwrap();
        let _members = create_groups(&broker, 100, is_durable);
        let server = serve(&broker);
        assert_eq!(get_json(&server, OVERVIEW)["total_groups"], 100);

        measure(
            &format!("100 groups {backend}, overview"),
            &server,
            &[OVERVIEW],
        );
        let label = format!("100 groups {backend}, overview and all lists of a group");
        assert!(measure(&label, &server, &both_pages) < 3.0);
    }
}

#[test]
#[ignore = "a measurement"]
fn history_of_1000_groups_takes_under_1_percent_of_a_core() {
    let broker = Broker::new();
    let _members = create_groups(&broker, 1000, false);
    let console = Console::new(Admin::new(&broker), trust_headers);
    let sample = console.history_trigger();

    let start = process_cpu_time();
    for _ in 0..UPDATES {
        assert!(sample());
    }
    let cpu_time = (process_cpu_time() - start) / UPDATES as u32;

    let percent = 100.0 * cpu_time.div_duration_f64(Duration::from_secs(10));
    println!("1,000 groups, no page: {percent:.2}% of a core, and {cpu_time:.1?} for a sample");
    assert!(percent < 1.0);
}

#[test]
#[ignore = "a measurement"]
fn further_pages_share_the_overview_of_10_000_groups() {
    let broker = Broker::new();
    let _members = create_groups(&broker, 10_000, false);
    let server = serve(&broker);
    assert_eq!(get_json(&server, OVERVIEW)["total_groups"], 10_000);
    thread::sleep(INTERVAL);

    let one = measure("10,000 groups, one page", &server, &[OVERVIEW]);
    let five = measure("10,000 groups, five pages", &server, &[OVERVIEW; 5]);
    assert!(five < 3.0 * one);
}

#[test]
#[ignore = "a measurement"]
fn page_of_a_million_dead_letters_takes_under_3_percent_of_a_core() {
    const COUNT: u32 = 1_000_000;

    for (backend, is_durable) in [("in memory", false), ("on disk", true)] {
        let directory = tempfile::tempdir().unwrap();
        let broker = Broker::open(&directory).unwrap();
        let config = TopicConfig::<u32>::new()
            .format_with(|job| *job)
            .block_when_full(WATCHDOG);
        let config = if is_durable { config.durable() } else { config };
        let topic = broker.create_topic("jobs", config).unwrap();

        let config = GroupConfig::earliest().dead_letter_capacity(COUNT as usize);
        let group = topic.group("workers", config).unwrap();
        group
            .subscribe("worker", |_| Err(Failure::reject("invalid job")))
            .unwrap();
        topic.publish_batch(&mut Vec::from_iter(0..COUNT)).unwrap();
        broker.drain(10 * WATCHDOG).unwrap();
        assert_eq!(group.stats().dead_letters, u64::from(COUNT));

        let mut middle = None;
        for _ in 0..COUNT / 2 / 1000 {
            middle = group
                .dead_letters(middle, 1000)
                .unwrap()
                .last()
                .and_then(|last| last.id());
        }
        let after = middle.unwrap();
        let page = format!("/api/dead-letters?topic=jobs&group=workers&after={after}");

        let server = serve(&broker);
        assert_eq!(
            get_json(&server, &page)[99]["position"]["offset"],
            COUNT / 2 + 99
        );

        let label = format!("a million dead letters {backend}, overview and a page of 100");
        assert!(measure(&label, &server, &[OVERVIEW, &page]) < 3.0);
    }
}
