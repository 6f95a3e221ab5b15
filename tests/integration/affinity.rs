//! Push members on threads with a CPU affinity.

use std::io::{self, ErrorKind};
use std::sync::Arc;

use ringlog::config::MemberConfig;
use ringlog::executor::PinnedThreads;
use ringlog::{Error, GroupConfig, TopicConfig};

use crate::support::threaded_broker;

/// Subscribes with a CPU set that must be refused, and checks that no trace of the member remains.
fn spawn_error(cpus: &[usize]) -> Arc<io::Error> {
    let broker = threaded_broker();
    let topic = broker
        .create_topic("ticks", TopicConfig::<u64>::new().partitions(2))
        .unwrap();
    let group = topic.group("risk", GroupConfig::earliest()).unwrap();
    let member = MemberConfig::new("worker").executor(PinnedThreads::new(cpus.iter().copied()));
    let Err(Error::Spawn(error)) = group.subscribe_per_partition(member, |_| |_| Ok(())) else {
        panic!("the CPU set {cpus:?} was not refused");
    };
    assert!(group.stats().members.is_empty());
    error
}

#[cfg(target_os = "linux")]
fn allowed_cpus() -> Vec<usize> {
    use rustix::thread::{CpuSet, sched_getaffinity};

    let set = sched_getaffinity(None).unwrap();
    (0..CpuSet::MAX_CPU)
        .filter(|&cpu| set.is_set(cpu))
        .collect()
}

#[cfg(target_os = "linux")]
#[test]
fn handler_runs_on_a_named_thread_with_the_requested_cpus() -> crate::support::TestResult {
    let allowed = allowed_cpus();
    for cpus in [&allowed[..1], &allowed[allowed.len() - 1..], &allowed] {
        let broker = threaded_broker();
        let topic = broker.create_topic("ticks", TopicConfig::<u64>::new())?;
        topic.publish(1)?;
        let member = MemberConfig::new("worker").executor(PinnedThreads::new(cpus.to_vec()));
        let (sender, receiver) = std::sync::mpsc::channel();
        topic
            .group("risk", GroupConfig::earliest())?
            .subscribe(member, move |_| {
                Ok(sender.send((std::thread::current(), allowed_cpus()))?)
            })?;
        let (thread, actual) = receiver.recv_timeout(crate::support::WATCHDOG).unwrap();
        assert_eq!(
            (thread.name(), &actual[..]),
            (Some("risk-ticks-worker"), cpus)
        );
        assert_eq!(
            allowed_cpus(),
            allowed,
            "the subscribing thread keeps its affinity"
        );
    }
    Ok(())
}

#[cfg(target_os = "linux")]
#[test]
fn invalid_cpu_set_fails_subscribe() {
    let unavailable = |cpu: usize| format!("CPU {cpu} is not available to this process");
    for (cpus, message) in [
        (vec![], "the CPU set is empty".to_owned()),
        (vec![1023], unavailable(1023)),
        (vec![allowed_cpus()[0], 1023], unavailable(1023)),
        (vec![allowed_cpus()[0], usize::MAX], unavailable(usize::MAX)),
    ] {
        let error = spawn_error(&cpus);
        assert_eq!(
            (error.kind(), error.to_string()),
            (ErrorKind::InvalidInput, message)
        );
    }
}

#[cfg(not(target_os = "linux"))]
#[test]
fn unsupported_platform_fails_subscribe() {
    assert_eq!(spawn_error(&[0]).kind(), ErrorKind::Unsupported);
}
