//! A pool of one thread: nobody is starved beside those that always have something.
#![forbid(unsafe_code)]

use ringlog::{Broker, BrokerConfig, GroupConfig, ManualClock, Pool, PoolConfig, Record, SeekTo, TopicConfig};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};

// C-30
#[test]
fn a_partition_that_many_read_is_served_beside_two_that_send_each_other_the_next_record() {
    const MANY: u64 = 10_000;
    let broker = Broker::new();
    let pool = Pool::with(PoolConfig::new().threads(1)).unwrap();
    let topic = |name: &str| broker.create_topic::<u64>(name, TopicConfig::new().capacity(8)).unwrap();
    let (shared, ping, pong) = (topic("shared"), topic("ping"), topic("pong"));
    let ((done, ended), at) = (mpsc::channel(), Arc::new(AtomicU64::new(0)));
    for n in 0..5 {
        let (done, at) = (done.clone(), at.clone());
        let group = shared.group(&format!("g{n}"), GroupConfig::earliest()).unwrap();
        group.member("m").run(&pool).subscribe(move |_| _ = done.send(at.load(Ordering::Relaxed))).unwrap();
    }
    for (from, to) in [(&ping, &pong), (&pong, &ping)] {
        let (to, shared, at) = (to.clone(), shared.clone(), at.clone());
        let passes = move |record: &Record<'_, u64>| {
            at.store(**record, Ordering::Relaxed);
            if **record == MANY / 2 {
                shared.publish(0).unwrap();
            }
            if **record < MANY {
                to.publish(**record + 1).unwrap();
            }
        };
        from.group("g", GroupConfig::earliest()).unwrap().member("m").run(&pool).subscribe(passes).unwrap();
    }
    ping.publish(1).unwrap();
    for _ in 0..5 {
        let waited = ended.recv().unwrap() - MANY / 2;
        assert!(waited < 500, "{waited} of the others' records came first");
    }
    broker.close(None);
}

/// One thread that works and one that stands by, on a clock that stands still: nobody is taken to hang.
fn setting() -> (Arc<ManualClock>, Broker, Pool) {
    let clock = Arc::new(ManualClock::new());
    let broker = Broker::with(BrokerConfig::new().clock(clock.clone()));
    (clock, broker, Pool::with(PoolConfig::new().threads(1).most(2)).unwrap())
}

// C-30
#[test]
fn a_partition_that_has_run_dry_is_served_beside_two_that_have_each_other_replay() {
    const MANY: u64 = 10_000;
    let (clock, broker, pool) = setting();
    let topic = |name: &str| broker.create_topic::<u64>(name, TopicConfig::new().capacity(8)).unwrap();
    let (quiet, replayed) = (topic("quiet"), topic("replayed"));
    let ((done, ended), at) = (mpsc::channel(), Arc::new(AtomicU64::new(0)));
    let (now, group) = (at.clone(), quiet.group("g", GroupConfig::earliest()).unwrap());
    let notes = move |record: &Record<'_, u64>| _ = done.send(now.load(Ordering::Relaxed) - **record);
    group.member("m").run(&pool).subscribe(notes).unwrap();
    let [ping, pong] = ["ping", "pong"].map(|name| replayed.group(name, GroupConfig::earliest()).unwrap());
    for (from, to) in [(&ping, &pong), (&pong, &ping)] {
        let (to, quiet, at) = (to.clone(), quiet.clone(), at.clone());
        let passes = move |_: &Record<'_, u64>| {
            let now = at.fetch_add(1, Ordering::Relaxed);
            if now == MANY / 4 || now == MANY / 2 {
                quiet.publish(now).unwrap();
            }
            if now < MANY {
                to.seek(0, SeekTo::Earliest).unwrap();
            }
        };
        from.member("m").run(&pool).subscribe(passes).unwrap();
    }
    clock.wait_for_sleepers(2);
    replayed.publish(0).unwrap();
    for waited in ended.iter().take(2) {
        assert!(waited < 500, "{waited} of the others' records came first");
    }
    broker.close(None);
}
