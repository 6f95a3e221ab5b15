//! The events that end a consumer, and what each of them tells it.

use std::time::Duration;

use anyhow::{Result, ensure};
use ringlog::time::{Clock, Timestamp};
use ringlog::{CancellationToken, Consumer, Group, GroupConfig, Position, RetryPolicy};

use super::reader::{CAUSE, Ending, Plan, Reader, WATCHDOG, Way, wait_until};
use super::{Arrival, Backend, Case, Variant};

/// How long a consumer of a group that retries waits for its own last receipts.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Event {
    pub(super) name: &'static str,
    pub(super) applies: fn(&Backend<'_>, &Variant) -> bool,
    pub(super) partitions: u32,
    pub(super) run: fn(&Case) -> Result<()>,
}

impl Event {
    const fn anywhere(name: &'static str, run: fn(&Case) -> Result<()>) -> Self {
        Self {
            name,
            applies: |_, _| true,
            partitions: 1,
            run,
        }
    }

    /// A remote topic cannot end, and its groups can neither halt nor be deleted.
    const fn local(name: &'static str, run: fn(&Case) -> Result<()>) -> Self {
        Self {
            applies: |backend, _| !backend.is_remote,
            ..Self::anywhere(name, run)
        }
    }
}

// R13
pub(super) const EVENTS: &[Event] = &[
    Event::local("the topic ends", topic_ends),
    Event::local("its own group halts", own_group_halts),
    Event::local("the stage before it halts", stage_before_halts),
    Event::local("a stage two steps before it halts", earlier_stage_halts),
    Event::local("the topic ends after a halt", topic_ends_after_halt),
    Event::local("the broker closes after a halt", broker_closes_after_halt),
    Event {
        partitions: 2,
        ..Event::local("its partitions halt in turn", partitions_halt_in_turn)
    },
    Event::local("its own halt is repaired", own_halt_is_repaired),
    Event::local("an upstream halt is repaired", upstream_halt_is_repaired),
    Event::anywhere("a close leaves nothing", close_leaves_nothing),
    Event::anywhere("a close leaves a paused backlog", close_leaves_backlog),
    Event::anywhere("a close leaves a retry", close_leaves_retry),
    Event {
        applies: |backend, variant| backend.is_stored && variant.arrival == Arrival::Later,
        ..Event::anywhere("a close leaves unread records stored", close_leaves_unread)
    },
    Event {
        applies: |backend, variant| backend.is_stored && !variant.way.is_receive(),
        ..Event::anywhere("a close follows a cancellation", close_follows_cancellation)
    },
    Event::local("a deletion leaves nothing", deletion_leaves_nothing),
    Event::local("a deletion leaves records", deletion_leaves_records),
    Event::local("the stage before it is deleted", stage_before_is_deleted),
    Event::local("a stage has only its own receipts", stage_holds_last),
    Event::local("a group that retries has only those", retrying_holds_last),
];

fn topic_ends(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::stage())?;
    let mut reader = join(case, &group, Plan::AckAll)?;
    case.publish_all()?;

    reader.prepare_for_event(case.records)?;
    case.local_topic()?.finish();

    reader.expect(0..case.records, Ending::Clean)
}

fn own_group_halts(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::stage())?;

    run_to_own_halt(case, &group).map(drop)
}

fn stage_before_halts(case: &Case) -> Result<()> {
    let mut pipeline = Pipeline::before_halt(case, &["first"], GroupConfig::stage())?;
    pipeline.halt()?;

    pipeline.expect_halt()
}

/// The consumer's own group retries, and the stage in between has no failure.
fn earlier_stage_halts(case: &Case) -> Result<()> {
    let mut pipeline = Pipeline::before_halt(case, &["first", "second"], GroupConfig::earliest())?;
    pipeline.halt()?;

    pipeline.expect_halt()
}

fn topic_ends_after_halt(case: &Case) -> Result<()> {
    let mut pipeline = Pipeline::before_halt(case, &["first"], GroupConfig::stage())?;
    pipeline.halt()?;
    case.local_topic()?.finish();

    pipeline.expect_halt()
}

fn broker_closes_after_halt(case: &Case) -> Result<()> {
    let first = case.group("first", GroupConfig::stage())?;
    let group = case.group("g", after("first", GroupConfig::stage()))?;
    let mut upstream = first.consumer("m")?;
    let mut reader = join(case, &group, Plan::AckAll)?;
    case.publish_all()?;

    reader.prepare_for_event(0)?;
    upstream.recv_timeout(1, WATCHDOG)?.nack(CAUSE)?;
    case.close_now();

    reader.expect(0..0, halted("first", 0))
}

/// The consumer goes on for as long as one of its partitions can deliver a record.
fn partitions_halt_in_turn(case: &Case) -> Result<()> {
    let topic = case.local_topic()?;
    let first = case.group("first", GroupConfig::stage())?;
    let group = case.group("g", after("first", GroupConfig::stage()))?;
    let mut upstream = first.consumer("m")?;
    let mut reader = join(case, &group, Plan::AckAll)?;

    topic.publish_to(0, 100)?;
    upstream.recv_timeout(1, WATCHDOG)?.nack(CAUSE)?;
    reader.prepare_for_event(0)?;

    topic.publish_to(1, 0)?;
    ack(&mut upstream, 1)?;
    if case.variant.arrival == Arrival::Later {
        // The ring may have room for only one record.
        reader.receive_first(1)?;
    }
    reader.prepare_for_event(1)?;

    topic.publish_to(1, 101)?;
    upstream.recv_timeout(1, WATCHDOG)?.nack(CAUSE)?;

    reader.expect(0..1, halted("first", 0))
}

fn own_halt_is_repaired(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::stage())?;
    let reader = run_to_own_halt(case, &group)?;

    ensure!(group.retry_now(at(failing_record(case)))?);

    run_after_repair(case, &group, reader)
}

fn upstream_halt_is_repaired(case: &Case) -> Result<()> {
    let mut pipeline = Pipeline::before_halt(case, &["first"], GroupConfig::stage())?;
    pipeline.halt()?;
    pipeline.expect_halt()?;

    let failed = pipeline.failing_record;
    let first = case.local_topic()?.find_group("first")?;
    ensure!(first.retry_now(at(failed))?);
    ack(&mut pipeline.upstream[0], case.records - failed)?;

    run_after_repair(case, &pipeline.group, pipeline.reader)
}

fn close_leaves_nothing(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::earliest())?;
    let mut reader = join_and_catch_up(case, &group)?;

    case.broker.close()?;

    reader.expect(0..case.records, Ending::Clean)
}

fn close_leaves_backlog(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::earliest())?;
    let mut reader = join_with_paused_backlog(case, &group, group.consumer("m")?)?;

    case.close_now();

    reader.expect(0..0, incomplete(case.records))
}

fn close_leaves_retry(case: &Case) -> Result<()> {
    let last = case.records - 1;
    let retry = RetryPolicy::fixed(2, Duration::from_hours(1));
    let group = case.group("g", GroupConfig::earliest().retry(retry))?;
    let mut reader = join(case, &group, Plan::Fail(last))?;
    case.publish_all()?;

    reader.receive_first(case.records)?;
    reader.prepare_for_event(last)?;
    case.close_now();

    reader.expect(0..last, incomplete(1))
}

/// The records are safe for the next run, but a clean end would say that this one has seen them.
fn close_leaves_unread(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::earliest())?;
    let mut reader = join(case, &group, Plan::AckAll)?;
    case.publish_all()?;

    reader.receive_first(1)?;
    case.close_now();

    reader.expect(0..1, incomplete(case.records - 1))
}

/// This is how a service leaves its backlog to the next run on purpose.
fn close_follows_cancellation(case: &Case) -> Result<()> {
    let token = CancellationToken::new();
    let group = case.group("g", GroupConfig::earliest())?;
    let consumer = group.consumer("m")?.with_cancellation(token.clone());
    let mut reader = join_with_paused_backlog(case, &group, consumer)?;

    token.cancel();
    case.close_now();

    reader.expect(0..0, Ending::Clean)
}

fn deletion_leaves_nothing(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::earliest())?;
    let mut reader = join_and_catch_up(case, &group)?;

    group.delete()?;

    reader.expect(0..case.records, Ending::Clean)
}

fn deletion_leaves_records(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::earliest())?;
    let mut reader = join_with_paused_backlog(case, &group, group.consumer("m")?)?;

    group.delete()?;

    reader.expect(0..0, incomplete(case.records))
}

fn stage_before_is_deleted(case: &Case) -> Result<()> {
    let first = case.group("first", GroupConfig::stage())?;
    let group = case.group("g", after("first", GroupConfig::stage()))?;
    let mut reader = join(case, &group, Plan::AckAll)?;
    case.publish_all()?;

    reader.prepare_for_event(0)?;
    first.delete()?;

    reader.expect(0..0, incomplete(case.records))
}

/// A stage makes no retry, so nothing more can reach it. The clock does not move.
fn stage_holds_last(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::stage())?;
    let mut reader = join_and_hold_last(case, &group)?;
    if case.variant.way == Way::Run {
        return run_waits_for_its_call(case, &group, reader);
    }

    case.local_topic()?.finish();
    reader.expect(0..case.records, Ending::Clean)?;

    settle_after_end(&group, reader)
}

/// The held record could fail and need the consumer again, so that waits for a while.
fn retrying_holds_last(case: &Case) -> Result<()> {
    let group = case.group("g", GroupConfig::earliest())?;
    let mut reader = join_and_hold_last(case, &group)?;
    if case.variant.way == Way::Run {
        return run_waits_for_its_call(case, &group, reader);
    }

    let topic = case.local_topic()?;
    reader.expect_to_wait_after(|| topic.finish())?;

    wait_until("gives up on its receipt", || {
        let has_ended = reader.has_ended();
        if !has_ended {
            case.clock.advance(RECEIPT_TIMEOUT / 3);
        }
        has_ended
    })?;
    ensure!(case.clock.now() >= Timestamp::ZERO.saturating_add(RECEIPT_TIMEOUT));
    reader.expect(0..case.records, Ending::Clean)?;

    settle_after_end(&group, reader)
}

/// Stages in a row, of which the first is about to halt and the last has the reader.
struct Pipeline {
    upstream: Vec<Consumer<u64>>,
    group: Group<u64>,
    reader: Reader,
    failing_record: u64,
}

impl Pipeline {
    /// Creates the `stages` and a group after them, and passes on the records before the failing one.
    fn before_halt(case: &Case, stages: &[&str], config: GroupConfig<u64>) -> Result<Self> {
        let mut groups = vec![case.group(stages[0], GroupConfig::stage())?];
        for &[previous, name] in stages.array_windows() {
            groups.push(case.group(name, after(previous, GroupConfig::stage()))?);
        }
        let group = case.group("g", after(stages[stages.len() - 1], config))?;

        let failing_record = failing_record(case);
        let mut reader = join(case, &group, Plan::AckAll)?;
        case.publish_all()?;

        let mut upstream = Vec::new();
        for stage in groups {
            let mut consumer = stage.consumer("m")?;
            ack(&mut consumer, failing_record)?;
            upstream.push(consumer);
        }
        reader.prepare_for_event(failing_record)?;

        Ok(Self {
            upstream,
            group,
            reader,
            failing_record,
        })
    }

    fn halt(&mut self) -> Result<()> {
        Ok(self.upstream[0].recv_timeout(1, WATCHDOG)?.nack(CAUSE)?)
    }

    fn expect_halt(&mut self) -> Result<()> {
        let failed = self.failing_record;

        self.reader.expect(0..failed, halted("first", failed))
    }
}

fn join(case: &Case, group: &Group<u64>, plan: Plan) -> Result<Reader> {
    Ok(Reader::new(case.variant, group.consumer("m")?, plan))
}

/// Returns a reader that has received all records.
fn join_and_catch_up(case: &Case, group: &Group<u64>) -> Result<Reader> {
    let mut reader = join(case, group, Plan::AckAll)?;
    case.publish_all()?;

    match case.variant.arrival {
        Arrival::Waiting => reader.prepare_for_event(case.records)?,
        Arrival::Later => reader.receive_first(case.records)?,
    }
    Ok(reader)
}

/// Returns a reader that can receive none of the records.
fn join_with_paused_backlog(
    case: &Case,
    group: &Group<u64>,
    consumer: Consumer<u64>,
) -> Result<Reader> {
    let mut reader = Reader::new(case.variant, consumer, Plan::AckAll);
    group.pause();
    case.publish_all()?;

    reader.prepare_for_event(0)?;
    Ok(reader)
}

/// Returns a reader that leaves the last record unsettled.
fn join_and_hold_last(case: &Case, group: &Group<u64>) -> Result<Reader> {
    let mut reader = join(case, group, Plan::Hold(case.records - 1))?;
    case.publish_all()?;

    // A blocking handler cannot keep a record, so it can only have a receipt of an earlier receive.
    if matches!(case.variant.way, Way::ForEach | Way::ForEachBatch) {
        reader.receive_first(case.records)?;
    }

    reader.prepare_for_event(case.records)?;
    Ok(reader)
}

fn run_to_own_halt(case: &Case, group: &Group<u64>) -> Result<Reader> {
    let failing = failing_record(case);
    let mut reader = join(case, group, Plan::Fail(failing))?;

    reader.prepare_for_event(0)?;
    case.publish_all()?;

    reader.expect(0..failing, halted("g", failing))?;
    Ok(reader)
}

/// Checks that the records from the halt on arrive. A receive goes on with the same consumer.
fn run_after_repair(case: &Case, group: &Group<u64>, mut ended: Reader) -> Result<()> {
    let remaining = failing_record(case)..case.records;
    let consumer = match ended.take_consumer() {
        Some(same) => same,
        None => group.consumer("m")?,
    };

    let mut reader = Reader::new(case.variant, consumer, Plan::AckAll);
    reader.prepare_for_event(remaining.end - remaining.start)?;
    case.local_topic()?.finish();

    reader.expect(remaining, Ending::Clean)
}

fn run_waits_for_its_call(case: &Case, group: &Group<u64>, mut reader: Reader) -> Result<()> {
    case.local_topic()?.finish();
    reader.run_until_asleep(case.records)?;

    case.clock.advance(2 * RECEIPT_TIMEOUT);
    reader.ack_held()?;

    reader.expect(0..case.records, Ending::Clean)?;
    ensure!(group.stats().unacked == 0, "the call has not settled");
    Ok(())
}

/// Checks that a receipt outlives the consumer that has been told its end.
fn settle_after_end(group: &Group<u64>, mut reader: Reader) -> Result<()> {
    drop(reader.take_consumer());
    ensure!(group.stats().unacked == 1, "the record is not held");

    reader.ack_held()?;
    ensure!(group.stats().unacked == 0, "the receipt has not settled");
    Ok(())
}

fn ack(consumer: &mut Consumer<u64>, count: u64) -> Result<()> {
    for _ in 0..count {
        consumer.recv_timeout(1, WATCHDOG)?.ack()?;
    }
    Ok(())
}

fn after(upstream: &str, config: GroupConfig<u64>) -> GroupConfig<u64> {
    config.after([upstream]).order_only()
}

fn failing_record(case: &Case) -> u64 {
    case.records / 2
}

fn at(offset: u64) -> Position {
    Position {
        partition: 0,
        offset,
    }
}

fn halted(group: &str, offset: u64) -> Ending {
    Ending::Halted {
        group: group.into(),
        position: at(offset),
        cause: CAUSE.into(),
    }
}

fn incomplete(unacked: u64) -> Ending {
    Ending::Incomplete { unacked }
}
