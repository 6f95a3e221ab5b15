//! Returning selected dead letters to a group's own members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::stats::PartitionStatus;
use ringlog::stats::RedriveRefusal::{Filtered, NoPayload, NotFound, NotSettled};
use ringlog::testing::Simulator;
use ringlog::{
    Broker, Consumer, DeadLetter, DeadLetterId, DeliveryOrder, Error, Failure, Group, GroupConfig,
};
use ringlog::{Receipt, RecvError, RetryPolicy, StartAt, Topic, TopicConfig};

use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::*;

/// Returns the payload and the error of each dead letter.
fn dead(group: &Group<u64>) -> Vec<(u64, String)> {
    let describe = |dead: &DeadLetter<u64>| (*dead.payload().unwrap(), dead.error().to_string());

    group
        .dead_letters(None, usize::MAX)
        .unwrap()
        .iter()
        .map(describe)
        .collect()
}

fn retrying() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::fixed(2, millis(10)))
}

/// A group with one consumer. The key of a value is its last decimal digit.
struct Pull {
    consumer: Consumer<u64>,
    group: Group<u64>,
    topic: Topic<u64>,
    simulator: Simulator,
}

impl Pull {
    fn new(config: GroupConfig<u64>) -> Result<Self, Error> {
        Self::with(
            TopicConfig::new().retention(RetentionPolicy::Recent),
            config,
        )
    }

    fn with(topic: TopicConfig<u64>, config: GroupConfig<u64>) -> Result<Self, Error> {
        Self::in_simulator(Simulator::new(0), topic, config)
    }

    fn with_backend(backend: Backend, config: GroupConfig<u64>) -> Result<Self, Error> {
        Self::in_simulator(backend.simulator(), backend.config(), config)
    }

    fn in_simulator(
        simulator: Simulator,
        topic: TopicConfig<u64>,
        config: GroupConfig<u64>,
    ) -> Result<Self, Error> {
        let topic = topic.key_with(|value| value % 10);
        let topic = simulator.broker().create_topic("t", topic)?;
        let group = topic.group("g", config)?;

        Ok(Self {
            consumer: group.consumer("m")?,
            group,
            topic,
            simulator,
        })
    }

    #[track_caller]
    fn receive(&mut self, expected: u64) -> Receipt {
        let batch = self.consumer.try_recv(1).unwrap();
        assert_eq!(
            Vec::from_iter(batch.iter().map(|record| *record)),
            [expected]
        );

        batch.detach()
    }

    fn is_empty(&mut self) -> bool {
        self.consumer.try_recv(1).is_err()
    }

    #[track_caller]
    fn publish_and_receive(&mut self, value: u64) -> Receipt {
        self.topic.publish(value).unwrap();
        self.simulator.run_until_idle();
        self.receive(value)
    }

    #[track_caller]
    fn reject(&mut self, value: u64) {
        let receipt = self.publish_and_receive(value);
        receipt.nack(Failure::reject("no")).unwrap();
    }

    #[track_caller]
    fn redrive_all(&self) {
        let report = self.group.redrive(dead_letter_ids(&self.group)).unwrap();
        assert_eq!(report.refused, []);
    }
}

#[test]
fn redrive_is_refused_while_another_group_runs_after_the_group() -> TestResult {
    for backend in BACKENDS {
        let mut billing = Pull::with_backend(backend, GroupConfig::earliest())?;
        let config = GroupConfig::earliest().after(["g"]).order_only();
        let shipping = billing.topic.group("shipping", config)?;
        billing.reject(7);

        let ids = dead_letter_ids(&billing.group);
        let error = billing.group.redrive(ids.clone()).unwrap_err();
        assert_eq!(
            error.to_string(),
            "invalid redrive: group `shipping` runs after `g`, and would never receive the \
             records. You can publish their payloads again and then delete the dead letters, but \
             every group of the topic receives the new records, even one that has processed the \
             old ones"
        );
        assert!(billing.is_empty());
        assert_eq!(dead_letter_ids(&billing.group), ids);

        shipping.delete()?;
        billing.redrive_all();
        billing.receive(7).ack()?;
    }
    Ok(())
}

#[test]
fn last_stage_redrives_its_own_dead_letters() -> TestResult {
    for backend in BACKENDS {
        let mut billing = Pull::with_backend(backend, GroupConfig::earliest())?;
        let config = GroupConfig::earliest().after(["g"]).order_only();
        let shipping = billing.topic.group("shipping", config)?;
        let mut consumer = shipping.consumer("m")?;

        billing.publish_and_receive(7).ack()?;
        consumer.try_recv(1)?.nack(Failure::reject("no"))?;

        assert_eq!(shipping.redrive(dead_letter_ids(&shipping))?.accepted, 1);
        assert_eq!(consume(&mut consumer), [7]);
    }
    Ok(())
}

#[test]
fn redrive_of_one_customer_leaves_the_other_dead_letters_unchanged() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new().retention(RetentionPolicy::Recent));
        let group = f.group(&topic, "g", retrying())?;
        let is_down = Arc::new(AtomicBool::new(true));
        let member = f.join_with(&group, "m", {
            let is_down = is_down.clone();
            move |record| match *record {
                _ if is_down.load(SeqCst) => Err(Failure::reject("down")),
                21 => Err("still down".into()),
                _ => Ok(()),
            }
        });
        f.publish(&topic, [1, 2, 11, 12, 21, 22]);
        f.run();

        is_down.store(false, SeqCst);
        let (mut selected, others): (Vec<_>, Vec<_>) =
            (group.dead_letters(None, usize::MAX)?.into_iter())
                .partition(|dead| dead.payload().unwrap() % 10 == 1);
        selected.extend(selected.clone());
        assert_eq!(
            group
                .redrive(selected.iter().flat_map(DeadLetter::id))?
                .accepted,
            6
        );
        f.advance(10);

        assert_eq!(member.calls()[6..], [(1, 1), (11, 1), (21, 1), (21, 2)]);
        let expected = [(2, "down"), (12, "down"), (22, "down"), (21, "still down")];
        assert_eq!(
            dead(&group),
            expected.map(|(value, error)| (value, error.into()))
        );
        assert!(
            others
                .iter()
                .flat_map(DeadLetter::id)
                .eq(dead_letter_ids(&group).drain(..3))
        );

        let stats = group.stats();
        assert_eq!(
            (
                stats.lag,
                stats.counters.acked,
                stats.counters.dead_lettered
            ),
            (0, 0, 6)
        );

        // A stage that is added later skips the records that were dead letters.
        let stage = topic.group("stage", GroupConfig::earliest().after(["g"]))?;
        let stage = f.join(&stage, "m");
        f.publish(&topic, [3]);
        f.run();
        assert_eq!(stage.values(), [3]);
        Ok(())
    });
}

#[test]
fn redrive_ignores_the_age_limit() {
    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new().max_age(millis(5)));
        let group = f.group(&topic, "g", retrying())?;
        let member = f.join_with(&group, "m", |_| Err(Failure::reject("no")));
        f.publish(&topic, [7]);
        f.advance(10);

        _ = group.redrive(dead_letter_ids(&group))?;
        f.run();
        assert_eq!(member.values(), [7, 7]);
        Ok(())
    });
}

#[test]
fn failing_redriven_record_holds_up_no_record_of_another_key() {
    each_order(|order| {
        let mut p = Pull::new(retrying().order(order).max_in_flight(2))?;
        for value in [1, 2, 3] {
            p.reject(value);
        }
        let later = p.publish_and_receive(4);

        p.redrive_all();
        p.receive(1).nack("down")?;
        later.ack()?;
        for value in [2, 3] {
            p.receive(value).nack("down")?;
        }

        for value in 5..10 {
            p.reject(value);
        }
        let stats = p.group.stats();
        assert_eq!((stats.lag, stats.unacked, stats.dead_letters), (0, 0, 8));
        Ok(())
    });
}

#[test]
fn redriven_record_does_not_hold_the_committed_offset_back() {
    each_order(|order| {
        let mut p = Pull::new(retrying().order(order))?;
        let earlier = p.publish_and_receive(1);
        p.reject(2);
        p.redrive_all();

        let waker = Arc::new(CountingWaker::default());
        assert!(waker.poll(&mut p.consumer).is_pending());
        earlier.ack()?;
        assert!(waker.take());

        let _redriven = p.receive(2);
        let stats = p.group.stats();
        assert_eq!((stats.lag, stats.unacked, stats.queued), (0, 0, 0));
        Ok(())
    });
}

#[test]
fn redriven_record_waits_while_released_records_fill_max_in_flight() -> TestResult {
    for (max_in_flight, at_once, after_backoff) in
        [(2, None, vec![1, 0, 2]), (3, Some(0), vec![1, 2])]
    {
        let mut pull = Pull::new(retrying().max_in_flight(max_in_flight))?;
        pull.reject(0);

        // One record waits for its retry, and the released one waits behind it.
        pull.topic.publish_batch(&mut vec![1, 2])?;
        pull.consumer.try_recv(2)?.release()?;
        pull.receive(1).nack(Failure::from("later"))?;

        pull.redrive_all();
        if let Some(value) = at_once {
            pull.receive(value).ack()?;
        }
        assert!(pull.is_empty());

        pull.simulator.advance(millis(10));
        for value in after_backoff {
            pull.receive(value).ack()?;
        }
        assert_eq!(dead(&pull.group), []);
    }
    Ok(())
}

#[test]
fn redriven_record_takes_turns_with_the_records_of_its_key() -> TestResult {
    let mut p = Pull::new(retrying().order(DeliveryOrder::Key))?;
    p.reject(1);
    let in_flight = p.publish_and_receive(11);
    p.redrive_all();
    p.topic.publish(21)?;
    assert!(p.is_empty());

    // The failure frees the key, and the failed record must still wait for its backoff.
    in_flight.nack("down")?;
    let redriven = p.receive(1);
    assert!(p.is_empty());
    redriven.ack()?;
    assert!(p.is_empty());

    p.simulator.advance(millis(10));
    for value in [11, 21] {
        let receipt = p.receive(value);
        assert!(p.is_empty());
        receipt.ack()?;
    }
    Ok(())
}

#[test]
fn redrive_delivers_the_records_of_a_key_in_offset_order_whatever_their_ids() -> TestResult {
    let mut p = Pull::new(retrying().order(DeliveryOrder::Key))?;
    p.reject(4);
    p.reject(14);

    // A replay gives the first record a second dead letter, which is the newest.
    p.group.seek(0, StartAt::Earliest)?;
    p.receive(4).nack(Failure::reject("no"))?;
    p.receive(14).ack()?;
    p.group
        .delete_dead_letters([dead_letter_ids(&p.group)[0]])?;

    p.redrive_all();
    assert_eq!(consume(&mut p.consumer), [4, 14]);
    Ok(())
}

#[test]
fn redriven_record_that_has_failed_is_listed_and_can_be_dead_lettered() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let config = GroupConfig::earliest().retry(RetryPolicy::fixed(5, secs(3600)));
        let group = f.group(&topic, "g", config)?;
        let is_first = Arc::new(AtomicBool::new(true));
        let member = f.join_with(&group, "m", move |record| match *record {
            1 if is_first.swap(false, SeqCst) => Err(Failure::reject("no")),
            1 => Err("still down".into()),
            _ => Ok(()),
        });
        f.publish(&topic, [1, 2, 3, 4]);
        f.run();
        _ = group.redrive(dead_letter_ids(&group))?;
        f.run();

        let retries = group.retries(0, 0, 9)?;
        assert_eq!(retries.len(), 1);
        assert_eq!(retries[0].error.as_deref(), Some("still down"));
        assert_eq!(group.retries(0, 1, 9)?, []);

        // In key order, this record waits for the redriven one.
        f.publish(&topic, [11]);
        f.run();
        if f.order == DeliveryOrder::Key {
            let diagnosis = group.diagnose(0)?;
            assert_eq!(diagnosis.status, PartitionStatus::RetryScheduled);
            assert_eq!(diagnosis.retry_at, retries[0].retry_at);
        }

        assert!(group.dead_letter_now(retries[0].position)?);
        f.run();

        let dead_letters = dead(&group);
        assert_eq!((dead_letters.len(), dead_letters[0].0), (1, 1));
        assert!(dead_letters[0].1.ends_with("still down"));
        assert_eq!(member.calls().last(), Some(&(11, 1)));
        assert_eq!(group.retries(0, 0, 9)?, []);

        let stats = group.stats();
        assert_eq!((stats.lag, stats.counters.dead_lettered), (0, 1));
        Ok(())
    });
}

#[test]
fn blocked_redriven_record_stays_settled_while_its_dead_letter_is_built() -> TestResult {
    let (group_sender, groups) = mpsc::channel::<Group<u64>>();
    let (unacked_sender, unacked) = mpsc::channel();
    let groups = Mutex::new(groups);
    let config = retrying()
        .order(DeliveryOrder::Key)
        .on_dead_letter(move |_| {
            if let Ok(group) = groups.lock().unwrap().try_recv() {
                unacked_sender.send(group.stats().unacked).unwrap();
            }
        });

    let mut p = Pull::new(config)?;
    p.reject(1);
    p.reject(11);
    p.redrive_all();

    group_sender.send(p.group.clone()).unwrap();
    assert!(p.group.dead_letter_now(at(0, 1))?);
    assert_eq!(unacked.try_recv(), Ok(0));
    Ok(())
}

#[test]
fn dead_letter_now_of_a_redriven_record_keeps_the_order_of_its_key() -> TestResult {
    let mut p = Pull::new(retrying().order(DeliveryOrder::Key))?;
    p.reject(1);
    p.reject(11);
    let in_flight = p.publish_and_receive(21);
    p.redrive_all();
    p.topic.publish(31)?;
    assert!(p.is_empty());

    // The first redriven record is all that keeps 31 from overtaking 21.
    let retries = p.group.retries(0, 0, 9)?;
    let positions = Vec::from_iter(retries.iter().map(|retry| retry.position));
    assert_eq!(positions, [at(0, 1), at(0, 3)]);
    assert!(p.group.dead_letter_now(at(0, 1))?);
    assert!(!p.group.dead_letter_now(at(0, 0))?);
    assert!(p.is_empty());

    in_flight.ack()?;
    assert_eq!(consume(&mut p.consumer), [1, 31]);
    assert_eq!(
        Vec::from_iter(dead(&p.group).iter().map(|dead| dead.0)),
        [11]
    );
    Ok(())
}

#[test]
fn record_with_several_dead_letters_is_redriven_once_and_its_ack_removes_all() {
    for backend in BACKENDS {
        each_order(|order| {
            let topic = backend.config().retention(RetentionPolicy::Recent);
            let mut p = Pull::in_simulator(backend.simulator(), topic, retrying().order(order))?;
            p.reject(1);
            p.reject(2);

            let replay = |p: &mut Pull| {
                p.group.seek(0, StartAt::Earliest)?;
                for value in [1, 2] {
                    p.receive(value).nack(Failure::reject("no"))?;
                }
                Ok::<_, Error>(dead_letter_ids(&p.group))
            };

            let ids = replay(&mut p)?;
            assert_eq!(p.group.redrive([ids[2]])?.accepted, 1);
            p.receive(1).ack()?;
            assert_eq!(dead_letter_ids(&p.group), [ids[1], ids[3]]);

            // These dead letters are newer than the first redrive.
            assert_eq!(replay(&mut p)?.len(), 4);
            p.redrive_all();
            p.receive(1).ack()?;
            p.receive(2).ack()?;
            assert!(p.is_empty());
            assert_eq!(dead(&p.group), []);
            Ok(())
        });
    }
}

#[test]
fn seek_cancels_a_redrive_and_leaves_the_dead_letter() {
    each_order(|order| {
        let mut p = Pull::new(retrying().order(order))?;
        p.reject(1);
        p.reject(2);
        let ids = dead_letter_ids(&p.group);
        p.redrive_all();
        let receipt = p.receive(1);

        p.group.seek(0, StartAt::Offset(1))?;
        assert!(receipt.ack().is_err());
        assert_eq!(p.group.redrive([ids[1]])?.refused, [(ids[1], NotSettled)]);

        p.receive(2).ack()?;
        assert!(p.is_empty());
        assert_eq!(dead_letter_ids(&p.group), ids);
        Ok(())
    });
}

#[test]
fn expired_leases_of_a_redriven_record_give_it_a_new_dead_letter() {
    each_order(|order| {
        let mut p = Pull::new(retrying().order(order).lease(secs(1)))?;
        p.reject(1);
        p.redrive_all();

        for _ in 0..2 {
            let _held = p.receive(1);
            p.simulator.advance(secs(2));
        }
        assert!(p.is_empty());

        let [new] = &p.group.dead_letters(None, usize::MAX)?[..] else {
            panic!("expected one dead letter");
        };
        assert_eq!(
            (new.kind(), new.attempts(), new.payload()),
            ("LeaseExpired", 2, Some(&1))
        );
        Ok(())
    });
}

#[test]
fn report_has_the_reason_for_each_refusal() -> TestResult {
    let is_broken = Arc::new(AtomicBool::new(true));
    let copy = |&value: &u64| (value > 0).then_some(value);
    let config = GroupConfig::with_payload_copy(StartAt::Earliest, copy);
    let mut p = Pull::new(config.retry(RetryPolicy::immediate(1)).filter({
        let is_broken = is_broken.clone();
        move |&value| match value {
            1 | 2 if is_broken.load(SeqCst) => std::panic::resume_unwind(Box::new("broken")),
            value => value != 2,
        }
    }))?;
    p.reject(0);
    p.topic.publish_batch(&mut vec![1, 2])?;
    assert!(p.is_empty());

    let ids = dead_letter_ids(&p.group);
    let refused = [(ids[0], NoPayload), (ids[1], Filtered), (ids[2], Filtered)];
    assert_eq!(p.group.redrive(ids.clone())?.refused, refused);

    is_broken.store(false, SeqCst);
    assert_eq!(
        p.group.redrive(ids.clone())?.refused,
        [refused[0], refused[2]]
    );
    p.receive(1).ack()?;
    assert_eq!(p.group.redrive([ids[1]])?.refused, [(ids[1], NotFound)]);

    p.group.delete()?;
    assert!(matches!(p.group.redrive(ids), Err(Error::Closed)));
    Ok(())
}

#[test]
fn redrive_after_a_close_fails_for_any_ids() -> TestResult {
    let mut p = Pull::new(retrying())?;
    p.reject(1);
    let ids = dead_letter_ids(&p.group);
    p.group.delete_dead_letters(ids.clone())?;

    p.simulator.broker().close()?;
    assert!(matches!(p.group.redrive(ids), Err(Error::Closed)));
    Ok(())
}

#[test]
fn redrive_accepts_a_record_that_the_log_has_lost_since_a_seek() -> TestResult {
    let mut p = Pull::with(
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(1)
            .overwrite_oldest(),
        retrying(),
    )?;
    p.reject(1);
    p.group.seek(0, StartAt::Earliest)?;
    p.topic.publish(2)?;

    p.redrive_all();
    p.receive(1).ack()?;
    assert_eq!(dead(&p.group), []);
    Ok(())
}

#[test]
fn redriven_record_goes_first_although_an_earlier_redrive_had_the_last_turn() -> TestResult {
    let mut p = Pull::new(retrying())?;
    p.reject(1);
    p.redrive_all();
    p.receive(1).nack(Failure::reject("no"))?;

    // This record takes the fast path.
    p.publish_and_receive(2).ack()?;
    p.topic.publish(3)?;

    p.redrive_all();
    p.receive(1).ack()?;
    Ok(())
}

#[test]
fn ack_of_a_replayed_batch_does_not_settle_its_redriven_record() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().retention(RetentionPolicy::Recent))?;
    let group = topic.group("g", retrying().order(DeliveryOrder::Shared))?;
    topic.publish_batch(&mut vec![0, 1])?;
    group
        .consumer("m")?
        .try_recv(1)?
        .nack(Failure::reject("no"))?;
    group.seek(0, StartAt::Earliest)?;

    let (sender, received) = mpsc::channel();
    let own_group = group.clone();
    group.subscribe(MemberConfig::new("n").prefetch(2), move |record| {
        if *record == 1 {
            _ = own_group.redrive(dead_letter_ids(&own_group))?;
        }
        Ok(sender.send(*record)?)
    })?;
    simulator.run_until_idle();

    assert!(received.try_iter().eq([0, 1, 0]));
    let stats = group.stats();
    assert_eq!((stats.counters.acked, stats.dead_letters), (2, 0));
    Ok(())
}

#[test]
fn drain_and_close_wait_for_a_redriven_record() -> TestResult {
    let mut p = Pull::new(retrying())?;
    p.reject(1);
    p.redrive_all();

    let broker = p.simulator.broker();
    assert!(matches!(broker.drain(secs(1)), Err(Error::TimedOut)));
    let start = p.simulator.now();
    assert!(broker.close().report().is_drained());
    assert_eq!(
        (p.simulator.now(), p.group.stats().dead_letters),
        (start.saturating_add(secs(2)), 1)
    );
    Ok(())
}

#[test]
fn redrive_whose_last_lease_has_expired_does_not_keep_a_collecting_consumer_open() -> TestResult {
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(RetryPolicy::immediate(1))
        .lease(secs(1));
    let mut p = Pull::with(TopicConfig::new().partitions(2), config)?;

    // The first partition has only a redriven record.
    p.topic.publish_to(0, 1)?;
    p.receive(1).nack(Failure::reject("invalid"))?;
    p.redrive_all();
    let _expired = p.receive(1);

    p.simulator.advance(millis(500));
    p.topic.publish_to(1, 2)?;
    let collected = p.receive(2);
    p.simulator.advance(millis(700));

    let _ = p.simulator.broker().close_timeout(secs(0));
    assert_eq!(p.consumer.try_recv(1).unwrap_err(), RecvError::Closed);
    collected.ack()?;
    Ok(())
}

#[test]
fn drain_on_another_thread_sees_the_result_of_each_redrive() -> TestResult {
    let broker: Broker = threaded_broker();
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", GroupConfig::<u64>::earliest())?;
    let mut calls = 0;
    group.subscribe("m", move |_| {
        calls += 1;
        if calls % 3 == 0 {
            Ok(())
        } else {
            Err(Failure::reject(calls.to_string()))
        }
    })?;

    for round in 0..100 {
        topic.publish(round)?;
        for failure in 1..3 {
            broker.drain(WATCHDOG)?;
            assert_eq!(dead(&group), [(round, (3 * round + failure).to_string())]);
            _ = group.redrive(dead_letter_ids(&group))?;
        }
        broker.drain(WATCHDOG)?;
        assert_eq!(dead(&group), []);
    }
    Ok(())
}

/// Applies random operations to a group, and follows what must become of each record. A value is
/// ten times its offset plus its key.
struct RandomRun {
    p: Pull,
    rng: fastrand::Rng,
    order: DeliveryOrder,
    values: Vec<u64>,
    /// The offsets that the group has yet to settle, apart from the redriven ones.
    unsettled: BTreeSet<u64>,
    redriven: BTreeMap<u64, DeadLetterId>,
    /// The offset of each dead letter.
    dead: BTreeMap<DeadLetterId, u64>,
    in_flight: BTreeMap<u64, Receipt>,
    /// The waker of a poll that has found no record, unless the consumer has received since.
    sleeper: Option<Arc<CountingWaker>>,
}

impl RandomRun {
    fn new(seed: u64) -> Result<Self, Error> {
        let mut rng = fastrand::Rng::with_seed(seed);
        let order = rng.choice(ORDERS).unwrap();
        let capacity = rng.choice(CAPACITIES).unwrap() as usize;

        let mut config = GroupConfig::earliest();
        if rng.bool() {
            config = GroupConfig::with_payload_copy(StartAt::Earliest, |&value| Some(value));
        }
        if rng.bool() {
            config = config.filter(|_| true);
        }
        let retry = RetryPolicy::fixed(1, millis(10)).unlimited_attempts();
        let config = config
            .order(order)
            .retry(retry)
            .max_in_flight(rng.usize(1..6));

        Ok(Self {
            p: Pull::with(
                TopicConfig::new()
                    .capacity(capacity)
                    .retention(RetentionPolicy::Recent),
                config,
            )?,
            rng,
            order,
            values: Vec::new(),
            unsettled: BTreeSet::new(),
            redriven: BTreeMap::new(),
            dead: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sleeper: None,
        })
    }

    fn step(&mut self) -> TestResult {
        match self.rng.u32(..100) {
            0..20 => {
                let value = 10 * self.values.len() as u64 + self.rng.u64(..3);
                if let Ok(position) = self.p.topic.try_publish(value) {
                    self.values.push(value);
                    self.unsettled.insert(position.offset);
                }
            }
            20..50 => self.receive(),
            50..80 => {
                let outcome = self.rng.u32(..6);
                self.settle(outcome)?;
            }
            80..92 => self.redrive()?,
            92..99 => self.p.simulator.advance(millis(6)),
            _ => {
                let target = StartAt::LastN(self.rng.u64(..4));
                self.p.group.seek(0, target)?;

                // The group can keep waiting records below the offset at which it continues.
                self.unsettled.clear();
                self.p
                    .group
                    .for_each_unacked(|record| _ = self.unsettled.insert(record.offset()))?;
                self.redriven.clear();
                self.in_flight.clear();
            }
        }

        self.check();
        Ok(())
    }

    fn receive(&mut self) {
        let was_asleep = self.sleeper.take().is_some_and(|waker| !waker.take());
        let waker = Arc::new(CountingWaker::default());
        if waker.poll(&mut self.p.consumer).is_pending() {
            self.sleeper = Some(waker);
            return;
        }
        assert!(!was_asleep, "a wake-up is lost");

        let batch = self.p.consumer.try_recv(1).unwrap();
        let offset = batch.offsets().start;
        assert!(
            batch
                .iter()
                .map(|record| *record)
                .eq([self.values[offset as usize]])
        );

        let key = |offset: u64| self.values[offset as usize] % 10;
        let has_key = |&other: &u64| self.order == DeliveryOrder::Key && key(other) == key(offset);
        assert!(
            !self.in_flight.keys().any(has_key),
            "a key is in flight twice"
        );

        if !self.redriven.contains_key(&offset) {
            assert!(self.unsettled.contains(&offset));
            assert!(
                !self.unsettled.range(..offset).any(has_key),
                "a key is out of order"
            );
        }
        assert!(self.in_flight.insert(offset, batch.detach()).is_none());
    }

    fn settle(&mut self, outcome: u32) -> TestResult {
        let Some(&offset) = self.rng.choice(self.in_flight.keys()) else {
            return Ok(());
        };
        let receipt = self.in_flight.remove(&offset).unwrap();

        match outcome {
            0 | 1 => receipt.ack()?,
            2 | 3 => receipt.nack(Failure::reject("no"))?,
            4 => receipt.nack("down")?,
            _ => receipt.release()?,
        }

        if outcome > 3 {
            if self.order == DeliveryOrder::Partition && !self.redriven.contains_key(&offset) {
                self.in_flight.retain(|&other, _| other < offset);
            }
            return Ok(());
        }

        self.unsettled.remove(&offset);
        if let Some(old) = self.redriven.remove(&offset) {
            self.dead.remove(&old);

            if outcome <= 1 {
                self.dead.retain(|_, &mut other| other != offset);
            }
        }
        if outcome > 1 {
            let new = dead_letter_ids(&self.p.group).pop().unwrap();
            assert!(self.dead.insert(new, offset).is_none());
        }
        Ok(())
    }

    fn redrive(&mut self) -> TestResult {
        let Some((&id, &offset)) = self.rng.choice(&self.dead) else {
            return Ok(());
        };
        let has_other = self.redriven.get(&offset).is_some_and(|&other| other != id);

        let refused = self.p.group.redrive([id])?.refused;
        if has_other || self.unsettled.contains(&offset) {
            assert_eq!(refused, [(id, NotSettled)]);
        } else {
            assert_eq!(refused, []);
            self.redriven.insert(offset, id);
        }
        Ok(())
    }

    fn check(&self) {
        let stats = self.p.group.stats();
        let committed = self.unsettled.first().copied();

        assert!(stats.is_consistent(), "{stats:?}");
        assert_eq!(stats.unacked, self.unsettled.len() as u64);
        assert_eq!(
            stats.partitions[0].committed,
            committed.unwrap_or(self.values.len() as u64)
        );
        assert!(self.dead.keys().eq(&dead_letter_ids(&self.p.group)));
    }

    /// Checks that a consumer which acknowledges everything receives every record that is left.
    fn finish(&mut self) -> TestResult {
        self.p.simulator.advance(secs(2));

        while !self.unsettled.is_empty() || !self.redriven.is_empty() {
            self.receive();
            assert!(!self.in_flight.is_empty(), "a record is never delivered");

            self.settle(0)?;
            self.check();
        }
        self.p.simulator.broker().drain(secs(0))
    }
}

#[test]
fn random_redrives_keep_the_order_the_offsets_and_the_dead_letters() -> TestResult {
    let seeds = std::env::var("RINGLOG_REDRIVES").map_or(100, |seeds| seeds.parse().unwrap());

    for seed in 0..seeds {
        println!("seed {seed}");

        let mut run = RandomRun::new(seed)?;
        for _ in 0..150 {
            run.step()?;
        }
        run.finish()?;
    }
    Ok(())
}

/// The second example of `Group::redrive`.
fn redrive_all(broker: &Broker, group: &Group<u64>) -> Result<(), Error> {
    let mut ids = Vec::new();
    loop {
        let page = group.dead_letters(ids.last().copied(), 100)?;
        ids.extend(page.iter().flat_map(DeadLetter::id));

        if page.len() < 100 {
            break;
        }
    }

    for chunk in ids.chunks(100) {
        let report = group.redrive(chunk.iter().copied())?;
        for (id, reason) in report.refused {
            eprintln!("dead letter {id} was not redriven: {reason}");
        }

        broker.drain(Duration::from_secs(3600))?;
    }
    Ok(())
}

/// The mistake that the example avoids. This gives up after ten pages.
fn redrive_page_by_page(broker: &Broker, group: &Group<u64>) -> Result<(), Error> {
    let mut after = None;

    for _ in 0..10 {
        let page = group.dead_letters(after, 100)?;
        let report = group.redrive(page.iter().flat_map(DeadLetter::id))?;
        assert_eq!(report.accepted, page.len());
        broker.drain(WATCHDOG)?;

        if page.len() < 100 {
            break;
        }
        after = page[99].id();
    }
    Ok(())
}

/// Redrives 300 dead letters, of which the first `still_bad` fail again. Returns the jobs that run.
fn jobs_run_by(
    redrive: fn(&Broker, &Group<u64>) -> Result<(), Error>,
    backend: Backend,
    still_bad: u64,
) -> Result<Vec<u64>, Error> {
    let simulator = backend.simulator();
    let topic = simulator.broker().create_topic("t", backend.config())?;
    let group = topic.group("g", GroupConfig::earliest())?;

    let broken = group.subscribe("broken", |_| Err(Failure::reject("a bug")))?;
    topic.publish_batch(&mut Vec::from_iter(0..300))?;
    broken.unsubscribe(WATCHDOG)?;

    let (sender, calls) = mpsc::channel();
    group.subscribe("repaired", move |job| {
        sender.send(*job)?;

        if *job < still_bad {
            return Err(Failure::reject("a bad job"));
        }
        Ok(())
    })?;

    redrive(simulator.broker(), &group)?;
    Ok(calls.try_iter().collect())
}

#[test]
fn redrive_of_ids_that_were_collected_first_runs_each_job_once() -> TestResult {
    for backend in BACKENDS {
        for still_bad in [0, 1, 100, 300] {
            let jobs = jobs_run_by(redrive_all, backend, still_bad)?;
            assert_eq!(jobs, Vec::from_iter(0..300));
        }

        // One bad job runs twice, and a whole page of them runs until the loop gives up.
        assert_eq!(jobs_run_by(redrive_page_by_page, backend, 1)?.len(), 301);
        assert_eq!(jobs_run_by(redrive_page_by_page, backend, 100)?.len(), 1000);
    }
    Ok(())
}
