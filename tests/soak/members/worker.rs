//! Members that fail, hang past their leases and panic at random.

use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use ringlog::config::MemberConfig;
use ringlog::error::SettleError;
use ringlog::stats::DeliveryState;
use ringlog::{Batch, DeliveryOrder, Failure, Group, Position};
use ringlog::{Record, RecvError, Subscription};

use super::checker::{ACKED, Checker, DELIVERED, Event, HANDLED, Trace};

pub(super) const LEASE: Duration = Duration::from_millis(20);

/// What a member needs to process a record after it has detached the batch.
struct Delivery {
    trace: Arc<Trace>,
    position: Position,
    gap: u64,
}

/// The behavior that all members of a group share.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) group: Group<Event>,
    pub(super) checker: Arc<Checker>,
}

impl Worker {
    fn receive(&self, record: Record<'_, Event>) -> Delivery {
        self.checker.set_flag(&record.0, DELIVERED);
        Delivery {
            trace: record.0.clone(),
            position: record.position(),
            gap: record.gap(),
        }
    }

    /// Processes a record, with a random fault, and passes the result to `settle`. That returns the
    /// broker's response, or `None` if the member cannot know it.
    fn process(
        &self,
        Delivery {
            trace,
            position,
            gap,
        }: &Delivery,
        settle: impl FnOnce(Result<(), Failure>) -> Option<Result<(), SettleError>>,
    ) {
        let Checker {
            name, kind, totals, ..
        } = &*self.checker;

        let latest = &self.checker.latest[trace.key];
        let previous = match kind.order {
            DeliveryOrder::Key => latest.fetch_max(trace.sequence, Relaxed),
            _ => latest.load(Relaxed),
        };

        // A member that hangs continues only when the group has taken its record back.
        let hangs = kind.has_lease && fastrand::u32(..400) == 0;
        if hangs {
            totals.hangs.fetch_add(1, Relaxed);
            while self.group.delivery_state(*position).unwrap() == DeliveryState::InFlight {
                thread::sleep(LEASE);
            }
        }

        let result = match (trace.sequence % 100, fastrand::u32(..100)) {
            (1, _) => Err(Failure::reject("invalid record")),
            (2, _) => Err("permanent failure".into()),
            (_, 0..3) => Err("transient failure".into()),
            (_, 3) => {
                totals.panics.fetch_add(1, Relaxed);
                // Unlike `panic!`, this does not call the panic hook.
                panic::resume_unwind(Box::new("injected panic"));
            }
            _ => Ok(()),
        };

        let is_ack = result.is_ok();
        match settle(result) {
            None if is_ack && !hangs => self.checker.set_flag(trace, HANDLED),
            None | Some(Err(SettleError::Fenced)) => {}
            Some(Err(error)) => panic!("{name}: {position}: {error}"),
            // Order is promised only to a member that still held the record when it settled it.
            Some(Ok(())) => {
                assert!(
                    !hangs,
                    "{name}: {position} was settled after its lease had expired"
                );
                let is_in_order = kind.order == DeliveryOrder::Shared || previous <= trace.sequence;
                assert!(
                    is_in_order,
                    "{name}: a later record of its key overtook {position}"
                );
                if is_ack {
                    self.checker.set_flag(trace, ACKED);
                    totals.gaps.fetch_add(*gap, Relaxed);
                    latest.fetch_max(trace.sequence, Relaxed);
                }
            }
        }
    }

    fn handle_record(&self, record: Record<'_, Event>) -> Result<(), Failure> {
        let mut returned = Ok(());
        self.process(&self.receive(record), |result| {
            returned = result;
            (!self.checker.kind.has_lease).then_some(Ok(()))
        });
        returned
    }

    fn handle_batch(&self, batch: &Batch<'_, Event>) {
        for record in batch {
            self.process(&self.receive(record), |r| {
                Some(batch.settle(record.offset(), r))
            });
        }
    }

    fn handle_detached(&self, batch: Batch<'_, Event>) {
        let deliveries: Vec<_> = batch.iter().map(|record| self.receive(record)).collect();
        let receipt = batch.detach();

        for delivery in deliveries {
            self.process(&delivery, |r| {
                Some(receipt.settle(delivery.position.offset, r))
            });
        }
    }

    pub(super) fn subscribe(&self, member: MemberConfig) -> Subscription {
        self.checker.totals.joins.fetch_add(1, Relaxed);
        let worker = self.clone();

        // A drop-oldest group can drop a record after a fenced ack. The totals are exact only if
        // its members know which of their acks were fenced.
        let subscription = if self.checker.kind.drops_oldest() || fastrand::bool() {
            self.group
                .subscribe_batch(member.prefetch(fastrand::usize(1..6)), move |batch| {
                    worker.handle_batch(batch);
                    Ok(())
                })
        } else {
            self.group
                .subscribe(member, move |record| worker.handle_record(record))
        };
        subscription.unwrap()
    }

    /// Runs a pull member until the broker closes. The member leaves after a panic or after a
    /// random number of batches, and returns later.
    pub(super) fn pull(&self) {
        while let Ok(mut consumer) = self.group.consumer("pull") {
            self.checker.totals.joins.fetch_add(1, Relaxed);
            let _ = panic::catch_unwind(AssertUnwindSafe(move || {
                for _ in 0..fastrand::u32(1..100) {
                    match (consumer.recv(fastrand::usize(1..6)), fastrand::u32(..20)) {
                        (Ok(batch), 0) => _ = batch.release(),
                        (Ok(batch), 1..6) => self.handle_detached(batch),
                        (Ok(batch), _) => self.handle_batch(&batch),
                        (Err(error), _) => return assert_eq!(error, RecvError::Closed),
                    }
                }
            }));
            thread::sleep(LEASE.mul_f32(fastrand::f32()));
        }
    }
}
