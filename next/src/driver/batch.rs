//! Received records, and the calls that settle them.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

// These atomics only let `settle` take `&self`. They synchronize nothing, so loom need not see them.
use portable_atomic::{AtomicBool, AtomicU64};

use super::fetch::{Fetched, Fetcher, PartitionReader};
use super::record::Record;
use crate::group::{Action, Group};
use crate::ring::{Reader, Records};
use crate::types::Position;
use crate::types::error::SettleError;
use crate::types::failure::{Disposition, Failure};
use crate::window::{DeliveryId, Refused};

/// The state that a batch and a receipt have in common.
struct Delivery {
    partition: u32,
    id: DeliveryId,
    offsets: Range<u64>,
    /// Whether some records may still need settling.
    is_open: AtomicBool,
    /// The end of the records that no nack has given back.
    kept_end: AtomicU64,
}

impl Delivery {
    /// Settles records under the lock. Returns `false` if the member should give the rest back.
    #[inline(never)]
    fn settle(
        &self,
        group: &Group,
        reader: Option<&Reader>,
        offsets: Range<u64>,
        action: Action,
    ) -> Result<bool, SettleError> {
        let last = Position { partition: self.partition, offset: offsets.end - 1 };
        let is_nack = matches!(&action, Action::Fail(f) if f.disposition() != Disposition::Reject);
        match group.settle(self.partition, self.id, offsets, action, reader) {
            Ok(settled) => {
                self.is_open.fetch_and(settled.has_remaining, Relaxed);
                if is_nack {
                    self.kept_end.fetch_min(last.offset + 1, Relaxed);
                }
                Ok(settled.has_remaining && !settled.interrupted)
            }
            Err(Refused::Fenced) if self.is_open.load(Relaxed) => Err(SettleError::Fenced),
            Err(Refused::Fenced) if last.offset >= self.kept_end.load(Relaxed) => {
                Err(SettleError::Fenced)
            }
            Err(_) => Err(group.not_in_flight(last)),
        }
    }

    /// Applies `action` to all records that are not settled yet.
    #[inline(always)]
    fn settle_rest(
        &self,
        group: &Group,
        reader: Option<&Reader>,
        action: Action,
    ) -> Result<(), SettleError> {
        if !self.is_open.load(Relaxed) {
            return Ok(());
        }
        let is_final = !matches!(action, Action::Extend(_));
        let result = self.settle(group, reader, self.offsets.clone(), action);
        if is_final {
            self.is_open.store(false, Relaxed);
        }
        result.map(drop)
    }

    /// Returns `offset + 1` if `offset` is part of the delivery.
    #[inline(always)]
    fn end_after(&self, group: &Group, offset: u64) -> Result<u64, SettleError> {
        match self.offsets.contains(&offset) {
            true => Ok(offset + 1),
            false => Err(group.not_in_flight(Position { partition: self.partition, offset })),
        }
    }

    #[cold]
    fn nack_unsettled(&self, group: &Group, reader: Option<&Reader>) {
        let failure =
            Failure::internal("Unsettled", "the record was dropped without being settled");
        let _ = self.settle_rest(group, reader, Action::Fail(failure));
    }
}

impl From<Result<(), Failure>> for Action {
    fn from(result: Result<(), Failure>) -> Self {
        result.map_or_else(Self::Fail, |()| Self::Ack)
    }
}

/// One or more consecutive records of one partition, borrowed from the topic.
///
/// Settle the records with [`ack`](Self::ack), [`nack`](Self::nack) or [`release`](Self::release),
/// one by one with [`settle`](Self::settle), or later and on any thread after
/// [`detach`](Self::detach). **Dropping a batch nacks the records that are not settled.**
///
/// Every method that settles records fails with [`SettleError::Fenced`] if the group has taken them
/// back, for example because their lease expired. They stay readable until the batch is dropped.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, Failure, GroupConfig, TopicConfig};
///
/// let broker = Broker::new();
/// let amounts = broker.create_topic("amounts", TopicConfig::<i32>::new())?;
/// let billing = amounts.group("billing", GroupConfig::earliest())?;
/// let mut consumer = billing.consumer("worker")?;
/// amounts.publish_batch(&mut vec![10, -1, 30])?;
///
/// let batch = consumer.recv(100)?;
/// for record in &batch {
///     let result = if *record < 0 { Err(Failure::reject("negative")) } else { Ok(()) };
///     batch.settle(record.offset(), result)?;
/// }
/// assert_eq!(billing.stats().counters.acked, 2);
/// assert_eq!(billing.dead_letters().len(), 1);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[must_use = "dropping a batch nacks its records"]
pub struct Batch<'a, T> {
    source: &'a mut PartitionReader,
    delivery: Delivery,
    on_fast_path: bool,
    payload: PhantomData<&'a T>,
}

impl<'a, T: 'static> Batch<'a, T> {
    #[inline(always)]
    pub(super) fn new(fetcher: &'a mut Fetcher, fetched: Fetched) -> Self {
        let Fetched { index, id, offsets, on_fast_path } = fetched;
        let source = &mut fetcher.partitions[index];
        let (is_open, kept_end) = (AtomicBool::new(true), AtomicU64::new(offsets.end));
        let delivery = Delivery { partition: source.partition, id, offsets, is_open, kept_end };
        Self { source, delivery, on_fast_path, payload: PhantomData }
    }

    /// Returns the records in offset order.
    ///
    /// A nack gives all later records back to the group, so the iterator ends after a record that
    /// [`settle`](Self::settle) has nacked.
    #[inline(always)]
    pub fn iter(&self) -> BatchIter<'_, T> {
        let records = self.source.reader.records().expect("a batch has borrowed records");
        BatchIter { records, batch: self, next: self.delivery.offsets.start }
    }

    /// Returns the partition of the records.
    pub fn partition(&self) -> u32 {
        self.delivery.partition
    }

    /// Returns the offsets of the records.
    pub fn offsets(&self) -> Range<u64> {
        self.delivery.offsets.clone()
    }

    /// Returns the number of records, which is at least 1.
    #[expect(clippy::len_without_is_empty, reason = "a batch is never empty")]
    pub fn len(&self) -> usize {
        (self.delivery.offsets.end - self.delivery.offsets.start) as usize
    }

    #[inline(always)]
    fn try_ack_fast(&self, offsets: Range<u64>) -> bool {
        let (end, batch_end) = (offsets.end, self.delivery.offsets.end);
        let acked = self.on_fast_path && self.source.cursor.try_ack(offsets, batch_end);
        if acked {
            if end == batch_end {
                self.delivery.is_open.store(false, Relaxed);
            }
            self.source.log.after_commit();
        }
        acked
    }

    /// Settles some records. Returns `false` if the member should give the rest back.
    #[inline(always)]
    pub(super) fn settle_range(
        &self,
        offsets: Range<u64>,
        result: Result<(), Failure>,
    ) -> Result<bool, SettleError> {
        if result.is_ok() && self.try_ack_fast(offsets.clone()) {
            return Ok(true);
        }
        self.delivery.settle(&self.source.group, Some(&self.source.reader), offsets, result.into())
    }

    #[inline(always)]
    fn settle_rest(&self, action: Action) -> Result<(), SettleError> {
        self.delivery.settle_rest(&self.source.group, Some(&self.source.reader), action)
    }

    /// Acknowledges all records that are not settled yet.
    #[inline(always)]
    pub fn ack(self) -> Result<(), SettleError> {
        if self.try_ack_fast(self.offsets()) { Ok(()) } else { self.settle_rest(Action::Ack) }
    }

    /// Acknowledges the unsettled records of this batch up to and including `offset`.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::NotInFlight`] if `offset` is not in the batch, or if all records up
    /// to it are settled.
    pub fn ack_through(&self, offset: u64) -> Result<(), SettleError> {
        let end = self.delivery.end_after(&self.source.group, offset)?;
        self.settle_range(self.delivery.offsets.start..end, Ok(())).map(drop)
    }

    /// Acknowledges one record if `result` is `Ok`, and otherwise nacks or rejects it.
    ///
    /// A nack also releases every later record of the partition that is in flight, so that the
    /// retry keeps its place in the order. A [rejection](Failure::reject) does not.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::NotInFlight`] if `offset` is not in the batch or is already settled.
    #[inline]
    pub fn settle(&self, offset: u64, result: Result<(), Failure>) -> Result<(), SettleError> {
        let end = self.delivery.end_after(&self.source.group, offset)?;
        self.settle_range(offset..end, result).map(drop)
    }

    /// Fails all records that are not settled yet. Each uses an attempt and is retried as the
    /// group's [`RetryPolicy`](crate::RetryPolicy) says.
    ///
    /// If several records fail together, none of them becomes a dead letter, unless the failure is
    /// a [rejection](Failure::reject). If attempts are limited, they are then redelivered one at a
    /// time, so that only the record that causes the failure is dead-lettered.
    pub fn nack(self, failure: impl Into<Failure>) -> Result<(), SettleError> {
        self.settle_rest(Action::Fail(failure.into()))
    }

    /// Gives the unsettled records back for immediate redelivery, without using an attempt.
    #[inline]
    pub fn release(self) -> Result<(), SettleError> {
        self.settle_rest(Action::Release)
    }

    /// Moves the lease's deadline to at least `by` from now. It does nothing without a lease.
    pub fn extend(&self, by: Duration) -> Result<(), SettleError> {
        self.settle_rest(Action::Extend(by))
    }

    /// Ends the borrow and returns a receipt with which to settle the records later.
    ///
    /// The consumer can receive more batches in the meantime, up to the group's
    /// [`max_in_flight`](crate::GroupConfig::max_in_flight).
    pub fn detach(self) -> Receipt {
        let Delivery { partition, id, offsets, is_open, kept_end } = &self.delivery;
        let delivery = Delivery {
            partition: *partition,
            id: *id,
            offsets: offsets.clone(),
            is_open: AtomicBool::new(is_open.swap(false, Relaxed)),
            kept_end: AtomicU64::new(kept_end.load(Relaxed)),
        };
        self.source.holder.detached = true;
        if self.on_fast_path {
            // Revoke the fast path, which reuses this delivery id for its next batch.
            self.source.group.update(*partition, |_| ());
        }
        Receipt { group: self.source.group.clone(), delivery }
    }
}

impl<T> Drop for Batch<'_, T> {
    #[inline(always)]
    fn drop(&mut self) {
        if *self.delivery.is_open.get_mut() {
            self.delivery.nack_unsettled(&self.source.group, Some(&self.source.reader));
        }
        self.source.release();
    }
}

impl<T> fmt::Debug for Batch<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Delivery { partition, offsets, .. } = &self.delivery;
        f.debug_struct("Batch").field("partition", partition).field("offsets", offsets).finish()
    }
}

impl<'a, T: 'static> IntoIterator for &'a Batch<'_, T> {
    type Item = Record<'a, T>;
    type IntoIter = BatchIter<'a, T>;

    #[inline(always)]
    fn into_iter(self) -> BatchIter<'a, T> {
        self.iter()
    }
}

/// An iterator over the records of a [`Batch`].
pub struct BatchIter<'a, T> {
    records: Records<'a, T>,
    batch: &'a Batch<'a, T>,
    next: u64,
}

impl<'a, T> Iterator for BatchIter<'a, T> {
    type Item = Record<'a, T>;

    #[inline(always)]
    fn next(&mut self) -> Option<Record<'a, T>> {
        let (Batch { source, delivery, .. }, offset) = (self.batch, self.next);
        if offset >= delivery.kept_end.load(Relaxed) {
            return None;
        }
        let (value, timestamp) = self.records.get(offset)?;
        self.next += 1;
        let failed = source.holder.failed.iter().find(|(offsets, _)| offsets.contains(&offset));
        Some(Record {
            value,
            topic: &source.group.topic.name,
            position: Position { partition: delivery.partition, offset },
            attempt: failed.map_or(1, |(_, attempts)| attempts.saturating_add(1)),
            timestamp,
        })
    }
}

impl<T> fmt::Debug for BatchIter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchIter").field("next", &self.next).finish_non_exhaustive()
    }
}

/// The right to settle the records of a [detached](Batch::detach) batch, on any thread.
///
/// The methods behave as those of [`Batch`] do. An ack covers only the receipt's own records, so
/// receipts can be settled in any order. **Dropping a receipt nacks the records that are not
/// settled.** Dropping the consumer releases them, which fences the receipt.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, GroupConfig, TopicConfig};
///
/// let broker = Broker::new();
/// let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// let workers = jobs.group("workers", GroupConfig::earliest())?;
/// let mut consumer = workers.consumer("dispatcher")?;
/// jobs.publish(7)?;
///
/// let batch = consumer.recv(10)?;
/// let values: Vec<u32> = batch.iter().map(|record| *record).collect();
/// let receipt = batch.detach();
/// let worker = std::thread::spawn(move || {
///     println!("processing {values:?}");
///     receipt.ack()
/// });
/// worker.join().unwrap()?;
/// assert_eq!(workers.lag(), 0);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[must_use = "dropping a receipt nacks its records"]
pub struct Receipt {
    group: Arc<Group>,
    delivery: Delivery,
}

impl Receipt {
    /// Returns the partition of the records.
    pub fn partition(&self) -> u32 {
        self.delivery.partition
    }

    /// Returns the offsets of the records.
    pub fn offsets(&self) -> Range<u64> {
        self.delivery.offsets.clone()
    }

    /// Acknowledges all records that are not settled yet.
    pub fn ack(self) -> Result<(), SettleError> {
        self.delivery.settle_rest(&self.group, None, Action::Ack)
    }

    /// Acknowledges this receipt's records up to `offset`; see [`Batch::ack_through`].
    pub fn ack_through(&self, offset: u64) -> Result<(), SettleError> {
        let offsets = self.delivery.offsets.start..self.delivery.end_after(&self.group, offset)?;
        self.delivery.settle(&self.group, None, offsets, Action::Ack).map(drop)
    }

    /// Acknowledges, nacks or rejects one record; see [`Batch::settle`].
    pub fn settle(&self, offset: u64, result: Result<(), Failure>) -> Result<(), SettleError> {
        let offsets = offset..self.delivery.end_after(&self.group, offset)?;
        self.delivery.settle(&self.group, None, offsets, result.into()).map(drop)
    }

    /// Fails all records that are not settled yet; see [`Batch::nack`].
    pub fn nack(self, failure: impl Into<Failure>) -> Result<(), SettleError> {
        self.delivery.settle_rest(&self.group, None, Action::Fail(failure.into()))
    }

    /// Gives the unsettled records back without using an attempt, together with every later record
    /// of the partition that is in flight.
    pub fn release(self) -> Result<(), SettleError> {
        self.delivery.settle_rest(&self.group, None, Action::Release)
    }

    /// Moves the lease's deadline to at least `by` from now. It does nothing without a lease.
    pub fn extend(&self, by: Duration) -> Result<(), SettleError> {
        self.delivery.settle_rest(&self.group, None, Action::Extend(by))
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        if *self.delivery.is_open.get_mut() {
            self.delivery.nack_unsettled(&self.group, None);
        }
    }
}

impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Delivery { partition, offsets, .. } = &self.delivery;
        f.debug_struct("Receipt").field("partition", partition).field("offsets", offsets).finish()
    }
}
