//! Every kind of member, around one handler that writes to the ledger.

use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use futures::executor::{block_on, block_on_stream};
use ringlog::config::MemberConfig;
use ringlog::error::SettleError;
use ringlog::executor::Pool;
use ringlog::{Batch, CancellationToken, Consumer, Error, Failure, Group};
use ringlog::{Record, RecvError, Subscription};

use super::ledger::{Ledger, Outcome};
use super::plan::{Fault, GroupPlan, Id, MemberKind};

/// The most records that a consumer receives or handles at once.
const MAX_RECORDS: usize = 4;

/// Sometimes lets other threads run, to vary the schedule.
pub(super) fn maybe_yield() {
    if fastrand::u32(..4) == 0 {
        thread::yield_now();
    }
}

/// A handler asserts nothing, because the library would catch its panic.
#[derive(Clone)]
pub(super) struct Handler {
    pub(super) group: usize,
    pub(super) plan: GroupPlan,
    pub(super) ledger: Arc<Mutex<Ledger>>,
}

impl Handler {
    pub(super) fn handle(&self, record: Record<'_, Id>) -> Result<(), Failure> {
        maybe_yield();

        let id = *record;
        let groups = &mut self.ledger.lock().unwrap().groups;
        let is_due = self
            .plan
            .upstream
            .iter()
            .all(|&up| groups[up].has_handled(id));

        let group = &mut groups[self.group];
        if !is_due {
            group.premature.push(id);
        }

        match self.plan.fault {
            Some(Fault::Transient) if id % 3 == 1 && record.attempt() == 1 => {
                Err("planned retry".into())
            }
            Some(Fault::Reject(rejected)) if id == rejected => {
                group.rejected = Some(id);
                Err(Failure::reject("planned rejection"))
            }
            Some(Fault::HaltFrom(first)) if id >= first && !group.is_repaired => {
                group.has_halted = true;
                Err("planned halt".into())
            }
            _ => {
                group.handled.push((id, record.position()));
                Ok(())
            }
        }
    }

    fn handle_batch(&self, batch: &Batch<'_, Id>) -> Result<(), SettleError> {
        for record in batch.iter() {
            batch.settle(record.offset(), self.handle(record))?;
        }
        Ok(())
    }

    fn record_outcome(&self, result: Result<(), Error>) {
        let ledger = &mut *self.ledger.lock().unwrap();
        let group = &mut ledger.groups[self.group];

        group.outcomes.push(Outcome {
            result,
            handled: group.handled.len(),
            was_only_member: group.joins == 1,
            was_closing: ledger.is_closing,
        });
    }
}

pub(super) enum Member {
    /// The channel disconnects when the member has dropped its handlers.
    Push(Subscription, Receiver<()>),
    Pull(CancellationToken, JoinHandle<()>),
}

impl Member {
    pub(super) fn start(
        group: &Group<Id>,
        name: &str,
        kind: MemberKind,
        handler: Handler,
    ) -> Result<Self, Error> {
        let (alive, dropped) = mpsc::channel();
        let per_record = || push_handler(handler.clone(), alive.clone());

        let subscription = match kind {
            MemberKind::Push => group.subscribe(name, per_record())?,
            MemberKind::PushOnPool => {
                let config = MemberConfig::new(name).executor(Pool::new(1)?);
                group.subscribe(config, per_record())?
            }
            MemberKind::PushPerPartition => {
                group.subscribe_per_partition(name, |_| per_record())?
            }
            MemberKind::PushBatch => group.subscribe_batch(name, move |batch| {
                let _alive = &alive;
                Ok(handler.handle_batch(batch)?)
            })?,
            _ => return Ok(Self::spawn(group.consumer(name)?, kind, handler)),
        };

        Ok(Self::Push(subscription, dropped))
    }

    fn spawn(consumer: Consumer<Id>, kind: MemberKind, handler: Handler) -> Self {
        let token = CancellationToken::new();
        let consumer = consumer.with_cancellation(token.clone());

        let thread = thread::spawn({
            let token = token.clone();
            move || consume(consumer, kind, &handler, &token)
        });

        Self::Pull(token, thread)
    }

    /// Makes the member leave, and waits until it has.
    pub(super) fn stop(self) {
        match &self {
            Self::Push(subscription, _) => subscription.stop(),
            Self::Pull(token, _) => token.cancel(),
        }
        self.wait();
    }

    /// Waits until the member has ended.
    pub(super) fn wait(self) {
        match self {
            Self::Push(_, dropped) => _ = dropped.recv(),
            Self::Pull(_, thread) => thread.join().unwrap(),
        }
    }
}

fn push_handler(
    handler: Handler,
    alive: Sender<()>,
) -> impl FnMut(Record<'_, Id>) -> Result<(), Failure> {
    move |record| {
        let _alive = &alive;
        handler.handle(record)
    }
}

fn consume(consumer: Consumer<Id>, kind: MemberKind, handler: &Handler, token: &CancellationToken) {
    let result = match kind {
        MemberKind::ForEach => consumer.for_each(|record| handler.handle(record)),
        MemberKind::Run => block_on(consumer.run(MAX_RECORDS, |record| async move {
            // A call that is pending lets others overlap with it.
            if fastrand::bool() {
                tokio::task::yield_now().await;
            }
            handler.handle(record.as_record())
        })),
        MemberKind::Stream => read_stream(consumer, handler),
        _ => receive(consumer, kind, handler, token),
    };

    if !token.is_cancelled() {
        handler.record_outcome(result);
    }
}

fn read_stream(consumer: Consumer<Id>, handler: &Handler) -> Result<(), Error> {
    for delivery in block_on_stream(consumer.into_stream()) {
        let delivery = delivery?;
        let result = handler.handle(delivery.as_record());
        assert_settled_or_fenced(delivery.settle(result));
    }

    Ok(())
}

fn receive(
    mut consumer: Consumer<Id>,
    kind: MemberKind,
    handler: &Handler,
    token: &CancellationToken,
) -> Result<(), Error> {
    while !token.is_cancelled() {
        let received = match kind {
            MemberKind::RecvAsync => block_on(consumer.recv_async(MAX_RECORDS)),
            MemberKind::Receipts => consumer.recv(1),
            _ => consumer.recv(MAX_RECORDS),
        };
        let batch = match received {
            Ok(batch) => batch,
            Err(RecvError::Closed | RecvError::Cancelled) => break,
            Err(error) => return Err(error.into()),
        };

        if let MemberKind::Receipts = kind {
            let result = handler.handle(batch.iter().next().unwrap());
            let receipt = batch.detach();

            maybe_yield();
            assert_settled_or_fenced(receipt.settle(receipt.offsets().start, result));
        } else {
            assert_settled_or_fenced(handler.handle_batch(&batch));
        }
    }

    Ok(())
}

/// A close or a rebalance can take a record back.
fn assert_settled_or_fenced(result: Result<(), SettleError>) {
    assert!(
        matches!(result, Ok(()) | Err(SettleError::Fenced)),
        "{result:?}"
    );
}
