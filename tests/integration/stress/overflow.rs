//! Several publishers against groups with every overflow policy on one partition.

use std::sync::Mutex;

use ringlog::Overflow::{self, Block, DropNewest, DropOldest};
use ringlog::{DeliveryOrder, Error, Subscription};

use super::*;
use crate::support::CloseResultExt;

/// The offset, the id and the gap of each record that a group has acknowledged.
type History = Arc<Mutex<Vec<(u64, usize, u64)>>>;

fn recorder(history: &History) -> impl FnMut(Record<'_, Tracked>) -> Result<(), Failure> + use<> {
    let history = history.clone();
    move |record| {
        if record.offset() % 32 == 0 {
            thread::yield_now();
        }
        history
            .lock()
            .unwrap()
            .push((record.offset(), record.id(), record.gap()));
        Ok(())
    }
}

/// Receives batches until the broker closes.
fn pull_into(group: &Group<Tracked>, history: &History) -> impl FnOnce() + use<> {
    let (mut consumer, mut handler) = (group.consumer("pull").unwrap(), recorder(history));
    move || {
        while let Ok(batch) = consumer.recv(3) {
            batch.iter().for_each(|record| handler(record).unwrap());
            batch.ack().unwrap();
        }
    }
}

fn inspect_overflow(broker: &Broker, topic: &Topic<Tracked>, n: usize) {
    inspect(broker, topic);
    for group in topic
        .group_names()
        .iter()
        .flat_map(|name| topic.find_group(name))
    {
        let _ = group.diagnose(0).unwrap().to_string();
        // One publish call that races with a join may use the capacity that was free before.
        let (stats, is_visitor) = (group.stats(), group.name().starts_with('s'));
        assert!(is_visitor || stats.queued <= n as u64, "{stats:?}");
    }
}

fn run(producers: Producers, retention: RetentionPolicy, n: usize, blocks: bool) -> TestResult {
    let total = records_per_producer() * if producers == Producers::Multi { 3 } else { 1 };
    let (counts, threads) = (LiveCounts::new(total), JoinableThreads::default());
    let broker = Broker::with_config(
        BrokerConfig::new()
            .wait_strategy(WaitStrategy::Park)
            .executor(threads.clone()),
    );
    let config = TopicConfig::new()
        .capacity(n + 2)
        .retention(retention)
        .block_when_full(Duration::MAX);
    let (topic, mut producer) = match producers {
        Producers::Multi => (broker.create_topic("t", config)?, None),
        Producers::Single => broker
            .create_single_producer("t", config)
            .map(|(topic, one)| (topic, Some(one)))?,
    };
    let policies = &[Block(n), DropOldest(n), DropNewest(n)][usize::from(!blocks)..];
    let (mut groups, mut consumers, mut visitors) = (Vec::new(), Vec::new(), Vec::new());
    for &policy in policies {
        for order in [DeliveryOrder::Partition, DeliveryOrder::Shared] {
            let config = GroupConfig::latest().order(order).overflow(policy);
            let group = topic.group(&format!("{policy:?} {order:?}"), config)?;
            let history = History::default();
            if order == DeliveryOrder::Shared {
                consumers.push(pull_into(&group, &history));
            }
            group.subscribe("push", recorder(&history))?;
            groups.push((policy, order, group, history));
        }
    }

    let ticks = AtomicUsize::new(0);
    let publishes = thread::scope(|scope| {
        let (counts, ticks, topic) = (&counts, &ticks, &topic);
        consumers
            .into_iter()
            .for_each(|consumer| _ = scope.spawn(consumer));
        let publishers = spawn_publishers(scope, topic, producer.as_mut(), counts, ticks);
        let (mut visitor, mut next_round) = (None::<Subscription>, 0);
        while !publishers.iter().all(|publisher| publisher.is_finished()) {
            inspect_overflow(&broker, topic, n);
            if ticks.load(Relaxed) < next_round {
                thread::yield_now();
                continue;
            }
            visitor
                .iter()
                .try_for_each(|visitor| visitor.unsubscribe(Duration::MAX))?;
            let (policy, history) = (
                policies[visitors.len() % policies.len()],
                History::default(),
            );
            let config = GroupConfig::latest().overflow(policy);
            let subscription = topic.subscribe_with_config(config, recorder(&history))?;
            visitors.push((policy, subscription.clone(), history));
            (visitor, next_round) = (Some(subscription), ticks.load(Relaxed) + 60);
        }
        let publishes = Vec::from_iter(publishers.into_iter().flat_map(|p| p.join().unwrap()));
        assert!(broker.close_timeout(Duration::MAX).report().is_drained());
        Ok::<_, Error>(publishes)
    })?;
    threads.join();

    assert_eq!(topic.stats().partitions[0].end, total as u64);
    let groups = groups
        .into_iter()
        .map(|(p, order, g, history)| (p, order, g.stats(), history));
    let visitors = visitors
        .into_iter()
        .map(|(p, s, h)| (p, DeliveryOrder::Partition, s.stats(), h));
    let mut deliveries = Vec::new();
    for (policy, order, stats, history) in groups.chain(visitors) {
        let history = history.lock().unwrap();
        check_history(policy, order, &stats, &history);
        deliveries.extend(history.iter().map(|&(offset, id, _)| {
            let position = Position {
                partition: 0,
                offset,
            };
            Delivery {
                tick: 0,
                held_until: 0,
                id,
                position,
                attempt: 1,
                outcome: Outcome::Ack,
            }
        }));
    }
    check_log(&[total as u64], &publishes, deliveries.iter());
    drop((broker, topic, producer));
    counts.assert_all_dropped_once();
    Ok(())
}

/// Checks that a drained group acknowledged each record once or counted it as dropped.
fn check_history(
    policy: Overflow,
    order: DeliveryOrder,
    stats: &ringlog::stats::GroupStats,
    history: &[(u64, usize, u64)],
) {
    let (start, end, counters) = (
        stats.partitions[0].start,
        stats.partitions[0].end,
        stats.counters,
    );
    assert_eq!(counters.acked, history.len() as u64, "{stats:?}");
    assert_eq!(counters.acked + counters.dropped, end - start, "{stats:?}");
    assert!(
        counters.dropped == 0 || !matches!(policy, Block(_)),
        "{stats:?}"
    );

    let mut history = history.to_vec();
    if order == DeliveryOrder::Shared {
        history.sort();
    }
    let mut next = start;
    for (offset, _, gap) in history {
        assert_eq!(offset, next + gap, "{stats:?}");
        next = offset + 1;
    }
    assert!(next <= end, "{stats:?}");
}

fn run_all(blocks: bool) {
    for producers in [Producers::Multi, Producers::Single] {
        for (retention, n) in [(Recent, 1), (Backlog, 2), (Unacked, 3), (Recent, 100)] {
            println!("{producers:?}, {retention:?}, {n}");
            stress(move || run(producers, retention, n, blocks));
        }
    }
}

// C-2, C-3, C-16, C-32, C-33
#[test]
fn all_policies_see_one_order_and_account_for_every_record() {
    run_all(true);
}

/// Without a blocking group, the publishers lap the other groups constantly.
// C-1, C-32
#[test]
fn lossy_groups_account_for_every_record_while_publishers_lap_them() {
    run_all(false);
}
