//! What a subscription costs, in bytes and in time, when there are many: `scale [topics|groups] [polled|pushed] [COUNT..]`,
//! `scale churn [COUNT]`, `scale ends [topics] [COUNT..]`; against their bounds `scale P19 [COUNT..]` (idle), `scale P22` (memory).
//!
//! Two shapes: so many topics of one subscription each, and one topic with so many subscriptions; a subscription is a group
//! of one member, with nothing published. Members are consumers (`polled`), or handlers on an executor that steps nobody by
//! itself (`pushed`). Bytes are those that were asked of the allocator; the resident set stands beside them. Each step is timed in its tenths:
//! what costs the same for the last as for the first has no factor, and the factor of the last tenth against the first is
//! printed.
#![forbid(unsafe_code)]

use std::alloc::System;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use ringlog::{Broker, Consumer, Group, GroupConfig, Manual, Member, Overflow, Pool, Topic, TopicConfig};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const COUNTS: [usize; 3] = [1_000, 10_000, 100_000];
/// The smallest ring that anybody would take.
const CAPACITY: usize = 16;

/// Bytes in use.
fn in_use() -> i64 {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated as i64 - stats.bytes_deallocated as i64
}

/// Bytes resident, as the system counts them.
fn resident() -> i64 {
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    let pages = pages.and_then(|text| text.split(' ').nth(1)?.parse::<i64>().ok());
    pages.unwrap_or(0) * 4_096
}

/// One step for each of `count`, with what it cost.
fn each<R>(what: &str, count: usize, mut step: impl FnMut(usize) -> R) -> Vec<R> {
    let (bytes, pages, start) = (in_use(), resident(), Instant::now());
    let mut done = Vec::with_capacity(count);
    let kept = count * size_of::<R>();
    let mut tenths = Vec::with_capacity(10);
    for tenth in 0..10 {
        let start = Instant::now();
        done.extend((count * tenth / 10..count * (tenth + 1) / 10).map(&mut step));
        tenths.push(start.elapsed().as_secs_f64());
    }
    let took = start.elapsed().as_secs_f64();
    let per = |bytes: i64| bytes as f64 / count as f64;
    let (bytes, pages) = (per(in_use() - bytes - kept as i64), per(resident() - pages - kept as i64));
    let factor = tenths[9] / tenths[0].max(1e-9);
    let micros = took * 1e6 / count as f64;
    println!(
        "{what:<24} {count:>7}: {micros:>9.2} us each, last tenth {factor:>6.2} x first, {bytes:>8.0} B, resident {pages:>8.0} B"
    );
    done
}

enum Joined {
    Polled(#[expect(dead_code, reason = "kept alive")] Consumer<u64>),
    Pushed(Member<u64>),
}

/// A group of one member.
fn group(topic: &Topic<u64>, name: &str) -> Group<u64> {
    topic.group(name, GroupConfig::latest()).expect("a group")
}

fn join(group: &Group<u64>, manual: Option<&Manual>) -> Joined {
    match manual {
        None => Joined::Polled(group.consumer("m").expect("a consumer")),
        Some(manual) => Joined::Pushed(group.member("m").run(manual).subscribe(|_| ()).expect("a member")),
    }
}

fn part(joined: Joined) {
    if let Joined::Pushed(member) = joined {
        member.leave();
    }
}

fn settings() -> TopicConfig<u64> {
    TopicConfig::mailbox().capacity(CAPACITY)
}

fn topics(count: usize, manual: Option<&Manual>) {
    let broker = Broker::new();
    let mut topics =
        each("topics: topic", count, |n| broker.create_topic(&format!("t{n}"), settings()).expect("a topic"));
    each("topics: look-up", count, |n| drop(broker.topic::<u64>(&format!("t{n}")).expect("there")));
    let groups = each("topics: group", count, |n| group(&topics[n], "g"));
    let mut joined = each("topics: member", count, |n| join(&groups[n], manual));
    each("topics: publish", count, |n| topics[n].publish(1).expect("room"));
    joined.reverse();
    each("topics: leave", count, |_| joined.pop().map(part));
    each("topics: delete group", count, |n| groups[n].delete());
    drop(groups);
    topics.reverse();
    each("topics: delete topic", count, |_| topics.pop().map(|topic| broker.delete_topic(topic.name())));
}

fn groups(count: usize, manual: Option<&Manual>) {
    let broker = Broker::new();
    let topic = broker.create_topic("t", settings()).expect("a topic");
    let mut groups = each("groups: group", count, |n| group(&topic, &format!("g{n}")));
    each("groups: look-up", count, |n| drop(topic.find_group(&format!("g{n}")).expect("there")));
    let mut joined = each("groups: member", count, |n| join(&groups[n], manual));
    each("groups: publish", CAPACITY, |_| topic.publish(1).expect("room"));
    joined.reverse();
    each("groups: leave", count, |_| joined.pop().map(part));
    groups.reverse();
    each("groups: delete group", count, |_| groups.pop().map(|group| group.delete()));
}

/// Processor time of all threads, as the system counts it.
fn processor() -> Duration {
    let threads = std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let spent =
        |path: PathBuf| std::fs::read_to_string(path.join("schedstat")).ok()?.split(' ').next()?.parse::<u64>().ok();
    Duration::from_nanos(threads.filter_map(|thread| spent(thread.path())).sum())
}

fn mailboxes(broker: &Broker, count: usize) -> Vec<Topic<u64>> {
    (0..count).map(|n| broker.create_topic(&format!("t{count}-{n}"), settings()).expect("a topic")).collect()
}

/// So many subscriptions in `pool`, to `topics` in turn.
fn subscribe(count: usize, topics: &[Topic<u64>], pool: &Pool) {
    for (n, topic) in (0..count).zip(topics.iter().cycle()) {
        group(topic, &format!("g{n}")).member("m").run(pool).subscribe(|_| ()).expect("a member");
    }
}

/// What members of a pool cost that have nothing to do, for a minute.
fn idle(count: usize, topics: usize) {
    const SPAN: Duration = Duration::from_secs(60);
    let (broker, pool) = (Broker::new(), Pool::new());
    subscribe(count, &mailboxes(&broker, topics), &pool);
    std::thread::sleep(Duration::from_secs(3)); // threads that are not needed any more end
    let before = processor();
    std::thread::sleep(SPAN);
    let spent = (processor() - before).as_secs_f64() / SPAN.as_secs_f64();
    judge(
        &format!("P19: {count} idle members of a pool on {topics} topics, % of a processor"),
        spent * 100.0,
        [0.5, 0.01],
    );
}

/// Prints a figure beside its bounds: the foundation, and the goal.
fn judge(what: &str, figure: f64, bounds: [f64; 2]) {
    let [foundation, goal] = bounds.map(|most| format!("{most} {}", if figure <= most { "holds" } else { "MISSED" }));
    println!("{what:<72} {figure:>10.4}   foundation {foundation}, goal {goal}");
}

/// Bytes that are in use after `make` and were not before, for each of `count`.
fn bytes_each(count: usize, make: impl FnOnce()) -> f64 {
    let before = in_use();
    make();
    (in_use() - before) as f64 / count as f64
}

/// What a subscription in a pool takes once it has handled a record and rests, and a record beyond its value.
fn memory() {
    const COUNT: usize = 100_000;
    const SLOTS: usize = 65_536;
    // Nothing is given back while bytes are counted.
    let (broker, pool) = (Broker::new(), Pool::new());
    for shape in [1, COUNT] {
        let topics = mailboxes(&broker, shape);
        let each = bytes_each(COUNT, || {
            subscribe(COUNT, &topics, &pool);
            topics.iter().for_each(|topic| _ = topic.publish(1).expect("room"));
            broker.drain(Duration::from_secs(600)).expect("drained");
        });
        judge(&format!("P22: a subscription, of {COUNT} on {shape} topics, bytes"), each, [512.0, 192.0]);
    }
    // Of values of no size all that is reserved is beyond them, spare pages included.
    let config = || TopicConfig::<()>::new().capacity(SLOTS);
    let shared = bytes_each(SLOTS, || drop(broker.create_topic("shared", config()).expect("a topic")));
    let exclusive = bytes_each(SLOTS, || drop(broker.create_exclusive("exclusive", config()).expect("a topic")));
    judge("P22: a record beyond its value, shared producers, bytes", shared, [16.0, 8.0]);
    judge("P22: a record beyond its value, an exclusive producer, bytes", exclusive, [16.0, 8.0]);
}

/// What asking, draining and closing take with so many subscribers that lose by a rule of their own, spread over so many topics.
fn ends(count: usize, topics: usize) {
    let (broker, pool) = (Broker::new(), Pool::new());
    let topic = |n| broker.create_topic(&format!("t{n}"), TopicConfig::mailbox().capacity(1_024)).expect("a topic");
    let topics: Vec<_> = (0..topics).map(topic).collect();
    let records = (100 / topics.len() as u64).max(1);
    let publish = || topics.iter().for_each(|topic| (0..records).for_each(|n| _ = topic.publish(n).expect("room")));
    let subscriber = |n: usize| {
        let rule = if n.is_multiple_of(2) { Overflow::drop_oldest(16) } else { Overflow::latest() };
        let topic = &topics[n % topics.len()];
        let group = topic.group(&format!("g{n}"), GroupConfig::latest().overflow(rule)).expect("a group");
        (group.member("m").run(&pool).subscribe(|_| ()).expect("a member"), group)
    };
    let all: Vec<(Member<u64>, Group<u64>)> = (0..count).map(subscriber).collect();
    publish();
    let timed = |what: &str, per: usize, act: &mut dyn FnMut()| {
        let start = Instant::now();
        act();
        println!(
            "ends: {count:>7} subscribers, {what:<20} {:>12.3} us",
            start.elapsed().as_secs_f64() * 1e6 / per as f64
        );
    };
    timed("drain", 1, &mut || broker.drain(Duration::from_secs(600)).expect("drained"));
    timed("lag of one", count, &mut || assert_eq!(all.iter().map(|(_, group)| group.lag()).sum::<u64>(), 0));
    timed("figures of one", count, &mut || all.iter().for_each(|(_, group)| assert!(group.stats().balances())));
    publish();
    timed("close, 100 ms given", 1, &mut || _ = broker.close(Some(Duration::from_millis(100))));
}

/// Makes and deletes a topic, its group and member, and a mailbox of a lasting topic, over and over in one pool, and says
/// what is in use now and then.
fn churn(count: usize) {
    let (broker, pool) = (Broker::new(), Pool::new());
    let lasting = broker.create_topic("lasting", settings()).expect("a topic");
    let rules = [Overflow::block(2), Overflow::drop_oldest(2), Overflow::drop_newest(2), Overflow::latest()];
    let once = |n: usize| {
        let topic = broker
            .create_topic(&format!("t{n}"), TopicConfig::<String>::mailbox().capacity(CAPACITY))
            .expect("a topic");
        let group = topic.group("g", GroupConfig::latest()).expect("a group");
        let member = group.member("m").run(&pool).subscribe(|_| ()).expect("a member");
        let mailbox = GroupConfig::mailbox(rules[n % rules.len()].clone());
        let subscription = lasting.subscribe_on(&pool, mailbox, |_| ()).expect("a subscription");
        topic.publish(format!("record {n}")).expect("room");
        lasting.publish(1).expect("room");
        subscription.unsubscribe(Duration::from_secs(60)).expect("drained");
        assert!(member.leave() && group.delete());
        broker.delete_topic(topic.name()).expect("there");
    };
    let start = Instant::now();
    for tenth in 0..=10 {
        println!(
            "churn: {:>8} lives, {:>8} B in use, resident {:>9} B, {:.1} s",
            count * tenth / 10,
            in_use(),
            resident(),
            start.elapsed().as_secs_f64()
        );
        (count * tenth / 10..count * (tenth + 1) / 10).filter(|_| tenth < 10).for_each(once);
    }
}

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let has = |word: &str| arguments.iter().any(|argument| argument == word);
    let counts: Vec<usize> = arguments.iter().filter_map(|argument| argument.parse().ok()).collect();
    if has("churn") {
        return churn(counts.first().copied().unwrap_or(1_000_000));
    }
    if has("ends") {
        let counts = if counts.is_empty() { &COUNTS } else { &*counts };
        return counts.iter().for_each(|&count| ends(count, if has("topics") { count } else { 1 }));
    }
    if has("P22") {
        return memory();
    }
    if has("P19") {
        let counts = if counts.is_empty() { &[1, 100_000] } else { &*counts };
        return counts
            .iter()
            .for_each(|&count| [count, 1].into_iter().take(count).for_each(|topics| idle(count, topics)));
    }
    let counts = if counts.is_empty() { COUNTS.to_vec() } else { counts };
    for pushed in [false, true] {
        let (this, other) = if pushed { ("pushed", "polled") } else { ("polled", "pushed") };
        if has(other) && !has(this) {
            continue;
        }
        println!("-- {this}");
        for &count in &counts {
            if !has("groups") || has("topics") {
                let manual = pushed.then(|| Manual::new(1));
                topics(count, manual.as_ref());
            }
            if !has("topics") || has("groups") {
                let manual = pushed.then(|| Manual::new(1));
                groups(count, manual.as_ref());
            }
        }
    }
}
