//! A stored group that the program has not opened.

use ringlog::admin::Admin;
use ringlog::{Broker, Failure, GroupConfig, TopicConfig};
use ringlog_console::{BearerTokens, Console, Permission};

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
    broker.close();

    let (broker, jobs) = start();
    let policy = BearerTokens::new().grant(TOKEN, Permission::ALL);
    let server = Console::new(Admin::new(&broker), policy).serve(0).unwrap();
    let command = |line| {
        let mut command = ringlog(line);
        command.env("RINGLOG_URL", server.url());
        command.env("RINGLOG_TOKEN", TOKEN);
        command
    };

    let listed = command("groups").succeeds();
    listed.prints("jobs old stalled 4 0 1 0").omits("deleted");
    command("topics jobs").succeeds().prints("jobs disk 1 1 5");

    let described = command("groups jobs old").succeeds();
    described.prints("The program has not declared this group");
    described.prints("0 stalled 4 0 0 1 5");

    let diagnosis = command("diagnose").exits(UNHEALTHY);
    diagnosis.prints("stalled with 4 unsettled records");
    diagnosis.omits("cannot be read").omits("redrive");

    let refusal = command("dead-letters jobs old").exits(USAGE);
    refusal.notes("this process has not opened `old`");
    command("groups jobs deleted").exits(NOT_FOUND);

    jobs.group("old", GroupConfig::earliest()).unwrap();
    let groups = command("groups --json").succeeds().json();
    assert_eq!(groups["total"], 1);
    assert_eq!(groups["groups"][0]["is_open"], true);
}
