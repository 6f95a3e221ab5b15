//! Groups in shared order that halt, whose other members have records in flight at a failure.

use std::assert_matches;
use std::cell::RefCell;
use std::sync::mpsc;

use ringlog::admin::{Admin, Health, StallCause};
use ringlog::config::MemberConfig;
use ringlog::stats::{PartitionStatus, RetryBlocking};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, PublishErrorKind, Receipt,
    RecvError, StartAt, Topic, TopicConfig,
};

use super::{damaged, fail_at, halt_of, halts, simulator_on, summary};
use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{
    CloseResultExt, TestResult, at, consume, dead_letter_ids, invalid_field, secs,
};

fn halting_pool() -> GroupConfig<u64> {
    GroupConfig::stage().order(DeliveryOrder::Shared)
}

/// A topic with the values 0 to 7, a pool that halts, and a stage that runs after it.
struct Pipeline {
    simulator: Simulator,
    topic: Topic<u64>,
    pool: Group<u64>,
    members: [Consumer<u64>; 3],
    engine: Consumer<u64>,
}

impl Pipeline {
    fn new(backend: Backend, config: GroupConfig<u64>) -> Result<Self, Error> {
        let pipeline = Self::open(backend.simulator(), backend, config)?;

        pipeline.topic.publish_batch(&mut (0..8).collect())?;
        pipeline.simulator.run_until_idle();
        Ok(pipeline)
    }

    /// Declares the topic and its groups, and publishes nothing.
    fn open(
        simulator: Simulator,
        backend: Backend,
        config: GroupConfig<u64>,
    ) -> Result<Self, Error> {
        let topic_config = backend.config().capacity(8);
        let topic = simulator.broker().create_topic("t", topic_config)?;
        let pool = topic.group("pool", config)?;
        let engine = topic.group("engine", GroupConfig::stage().after(["pool"]).order_only())?;

        Ok(Self {
            members: ["a", "b", "c"].map(|name| pool.consumer(name).unwrap()),
            engine: engine.consumer("m")?,
            simulator,
            topic,
            pool,
        })
    }

    /// Gives each member one record, and returns the receipts in the order of their offsets.
    fn take_one_each(&mut self) -> [Receipt; 3] {
        let members = self.members.each_mut();

        members.map(|member| member.try_recv(1).unwrap().detach())
    }

    #[track_caller]
    fn assert_hands_out_nothing(&mut self) {
        for member in &mut self.members {
            assert_eq!(member.try_recv(1).unwrap_err(), RecvError::Empty);
        }
    }

    #[track_caller]
    fn assert_members_are_told_halt(&mut self, offset: u64) {
        for member in &mut self.members {
            assert_matches!(
                member.try_recv(1),
                Err(RecvError::Halted(halt)) if summary(&halt) == damaged(offset)
            );
        }
    }
}

/// Returns the error with which each of a group's failed records is listed.
fn listed_errors(group: &Group<u64>) -> Result<Vec<Option<String>>, Error> {
    let retries = group.retries(0, 0, 10)?;

    Ok(retries.into_iter().map(|retry| retry.error).collect())
}

#[test]
fn calls_in_flight_finish_and_no_later_record_is_handed_out() -> TestResult {
    for backend in BACKENDS {
        let mut pipeline = Pipeline::new(backend, halting_pool())?;
        let [earlier, failed, later] = pipeline.take_one_each();

        failed.nack("damaged")?;
        assert_eq!(halts(&pipeline.pool), [damaged(1)]);
        pipeline.assert_hands_out_nothing();

        later.ack()?;
        earlier.ack()?;
        pipeline.simulator.advance(secs(3600));
        pipeline.assert_members_are_told_halt(1);
        assert_eq!(consume(&mut pipeline.engine), [0]);

        // The repair does not repeat the later record that has succeeded.
        assert!(pipeline.pool.retry_now(at(0, 1))?);
        assert_eq!(consume(&mut pipeline.members[0]), [1, 3, 4, 5, 6, 7]);
        assert_eq!(consume(&mut pipeline.engine), Vec::from_iter(1..8));
    }
    Ok(())
}

#[test]
fn lowest_of_two_failures_halts_and_the_other_is_repeated_after_the_repair() -> TestResult {
    for backend in BACKENDS {
        for lowest_fails_first in [true, false] {
            let mut pipeline = Pipeline::new(backend, halting_pool())?;
            let [lowest, between, higher] = pipeline.take_one_each();

            if lowest_fails_first {
                lowest.nack("damaged")?;
                higher.nack("another error")?;
            } else {
                higher.nack("another error")?;
                lowest.nack("damaged")?;
            }
            between.ack()?;

            assert_eq!(halts(&pipeline.pool), [damaged(0)]);
            pipeline.assert_members_are_told_halt(0);

            // The higher record is not listed with an error that is not its own.
            assert_eq!(
                listed_errors(&pipeline.pool)?,
                [Some("damaged".into()), None]
            );

            assert!(pipeline.pool.dead_letter_now(at(0, 0))?);
            let batch = pipeline.members[0].try_recv(10)?;
            let attempts = batch.iter().map(|record| (*record, record.attempt()));
            assert_eq!(Vec::from_iter(attempts), [(2, 2)]);
        }
    }
    Ok(())
}

#[test]
fn earlier_record_is_still_delivered_during_a_halt() -> TestResult {
    for backend in BACKENDS {
        let mut pipeline = Pipeline::new(backend, halting_pool())?;
        let [earlier, failed, later] = pipeline.take_one_each();

        failed.nack("damaged")?;
        earlier.release()?;
        later.release()?;

        assert_eq!(consume(&mut pipeline.members[1]), [0]);
        assert_eq!(pipeline.pool.diagnose(0)?.status, PartitionStatus::Halted);
    }
    Ok(())
}

#[test]
fn seek_past_the_halt_repeats_the_later_records_that_have_succeeded() -> TestResult {
    for backend in BACKENDS {
        let mut pipeline = Pipeline::new(backend, halting_pool())?;
        let [failed, second, third] = pipeline.take_one_each();
        second.ack()?;
        third.ack()?;
        failed.nack("damaged")?;

        pipeline.pool.seek(0, StartAt::Offset(1))?;
        assert_eq!(consume(&mut pipeline.members[0]), Vec::from_iter(1..8));
    }
    Ok(())
}

#[test]
fn seek_to_the_halt_is_refused_while_an_earlier_record_is_unsettled() -> TestResult {
    for backend in BACKENDS {
        let mut pipeline = Pipeline::new(backend, halting_pool())?;
        let [earlier, failed, _later] = pipeline.take_one_each();
        failed.nack("the disk is full")?;

        for target in [StartAt::Offset(1), StartAt::Offset(2), StartAt::Latest] {
            assert_eq!(invalid_field(pipeline.pool.seek(0, target)), "seek");
        }

        // The earlier record has not been fenced, so its failure is noticed.
        earlier.nack("damaged")?;
        assert_eq!(halts(&pipeline.pool), [damaged(0)]);
        assert_eq!(pipeline.pool.seek(0, StartAt::Offset(1))?, 1);
    }
    Ok(())
}

#[test]
fn seek_past_a_halt_that_has_moved_down_skips_both_failures() -> TestResult {
    for backend in BACKENDS {
        let mut pipeline = Pipeline::new(backend, halting_pool())?;
        let [earlier, failed, later] = pipeline.take_one_each();
        failed.nack("damaged")?;
        later.release()?;
        assert_eq!(halts(&pipeline.pool), [damaged(1)]);

        earlier.nack("another error")?;
        assert_eq!(pipeline.pool.seek(0, StartAt::Offset(2))?, 2);

        assert_eq!(halts(&pipeline.pool), []);
        assert_eq!(pipeline.pool.stats().counters.skipped, 2);
    }
    Ok(())
}

#[test]
fn redriven_record_waits_for_the_repair_only_if_it_is_above_the_halt() -> TestResult {
    for backend in BACKENDS {
        // A redrive needs the payload, which the dead letter of a `stage()` does not keep.
        let config = GroupConfig::earliest().halt_on_failure();
        let mut pipeline = Pipeline::new(backend, config.order(DeliveryOrder::Shared))?;

        // Only a group that no other runs after can redrive.
        pipeline.topic.find_group("engine")?.delete()?;

        let [below, failed, above] = pipeline.take_one_each();
        below.nack(Failure::reject("rejected"))?;
        above.nack(Failure::reject("rejected"))?;
        failed.nack("damaged")?;
        pipeline.simulator.run_until_idle();

        let redrive = pipeline.pool.redrive(dead_letter_ids(&pipeline.pool))?;
        assert_eq!(redrive.accepted, 2);
        assert_eq!(consume(&mut pipeline.members[0]), [0]);

        assert!(pipeline.pool.retry_now(at(0, 1))?);
        assert!(consume(&mut pipeline.members[0]).contains(&2));
    }
    Ok(())
}

#[test]
fn handler_with_a_prefetch_makes_no_call_after_its_own_failure() -> TestResult {
    for backend in BACKENDS {
        let pipeline = Pipeline::new(backend, halting_pool())?;
        let (sender, calls) = mpsc::channel();

        let member = MemberConfig::new("m").prefetch(8);
        pipeline.pool.subscribe(member, move |record| {
            sender.send(*record)?;
            fail_at(2)(record)
        })?;
        pipeline.simulator.run_until_idle();

        assert_eq!(Vec::from_iter(calls.try_iter()), [0, 1, 2]);
    }
    Ok(())
}

#[test]
fn handler_makes_no_call_after_another_member_has_failed() -> TestResult {
    for backend in BACKENDS {
        // Without a prefetch, the handler reads ahead instead, if the topic is in memory.
        for member in [MemberConfig::new("m"), MemberConfig::new("m").prefetch(8)] {
            let mut pipeline = Pipeline::new(backend, halting_pool())?;
            let first = pipeline.members[0].try_recv(1)?.detach();
            let first = RefCell::new(Some(first));
            let (sender, calls) = mpsc::channel();

            pipeline.pool.subscribe(member, move |record| {
                sender.send(*record)?;
                if *record == 3 {
                    first.take().unwrap().nack("damaged")?;
                }
                Ok(())
            })?;
            pipeline.simulator.run_until_idle();

            assert_eq!(Vec::from_iter(calls.try_iter()), [1, 2, 3]);
            assert_eq!(halts(&pipeline.pool), [damaged(0)]);
        }
    }
    Ok(())
}

#[test]
fn expired_lease_halts_the_pool_and_ends_the_wait_of_its_stage() -> TestResult {
    for backend in BACKENDS {
        let mut pipeline = Pipeline::new(backend, halting_pool().lease(secs(5)))?;
        let [first, _hung, third] = pipeline.take_one_each();
        first.ack()?;
        third.ack()?;

        let halt = halt_of(pipeline.engine.for_each(|_| Ok(())));
        assert_eq!(halt, (at(0, 1), "the lease expired".into()));

        // No member has a partition of its own to lose.
        let members = pipeline.pool.stats().members;
        assert!(members.iter().all(|member| !member.stalled));
    }
    Ok(())
}

#[test]
fn postponed_record_stops_the_pool_until_it_is_due() -> TestResult {
    for backend in BACKENDS {
        let mut pipeline = Pipeline::new(backend, halting_pool())?;
        let batch = pipeline.members[0].try_recv(1)?;
        batch.nack(Failure::postpone(secs(5)))?;

        pipeline.assert_hands_out_nothing();
        let blocking = pipeline.pool.diagnose(0)?.retry_blocking;
        assert_eq!(blocking, Some(RetryBlocking::PartitionOrder));

        pipeline.simulator.advance(secs(5));
        assert_eq!(consume(&mut pipeline.members[1]), Vec::from_iter(0..8));
    }
    Ok(())
}

#[test]
fn publisher_gets_the_halt_once_the_earlier_records_are_settled() -> TestResult {
    let mut pipeline = Pipeline::new(Backend::Memory, halting_pool())?;
    let [earlier, failed, _later] = pipeline.take_one_each();
    failed.nack("damaged")?;
    earlier.ack()?;
    consume(&mut pipeline.engine);

    pipeline.topic.publish(8)?;
    let error = pipeline.topic.publish(9).unwrap_err();

    assert!(matches!(error.kind, PublishErrorKind::Full { .. }));
    assert!(error.to_string().contains("damaged"), "{error}");
    assert_eq!(pipeline.simulator.now().as_nanos(), 0, "it has not waited");
    Ok(())
}

#[test]
fn admin_and_close_report_the_halt_of_a_pool() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;
        let pool = topic.group("pool", halting_pool())?;
        for name in ["a", "b", "c"] {
            pool.subscribe(name, fail_at(2))?;
        }
        topic.publish_batch(&mut (0..8).collect())?;
        simulator.run_until_idle();

        let summary = Admin::new(simulator.broker()).group("t", "pool")?.summary;
        assert_eq!(summary.health, Health::Stalled);
        assert_eq!(summary.stall_cause, Some(StallCause::Halted(at(0, 2))));

        let report = simulator.broker().close().into_report();
        assert_eq!(report.halts().next().unwrap().position, at(0, 2));
        assert!(report.running_members.is_empty());
        assert!(simulator.now().as_nanos() < secs(1).as_nanos() as u64);
    }
    Ok(())
}

#[test]
fn only_the_partition_with_the_failure_halts() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new().partitions(2);
    let topic = simulator.broker().create_topic("t", config)?;
    let pool = topic.group("pool", halting_pool())?;
    pool.subscribe("m", fail_at(3))?;

    for value in 0..8 {
        topic.publish_to((value % 2) as u32, value)?;
    }
    simulator.run_until_idle();

    let committed = pool.stats().partitions.into_iter().map(|p| p.committed);
    assert_eq!(Vec::from_iter(committed), [4, 1]);
    Ok(())
}

#[test]
fn restart_delivers_both_failed_records_and_not_the_one_that_succeeded() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let mut pipeline = Pipeline::open(simulator_on(&disk), Backend::Disk, halting_pool())?;
    pipeline.topic.publish_batch(&mut (0..5).collect())?;
    pipeline.simulator.run_until_idle();

    let [lowest, between, higher] = pipeline.take_one_each();
    lowest.nack("damaged")?;
    between.ack()?;
    higher.nack("another error")?;
    assert!(pipeline.simulator.broker().close().is_err());

    let simulator = simulator_on(&disk.restart());
    let mut pipeline = Pipeline::open(simulator, Backend::Disk, halting_pool())?;

    assert_eq!(halts(&pipeline.pool), []);

    // The restart has not kept the higher record's error, and must not give it another one.
    pipeline.members[0].try_recv(1)?.nack("damaged")?;
    assert_eq!(
        listed_errors(&pipeline.pool)?,
        [Some("damaged".into()), None]
    );

    assert!(pipeline.pool.retry_now(at(0, 0))?);
    assert_eq!(consume(&mut pipeline.members[0]), [0, 2, 3, 4]);
    assert_eq!(consume(&mut pipeline.engine), [0, 1, 2, 3, 4]);
    Ok(())
}
