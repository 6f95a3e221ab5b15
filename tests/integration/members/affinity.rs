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

/// With only one CPU, every thread has the same affinity, so this proves nothing there.
#[cfg(target_os = "linux")]
#[test]
fn threads_that_start_late_do_not_inherit_the_affinity_of_a_pinned_thread() {
    use std::sync::mpsc;
    use std::thread;

    use ringlog::executor::{Pool, pin_thread};

    use crate::support::{TestResult, WATCHDOG, millis};

    let test = || -> TestResult {
        let allowed = allowed_cpus();
        let (broker, pool) = (threaded_broker(), Pool::new(1)?);
        let (sender, affinities) = mpsc::channel();
        let report = move || sender.send(allowed_cpus()).unwrap();

        // The thread that publishes delayed records calls the destructor of the oldest.
        struct OnDrop(Option<Box<dyn Fn() + Send + Sync>>);
        impl Drop for OnDrop {
            fn drop(&mut self) {
                self.0.take().inspect(|report| report());
            }
        }
        let delayed = broker.create_topic("delayed", TopicConfig::new().capacity(1))?;
        let ticks = broker.create_topic("ticks", TopicConfig::<u64>::new())?;

        pin_thread(&allowed[..1]).unwrap();

        delayed.publish(OnDrop(Some(Box::new(report.clone()))))?;
        for _ in 0..3 {
            delayed.publish_after(OnDrop(None), millis(1))?;
        }

        let report_from_member = report.clone();
        ticks.subscribe(move |_| {
            report_from_member();
            Ok(())
        })?;

        // The pool's only thread pins itself and blocks, so the second handler needs an extra one.
        let on_pool = MemberConfig::new("m").executor(pool);
        let replies = broker.create_topic("replies", TopicConfig::<u64>::new())?;
        let mut reply = replies.consumer(GroupConfig::earliest())?;
        let cpu = allowed[0];

        let first = ticks.group("first", GroupConfig::earliest())?;
        let requests = broker.create_topic("requests", TopicConfig::<u64>::new())?;
        let second = requests.group("second", GroupConfig::earliest())?;
        first.subscribe(on_pool.clone(), move |_| {
            pin_thread(&[cpu])?;
            requests.publish(1)?;
            Ok(reply.recv_timeout(1, WATCHDOG)?.ack()?)
        })?;
        second.subscribe(on_pool, move |_| {
            report();
            replies.publish(1)?;
            Ok(())
        })?;
        ticks.publish(1)?;

        for _ in 0..3 {
            assert_eq!(affinities.recv_timeout(WATCHDOG).unwrap(), allowed);
        }
        assert_eq!(allowed_cpus(), allowed[..1], "the caller stays pinned");
        Ok(())
    };

    thread::spawn(test).join().unwrap().unwrap();
}

#[cfg(target_os = "linux")]
#[test]
fn failed_pin_leaves_the_affinity_as_it_was() {
    let allowed = allowed_cpus();
    let error = ringlog::executor::pin_thread(&[allowed[0], 1023]).unwrap_err();

    assert_eq!(
        (error.kind(), allowed_cpus()),
        (ErrorKind::InvalidInput, allowed)
    );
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
