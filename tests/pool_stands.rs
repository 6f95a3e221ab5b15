//! A pool at its limits: somebody stands by for whatever waits behind handlers that block.
#![forbid(unsafe_code)]

#[path = "support/mailbox.rs"]
mod mailbox;

use mailbox::{mailbox, one_thread};
use ringlog::{Broker, BrokerConfig, GroupConfig, ManualClock, Pool, PoolConfig, Record, Topic, TopicConfig};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

const TICK: Duration = Duration::from_millis(5);
/// How long one looks for what does not come.
const LONG: Duration = Duration::from_secs(20);

fn setting() -> (Arc<ManualClock>, Broker, Pool) {
    let clock = Arc::new(ManualClock::new());
    let broker = Broker::with(BrokerConfig::new().clock(clock.clone()));
    (clock, broker, one_thread())
}

/// A mailbox whose handler says when it begins, and goes on when it is told to.
fn gate(broker: &Broker, name: &str, pool: &Pool) -> (Topic<u64>, mpsc::Receiver<u64>, mpsc::Sender<()>) {
    let ((enter, entered), (go, gone)) = (mpsc::channel(), mpsc::channel::<()>());
    let topic = mailbox(broker, name, pool, move |record| {
        let _ = enter.send(**record);
        let _ = gone.recv();
    });
    (topic, entered, go)
}

/// Moves the clock on until there is something.
fn moved<V>(clock: &ManualClock, mut look: impl FnMut() -> Option<V>) -> Option<V> {
    let begun = Instant::now();
    while begun.elapsed() < LONG {
        clock.advance(TICK);
        thread::yield_now();
        if let Some(found) = look() {
            return Some(found);
        }
    }
    None
}

/// Waits until all its threads sleep: what comes next wakes one, and nothing is left of what was before.
fn sleeps(pool: &Pool, clock: &ManualClock) {
    while clock.sleepers() < pool.threads() {
        thread::yield_now();
    }
}

// C-30
#[test]
fn somebody_stands_by_however_long_handlers_block() {
    let (clock, broker, pool) = setting();
    let (a, in_a, go_a) = gate(&broker, "a", &pool);
    let (b, in_b, go_b) = gate(&broker, "b", &pool);
    let (done, seen) = mpsc::channel();
    let quick = mailbox(&broker, "quick", &pool, move |record| done.send(**record).unwrap());
    sleeps(&pool, &clock);
    a.publish(1).unwrap();
    in_a.recv().unwrap();
    b.publish(1).unwrap();
    moved(&clock, || in_b.try_recv().ok()).unwrap();
    while pool.threads() < 3 {
        thread::yield_now();
    }
    // Long enough for whoever is not needed to go: at once, so that it looks but once, and in steps.
    clock.wait_for_sleepers(1);
    clock.advance(TICK * 1_000);
    for _ in 0..1_000 {
        clock.advance(TICK);
        thread::yield_now();
    }
    quick.publish(7).unwrap();
    let seen = moved(&clock, || seen.try_recv().ok());
    drop((go_a, go_b));
    assert_eq!(seen, Some(7), "of {} threads nobody looks", pool.threads());
    broker.close(None);
}

// C-30
#[test]
fn what_a_thread_left_for_later_is_seen_when_who_stood_by_is_held_up_too() {
    let (clock, broker, pool) = setting();
    let (a, in_a, go_a) = gate(&broker, "a", &pool);
    let (b, in_b, go_b) = gate(&broker, "b", &pool);
    let (c, in_c, go_c) = gate(&broker, "c", &pool);
    let (done, seen) = mpsc::channel();
    let quick = mailbox(&broker, "quick", &pool, move |record| done.send(**record).unwrap());
    sleeps(&pool, &clock);
    a.publish(1).unwrap();
    in_a.recv().unwrap();
    b.publish(1).unwrap();
    moved(&clock, || in_b.try_recv().ok()).unwrap();
    while pool.threads() < 3 {
        thread::yield_now();
    }
    // There are three threads. One is let go, and nobody but a's handler is at work.
    go_b.send(()).unwrap();
    clock.wait_for_sleepers(2);
    // quick's member is next, and c's after it; its thread leaves quick's partition for later, and is held up in c's handler.
    quick.publish(1).unwrap();
    c.publish(1).unwrap();
    go_a.send(()).unwrap();
    assert_eq!(seen.recv_timeout(LONG), Ok(1));
    assert_eq!(in_c.recv_timeout(LONG), Ok(1));
    b.publish(2).unwrap();
    assert_eq!(moved(&clock, || in_b.try_recv().ok()), Some(2));
    quick.publish(7).unwrap();
    let seen = moved(&clock, || seen.try_recv().ok());
    drop((go_a, go_b, go_c));
    assert_eq!(seen, Some(7), "nobody looks");
    broker.close(None);
}

// C-1, C-30
#[test]
fn what_waits_behind_a_handler_that_blocks_is_done_although_who_stands_in_always_has_something() {
    const MANY: u64 = 10_000;
    let (clock, broker, _) = setting();
    let pool = Pool::with(PoolConfig::new().threads(1).most(2)).unwrap();
    let (both, entered, go) = gate(&broker, "both", &pool);
    let served = Arc::new(AtomicBool::new(false));
    let (serves, behind) = (served.clone(), both.group("behind", GroupConfig::earliest()).unwrap());
    behind.member("m").run(&pool).subscribe(move |_| serves.store(true, SeqCst)).unwrap();
    let busy = broker.create_topic("busy", TopicConfig::<u64>::new().capacity(16_384)).unwrap();
    let (done, seen) = mpsc::channel();
    let works = move |record: &Record<'_, u64>| {
        if **record == MANY {
            done.send(served.load(SeqCst)).unwrap();
        }
    };
    busy.group("g", GroupConfig::earliest()).unwrap().member("m").run(&pool).subscribe(works).unwrap();
    clock.wait_for_sleepers(2);
    both.publish(1).unwrap();
    entered.recv().unwrap();
    (1..=MANY).for_each(|n| _ = busy.publish(n).unwrap());
    let seen = moved(&clock, || seen.try_recv().ok());
    drop(go);
    assert_eq!(seen, Some(true), "all of the other's records came first");
    broker.close(None);
}

/// Its destructor says when it begins, and ends when it is told to.
struct Blocks(mpsc::Sender<()>, mpsc::Receiver<()>);

impl Drop for Blocks {
    fn drop(&mut self) {
        let _ = self.0.send(());
        let _ = self.1.recv();
    }
}

// C-30
#[test]
fn a_destructor_that_blocks_when_a_topic_goes_holds_up_nobody() {
    let clock = Arc::new(ManualClock::new());
    let pool = one_thread();
    let with = || Broker::with(BrokerConfig::new().clock(clock.clone()));
    let (stays, goes) = (with(), with());
    let (done, seen) = mpsc::channel();
    let quick = mailbox(&stays, "quick", &pool, move |record| done.send(**record).unwrap());
    sleeps(&pool, &clock);
    let topic = goes.create_topic("t", TopicConfig::<Option<Mutex<Blocks>>>::new()).unwrap();
    let group = topic.group("g", GroupConfig::earliest()).unwrap();
    let ((enter, entered), (go, gone)) = (mpsc::channel(), mpsc::channel::<()>());
    let member = group
        .member("m")
        .run(&pool)
        .subscribe(move |_: &Record<'_, _>| {
            let _ = enter.send(());
            let _ = gone.recv();
        })
        .unwrap();
    topic.publish(None).unwrap();
    entered.recv().unwrap();
    let ((begins, begun), (ends, end)) = (mpsc::channel(), mpsc::channel());
    topic.publish(Some(Mutex::new(Blocks(begins, end)))).unwrap();
    assert!(member.leave());
    drop((member, group, topic, goes));
    go.send(()).unwrap();
    assert_eq!(begun.recv_timeout(LONG), Ok(()), "the destructor began");
    quick.publish(7).unwrap();
    let seen = moved(&clock, || seen.try_recv().ok());
    drop(ends);
    assert_eq!(seen, Some(7));
    stays.close(None);
}
