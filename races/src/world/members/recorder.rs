//! Recording what one member receives, and what its handler returns.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use ringlog::time::Clock;
use ringlog::{Batch, Failure, Record};

use crate::history::{self, Delivery, END, Span, Tick};
use crate::payload::Payload;
use crate::scenario::{Behavior, Outcome};
use crate::world::settling::{InFlight, effect_on, record_unconfirmed, result_of};
use crate::world::{Environment, TOPIC};

pub(super) struct Recorder {
    environment: Arc<Environment>,
    group: usize,
    member: usize,
    is_partition_order: bool,
    /// The start of the call in which the member is receiving.
    receive_start: AtomicU32,
    /// When the handler has last returned.
    last_return: AtomicU32,
}

impl Recorder {
    pub(super) fn new(
        environment: Arc<Environment>,
        group: usize,
        member: usize,
        is_partition_order: bool,
    ) -> Self {
        Self {
            environment,
            group,
            member,
            is_partition_order,
            receive_start: AtomicU32::new(0),
            last_return: AtomicU32::new(0),
        }
    }

    pub(super) fn member(&self) -> usize {
        self.member
    }

    /// Notes the start of a call that can receive records.
    pub(super) fn begin_receive(&self) {
        self.receive_start.store(history::now(), Relaxed);
    }

    /// Makes a poll that calls a handler. Whatever the handler returns is settled within it.
    pub(super) fn poll_handler<R>(&self, poll: impl FnOnce() -> R) -> R {
        self.begin_receive();
        let result = poll();

        let end = history::now();
        history::write(|history| {
            let deliveries = history.deliveries.iter_mut();
            let own = deliveries.filter(|delivery| delivery.member == self.member);

            for settle in own.flat_map(|delivery| &mut delivery.settles) {
                if settle.span.end == END {
                    settle.span.end = end;
                }
            }

            let ticks = history.ticks.iter_mut();
            let own = ticks.filter(|tick| tick.member == self.member);
            for failure in own.filter_map(|tick| tick.failure.as_mut()) {
                failure.end = failure.end.min(end);
            }
        });
        result
    }

    /// Records that the member has received one record.
    pub(super) fn received(&self, record: Record<'_, Payload>) -> InFlight {
        self.received_all(vec![record])
    }

    pub(super) fn received_batch(&self, batch: &Batch<'_, Payload>) -> InFlight {
        InFlight {
            tick: batch
                .is_empty()
                .then(|| self.record_tick(batch.partition())),
            ..self.received_all(Vec::from_iter(batch))
        }
    }

    /// Adds a tick to the history, and returns its index.
    fn record_tick(&self, partition: u32) -> usize {
        let tick = Tick {
            span: history::since(self.receive_start.load(Relaxed)),
            group: self.group,
            member: self.member,
            partition,
            failure: None,
        };

        history::write(|history| {
            history.ticks.push(tick);
            history.ticks.len() - 1
        })
    }

    fn received_all(&self, records: Vec<Record<'_, Payload>>) -> InFlight {
        let span = history::since(self.receive_start.load(Relaxed));
        let deliveries = records.into_iter().map(|record| self.record(record, span));

        InFlight {
            deliveries: deliveries.collect(),
            tick: None,
            group: self.group,
            is_partition_order: self.is_partition_order,
        }
    }

    /// Adds a delivery to the history, and returns its index.
    fn record(&self, record: Record<'_, Payload>, span: Span) -> usize {
        let id = record.value().id();
        let position = record.position();
        history::locate(id, position);

        let delivery = Delivery {
            span,
            checked_after: span.start.max(self.last_return.load(Relaxed)),
            group: self.group,
            member: self.member,
            position,
            id,
            attempt: record.attempt(),
            gap: record.gap(),
            settles: Vec::new(),
        };
        let (index, due) = history::write(|history| {
            history.deliveries.push(delivery);
            (history.deliveries.len() - 1, history.publishes[id].due)
        });

        let Environment { clock, store, .. } = &*self.environment;
        let is_due = due.is_none_or(|due| due <= clock.now());
        require!(is_due, "a delayed record was delivered early", id);

        let is_stored = store.iter().all(|it| it.end(TOPIC) > position.offset);
        require!(is_stored, "a record was delivered before it was stored", id);
        index
    }

    /// Returns what the handler does with a record. Other actors can run while it is borrowed.
    pub(super) fn behavior(&self, record: Record<'_, Payload>) -> Behavior {
        let id = record.value().id_slowly();

        if record.attempt() > 1 || self.environment.is_ending.load(Relaxed) {
            return Behavior::Returns(Outcome::Ack);
        }
        self.environment.records.behavior(id, self.group)
    }

    /// Returns what the handler does with the tick that has this index.
    pub(super) fn outcome_of_tick(&self, tick: usize) -> Outcome {
        if self.environment.is_ending.load(Relaxed) {
            return Outcome::Ack;
        }
        self.environment.records.outcome_of_tick(tick)
    }

    /// Records that the handler returns now, and gives it the result to return.
    pub(super) fn returns(&self, in_flight: &InFlight, outcome: Outcome) -> Result<(), Failure> {
        let span = history::begin();
        self.last_return.store(span.start, Relaxed);

        let open = in_flight.open();
        record_unconfirmed(&open, effect_on(&open, outcome), span);
        in_flight.record_end_of_tick(outcome, span);
        result_of(outcome)
    }
}
