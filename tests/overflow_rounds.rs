//! Storms with pauses: publishers, and somebody who seeks and pauses, and after each the books of every subscriber, whatever it
//! loses, to the record.
#![forbid(unsafe_code)]

#[path = "support/dice.rs"]
mod dice;
#[path = "support/rules.rs"]
mod rules;

use dice::Dice;
use ringlog::{
    Broker, BrokerConfig, Group, GroupConfig, Pool, PoolConfig, Record, Retain, Retry, Run, SeekTo, SystemClock, Topic,
    TopicConfig,
};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

const ROUNDS: u64 = if cfg!(miri) { 2 } else { 12 };
const EACH: u64 = if cfg!(miri) { 5 } else { 60 };
const LONG: Duration = Duration::from_secs(60);

/// Which value has which offset: the same for all.
type Order = Arc<Mutex<HashMap<u64, u64>>>;

struct Subscriber {
    group: Group<u64>,
    done: Arc<AtomicU64>,
    /// Records that others saw with another value; a panic of the handler would be contained.
    astray: Arc<AtomicU64>,
}

impl Subscriber {
    fn new(topic: &Topic<u64>, rule: ringlog::Overflow<u64>, run: Run, order: &Order) -> Self {
        let name = format!("{rule:?}").replace(['(', ')'], "-");
        let config = GroupConfig::latest().retry(Retry::constant(2, Duration::ZERO)).overflow(rule);
        let group = topic.group(&name, config).unwrap();
        let (done, order) = (Arc::new(AtomicU64::new(0)), order.clone());
        let astray = Arc::new(AtomicU64::new(0));
        let (count, differs) = (done.clone(), astray.clone());
        let handle = move |record: &Record<'_, u64>| {
            thread::yield_now();
            let known = *order.lock().unwrap().entry(record.offset()).or_insert(**record);
            differs.fetch_add(u64::from(known != **record), SeqCst);
            match **record % 7 {
                0 => Err("never"),
                1 if record.attempt() == 1 => Err("not yet"),
                _ => {
                    count.fetch_add(1, SeqCst);
                    Ok(())
                }
            }
        };
        group.member("only").run(run).subscribe(handle).unwrap();
        Subscriber { group, done, astray }
    }

    /// Nothing moves any more: waits until all of that shows.
    fn balance(&self, end: u64) {
        let begun = Instant::now();
        loop {
            let stats = self.group.stats();
            let done = self.done.load(SeqCst);
            // Who came back after a seek had taken its record away was refused.
            let told = (stats.acked()..=stats.acked() + stats.refused()).contains(&done);
            if stats.balances() && stats.lag() == 0 && stats.waiting() == 0 && stats.lanes[0].end == end && told {
                assert_eq!(self.astray.load(SeqCst), 0, "not the one order");
                assert!(!stats.group.starts_with("block") || stats.dropped() + stats.conflated() == 0, "{stats:?}");
                return;
            }
            assert!(begun.elapsed() < LONG, "{done} done, {end} published: {stats:?}");
            thread::yield_now();
        }
    }
}

/// Seeks and pauses, and has them all run at the end.
fn disturb(subscribers: &[Subscriber], dice: &mut Dice) {
    for _ in 0..dice.roll(12) {
        let group = &subscribers[dice.roll(subscribers.len() as u64) as usize].group;
        match dice.roll(6) {
            0 => _ = group.seek(0, SeekTo::Earliest),
            1 => _ = group.seek(0, SeekTo::Latest).unwrap(),
            2 => _ = group.seek(0, SeekTo::Offset(group.stats().lanes[0].committed + dice.roll(3))),
            3 => group.pause(),
            _ => group.resume(),
        }
        thread::yield_now();
    }
    subscribers.iter().for_each(|subscriber| subscriber.group.resume());
}

fn storm(
    retain: Retain,
    (capacity, most): (usize, usize),
    publishers: u64,
    clock: &Arc<SystemClock>,
    run: &dyn Fn() -> Run,
) {
    let broker = Broker::with(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("t", TopicConfig::new().capacity(capacity).retain(retain).block(None)).unwrap();
    let order = Order::default();
    let subscribers = rules::rules(most).map(|rule| Subscriber::new(&topic, rule, run(), &order));
    let mut dice = Dice::new(most as u64 * 31 + publishers);
    for round in 0..ROUNDS {
        thread::scope(|scope| {
            for publisher in 0..publishers {
                let (topic, mut dice) = (&topic, dice.fork());
                scope.spawn(move || {
                    for n in 0..EACH {
                        let value = (round * publishers + publisher) * EACH + n;
                        if dice.roll(4) == 0 {
                            thread::yield_now()
                        }
                        topic.publish(value).unwrap();
                    }
                });
            }
            let mut dice = dice.fork();
            let subscribers = &subscribers;
            scope.spawn(move || disturb(subscribers, &mut dice));
        });
        broker.drain(LONG).unwrap();
        let end = (round + 1) * publishers * EACH;
        subscribers.iter().for_each(|subscriber| subscriber.balance(end));
    }
    assert!(broker.close(Some(LONG)).stopped);
}

fn storms(run: &dyn Fn() -> Run) {
    // One clock for all: a pool knows one only.
    let clock = Arc::new(SystemClock::new());
    for (retain, most) in [Retain::Unacked, Retain::Recent].into_iter().flat_map(|r| (1..=4).map(move |n| (r, n))) {
        // A run is an eighth of the capacity at most: only the last has runs of several records.
        for (capacity, publishers) in [(4 + most, 1), (4 + most, 3), (64, 3)] {
            storm(retain, (capacity, most), publishers, &clock, run);
        }
    }
}

// C-11, C-X6
#[test]
fn the_books_of_every_subscriber_balance_after_each_storm() {
    storms(&|| Run::default());
}

// C-X6
#[test]
fn the_books_of_every_subscriber_balance_after_each_storm_in_a_pool() {
    let pool = Pool::with(PoolConfig::new().threads(2)).unwrap();
    storms(&|| Run::from(&pool));
}
