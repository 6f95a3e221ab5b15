//! A stored group that the program has not opened.

use ringlog::admin::Admin;
use ringlog::{Broker, Failure, GroupConfig, TopicConfig};
use ringlog_console::{BearerTokens, Console, Permission};
use serde_json::json;

use super::support::*;

#[test]
fn group_that_is_not_declared_is_listed_and_described() {
    let directory = tempfile::tempdir().unwrap();
    let start = || {
        let broker = Broker::open(&directory).unwrap();
        let config = TopicConfig::<u32>::new().durable();
        let jobs = broker.create_topic("jobs", config).unwrap();
        (broker, jobs)
    };

    let (broker, jobs) = start();
    let old = jobs.group("old", GroupConfig::earliest()).unwrap();
    let deleted = jobs.group("deleted", GroupConfig::earliest()).unwrap();
    jobs.publish_batch(&mut vec![7; 5]).unwrap();
    jobs.flush().unwrap();
    deleted.delete().unwrap();

    let mut worker = old.consumer("worker").unwrap();
    let failure = Failure::reject("invalid");
    worker.recv(1).unwrap().nack(failure).unwrap();
    drop(worker);
    broker.close().unwrap();

    let (broker, jobs) = start();
    let policy = BearerTokens::new().grant(TOKEN, Permission::ALL);
    let server = Console::new(Admin::new(&broker), policy).serve(0).unwrap();
    let command = |line| {
        let mut command = ringlog(line);
        command.env("RINGLOG_URL", server.url());
        command.env("RINGLOG_TOKEN", TOKEN);
        command
    };

    jobs.group("new", GroupConfig::latest()).unwrap();

    let listed = command("groups").succeeds();
    listed.prints("jobs new idle").omits("deleted");
    for output in [listed, command("groups jobs old").succeeds()] {
        output.prints("not open in this process");
        output.prints("jobs old 4 -");
    }
    command("groups jobs deleted").exits(NOT_FOUND);

    let groups = command("groups --json").succeeds().json();
    let old = json!({ "topic": "jobs", "name": "old", "unacked": 4, "owners": [] });
    assert_eq!(groups["unopened"], json!([old]));

    jobs.group("old", GroupConfig::earliest()).unwrap();
    let groups = command("groups --json").succeeds().json();
    assert_eq!(groups["total"], 2);
    assert_eq!(groups["unopened"], json!([]));

    // A closed directory cannot be read.
    broker.close().unwrap();
    let listed = command("groups").succeeds();
    listed.prints("jobs new").notes("cannot be listed");
}
