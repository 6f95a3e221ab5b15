//! Received records, and the calls that settle them.

use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use super::fetch::PartitionReader;
use super::in_flight::InFlightBatch;
use super::presence::Presence;
use super::record::Record;
use crate::delivery::cursor::{Cursor, FastBatch};
use crate::group::{Action, GroupState};
use crate::log::Log;
use crate::ring::Records;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::unwind;
use crate::types::Position;
use crate::types::error::SettleError;
use crate::types::failure::Failure;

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
/// A drop uses an attempt, so pass the error of a failed publish to `nack` instead, which
/// [uses none](Failure#backpressure-and-shutdown). Neither does a drop after a close has refused a
/// publish of the same thread.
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
/// assert_eq!(billing.dead_letters()?.len(), 1);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[must_use = "dropping a batch nacks its records"]
pub struct Batch<'a, T> {
    source: &'a mut PartitionReader,
    payload: PhantomData<&'a T>,
}

impl<'a, T: 'static> Batch<'a, T> {
    #[inline(always)]
    pub(super) fn new(source: &'a mut PartitionReader) -> Self {
        Self {
            source,
            payload: PhantomData,
        }
    }

    /// Returns the records in offset order.
    ///
    /// In partition order a nack releases all later records, so the iterator ends after a record
    /// that [`settle`](Self::settle) has nacked.
    #[inline(always)]
    pub fn iter(&self) -> BatchIter<'_, T> {
        BatchIter {
            records: self.records(),
            source: self.source,
            next: self.offsets().start,
        }
    }

    /// Returns the partition of the records.
    pub fn partition(&self) -> u32 {
        self.source.delivery.partition
    }

    /// Returns the offsets of the records.
    pub fn offsets(&self) -> Range<u64> {
        self.source.delivery.offsets.clone()
    }

    /// Returns the [gap](Record::gap) before the first record. There is none within a batch.
    pub fn gap(&self) -> u64 {
        self.source.member.gap
    }

    /// Returns the number of records, which is at least 1.
    #[expect(clippy::len_without_is_empty, reason = "a batch is never empty")]
    pub fn len(&self) -> usize {
        (self.source.delivery.offsets.end - self.source.delivery.offsets.start) as usize
    }

    #[inline(always)]
    fn records(&self) -> Records<'_, T> {
        self.source
            .reader
            .records()
            .expect("a batch has borrowed records")
    }

    #[inline(always)]
    fn fast_path(&self) -> Option<FastBatch<'_>> {
        let PartitionReader {
            cursor,
            delivery,
            on_fast_path,
            ..
        } = &*self.source;
        on_fast_path.then(|| cursor.fast_batch(delivery.offsets.end))
    }

    /// Acknowledges `offsets` on the fast path, if they are the oldest unsettled records.
    #[inline(always)]
    fn try_ack(&self, offsets: Range<u64>) -> bool {
        let is_last = offsets.end == self.offsets().end;
        let acked = self.fast_path().is_some_and(|batch| batch.try_ack(offsets));
        if acked {
            if is_last {
                self.source.delivery.close();
            }
            self.source.log.after_commit();
        }
        acked
    }

    /// Acknowledges the unsettled records below `end` on the fast path, if that is possible.
    #[inline(always)]
    fn try_ack_below(&self, end: u64) -> bool {
        let committed = self.source.cursor.sequence().offset();
        committed < end && self.try_ack(committed..end)
    }

    /// Settles some records under the lock. Returns `false` if the rest should be given back.
    #[inline(always)]
    fn settle_locked(&self, offsets: Range<u64>, action: Action) -> Result<bool, SettleError> {
        self.source.delivery.settle(
            &self.source.group,
            Some(&self.source.reader),
            offsets,
            action,
        )
    }

    /// Settles each record with the action that `handler` returns for it. When the group wants the
    /// records back, or the member is stopping, this releases the rest.
    #[inline(always)]
    pub(super) fn settle_each(self, mut handler: impl FnMut(Record<'_, T>) -> Action) {
        if self.source.needs_checked_loop {
            return self.settle_each_checked(&mut move |record| handler(record));
        }
        self.settle_each_borrowed(handler);
        // All records are settled and there is no hazard offset, so dropping would do nothing.
        mem::forget(self);
    }

    /// On a topic with a `max_age`, this releases the prefetched records that have become too old
    /// during earlier calls. The next acquire counts them as expired.
    #[inline(never)]
    fn settle_each_checked(self, handler: &mut dyn FnMut(Record<'_, T>) -> Action) {
        if self.source.group.topic.max_age.is_none() {
            return self.settle_each_eager(handler);
        }

        let group = self.source.group.clone();
        self.settle_each_eager(&mut |record| {
            let is_expired = record
                .timestamp
                .is_some_and(|t| t < group.oldest_deliverable());
            if is_expired {
                Action::Release
            } else {
                handler(record)
            }
        });
    }

    /// On a topic with a byte limit, this stops borrowing each record before it acknowledges it.
    /// A publisher that removes the record can then also drop it.
    #[inline(never)]
    fn settle_each_eager(self, handler: &mut dyn FnMut(Record<'_, T>) -> Action) {
        if !self.source.reader.has_weights() {
            return self.settle_each_borrowed(handler);
        }
        for offset in self.offsets() {
            let record = record_at(self.source, &self.records(), offset);
            let action = handler(record.expect("the record is borrowed"));
            if matches!(action, Action::Ack) {
                self.source.reader.release_below(offset + 1);
                if self.try_ack(offset..offset + 1) {
                    continue;
                }
            }
            if !self.settle_or_release_rest(offset, action) {
                break;
            }
        }
        self.source.delivery.close();
    }

    /// Settles one record under the lock. Returns `false` if the handler must not continue.
    #[inline(always)]
    fn settle_or_release_rest(&self, offset: u64, action: Action) -> bool {
        // A handler that gives one record back wants none of the later ones either.
        let continues = !matches!(action, Action::Release)
            && self
                .settle_locked(offset..offset + 1, action)
                .unwrap_or(false)
            && !self.source.worker.member.stopping.is_cancelled()
            && self.source.log.check_session();
        if !continues {
            let _ = self.settle_rest(Action::Release);
        }
        continues
    }

    #[inline(always)]
    fn settle_each_borrowed(&self, handler: impl FnMut(Record<'_, T>) -> Action) {
        match self.fast_path() {
            // A seek, pause, rebalance or stop revokes the fast path, so this ack notices those.
            Some(batch) => {
                self.settle_each_with(handler, |offset| batch.try_ack(offset..offset + 1))
            }
            None => self.settle_each_locked(handler),
        }
    }

    #[inline(never)]
    fn settle_each_locked(&self, handler: impl FnMut(Record<'_, T>) -> Action) {
        let PartitionReader {
            cursor,
            delivery,
            worker,
            group,
            log,
            ..
        } = &*self.source;
        let (cursor, stopping): (&Cursor, _) = (cursor, &worker.member.stopping);
        // The ack of the last record ends the delivery, which needs the general operation. So does
        // each ack of a group that keeps copies, to advance their gating sequence.
        let end = if group.settings.window.keeps_copies() {
            0
        } else {
            delivery.offsets.end - 1
        };
        self.settle_each_with(handler, |offset| {
            let may_continue = offset < end && !stopping.is_cancelled() && log.check_session();
            may_continue && cursor.try_ack(delivery.id, offset)
        });
    }

    /// Implements `settle_each`. `try_ack` returns `true` if it has acknowledged the record and the
    /// handler may continue.
    #[inline(always)]
    fn settle_each_with(
        &self,
        mut handler: impl FnMut(Record<'_, T>) -> Action,
        try_ack: impl Fn(u64) -> bool,
    ) {
        let source = &*self.source;
        let (records, log): (_, &Log) = (self.records(), &source.log);
        let mut offset = records.offsets().start;
        while let Some(record) = record_at(source, &records, offset) {
            let action = handler(record);
            if matches!(action, Action::Ack) && try_ack(offset) {
                log.after_commit();
            } else if !self.settle_or_release_rest(offset, action) {
                break;
            }
            offset += 1;
        }
        source.delivery.close();
    }

    #[inline(always)]
    pub(super) fn settle_rest(&self, action: Action) -> Result<(), SettleError> {
        self.source
            .delivery
            .settle_rest(&self.source.group, Some(&self.source.reader), action)
    }

    /// Acknowledges all records that are not settled yet.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::Fenced`] if the group has taken the records back.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    /// consumer.recv(10)?.ack()?;
    /// assert_eq!(workers.lag()?, 0);
    /// # Ok::<(), Error>(())
    /// ```
    #[inline(always)]
    pub fn ack(self) -> Result<(), SettleError> {
        if self.source.reader.has_hazard() {
            return self.ack_eager();
        }
        self.ack_borrowed()?;
        // All records are settled and there is no hazard offset, so dropping would do nothing.
        mem::forget(self);
        Ok(())
    }

    /// Ends the borrow first if the topic has a byte limit, as `settle_each_eager` does.
    #[inline(never)]
    fn ack_eager(self) -> Result<(), SettleError> {
        self.source.reader.release_below(u64::MAX);
        self.ack_borrowed()
    }

    #[inline(always)]
    fn ack_borrowed(&self) -> Result<(), SettleError> {
        if self.try_ack_below(self.source.delivery.offsets.end) {
            Ok(())
        } else {
            self.settle_rest(Action::Ack)
        }
    }

    /// Acknowledges the unsettled records of this batch up to and including `offset`.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::NotInFlight`] if `offset` is not in the batch, or if all records up
    /// to it are settled.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    /// let batch = consumer.recv(10)?;
    /// batch.ack_through(1)?;
    /// batch.release()?;
    /// assert_eq!(consumer.recv(10)?.offsets(), 2..3);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn ack_through(&self, offset: u64) -> Result<(), SettleError> {
        let end = self.source.delivery.end_after(&self.source.group, offset)?;
        if self.try_ack_below(end) {
            return Ok(());
        }
        self.settle_locked(self.source.delivery.offsets.start..end, Action::Ack)
            .map(drop)
    }

    /// Acknowledges one record if `result` is `Ok`, and otherwise nacks or rejects it.
    ///
    /// In partition order a nack also releases every later record of the partition that is in
    /// flight, so that the retry keeps its place. A [rejection](Failure::reject) does not.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::NotInFlight`] if `offset` is not in the batch or is already settled.
    #[inline]
    pub fn settle(&self, offset: u64, result: Result<(), Failure>) -> Result<(), SettleError> {
        let end = self.source.delivery.end_after(&self.source.group, offset)?;
        if result.is_ok() && self.try_ack(offset..end) {
            return Ok(());
        }
        let action = result.map_or_else(|failure| self.action_for(failure), |()| Action::Ack);
        self.settle_locked(offset..end, action).map(drop)
    }

    /// Blames the shutdown for any failure of a batch handler whose publish it has interrupted.
    #[cold]
    fn action_for(&self, failure: Failure) -> Action {
        if !self.source.worker.member.interrupted.load(Relaxed) {
            return Action::Fail(failure);
        }

        unwind::drop_contained(failure);
        Action::Fail(self.source.group.shutdown_failure())
    }

    /// Fails all records that are not settled yet. Each uses an attempt and is retried as the
    /// group's [`RetryPolicy`](crate::RetryPolicy) says.
    ///
    /// If several records fail together, none of them becomes a dead letter, unless the failure is
    /// a [rejection](Failure::reject). If attempts are limited, they are then redelivered one at a
    /// time, so that only the record that causes the failure is dead-lettered.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::Fenced`] if the group has taken the records back.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # use std::time::Duration;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish(7)?;
    /// consumer.recv(1)?.nack(Failure::retry_after(Duration::ZERO, "the database is busy"))?;
    /// assert_eq!(consumer.recv(1)?.iter().next().unwrap().attempt(), 2);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn nack(self, failure: impl Into<Failure>) -> Result<(), SettleError> {
        self.settle_rest(Action::Fail(failure.into()))
    }

    /// Releases the unsettled records for immediate redelivery, without using an attempt.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::Fenced`] if the group has taken the records back.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish(7)?;
    /// consumer.recv(1)?.release()?;
    /// assert_eq!(consumer.recv(1)?.iter().next().unwrap().attempt(), 1);
    /// # Ok::<(), Error>(())
    /// ```
    #[inline]
    pub fn release(self) -> Result<(), SettleError> {
        self.settle_rest(Action::Release)
    }

    /// Moves the lease's deadline to at least `by` from now. It does nothing without a lease.
    ///
    /// # Errors
    ///
    /// Returns [`SettleError::Fenced`] if the group has taken the records back.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # use std::time::Duration;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let lease = Duration::from_secs(60);
    /// let workers = jobs.group("workers", GroupConfig::earliest().lease(lease))?;
    /// let mut consumer = workers.consumer("worker")?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    ///
    /// let batch = consumer.recv(10)?;
    /// for job in &batch {
    ///     batch.extend(lease)?;
    ///     println!("working on {job}");
    /// }
    /// batch.ack()?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn extend(&self, by: Duration) -> Result<(), SettleError> {
        self.settle_rest(Action::Extend(by))?;
        self.source.presence.extend(by);
        Ok(())
    }

    /// Ends the borrow and returns a receipt with which to settle the records later.
    ///
    /// The consumer can receive more batches in the meantime, up to the group's
    /// [`max_in_flight`](crate::GroupConfig::max_in_flight). See [`Receipt`] for an example.
    pub fn detach(self) -> Receipt {
        let partition = self.source.partition;
        let delivery = mem::replace(&mut self.source.delivery, InFlightBatch::new(partition));
        self.source.member.detached = true;
        if self.source.on_fast_path {
            // Revoke the fast path, which reuses this delivery id for its next batch.
            self.source.group.update(partition, |_| ());
        }
        Receipt {
            presence: self.source.presence.clone(),
            delivery,
        }
    }
}

impl<T> Drop for Batch<'_, T> {
    #[inline(always)]
    fn drop(&mut self) {
        self.source
            .delivery
            .abandon(&self.source.group, Some(&self.source.reader));
        self.source.release();
    }
}

impl<T> fmt::Debug for Batch<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let InFlightBatch {
            partition, offsets, ..
        } = &self.source.delivery;
        f.debug_struct("Batch")
            .field("partition", partition)
            .field("offsets", offsets)
            .finish()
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
    source: &'a PartitionReader,
    next: u64,
}

impl<'a, T> Iterator for BatchIter<'a, T> {
    type Item = Record<'a, T>;

    #[inline(always)]
    fn next(&mut self) -> Option<Record<'a, T>> {
        if self.next >= self.source.delivery.kept_end() {
            return None;
        }
        self.next += 1;
        record_at(self.source, &self.records, self.next - 1)
    }
}

#[inline(always)]
fn record_at<'a, T>(
    source: &'a PartitionReader,
    records: &Records<'a, T>,
    offset: u64,
) -> Option<Record<'a, T>> {
    let (value, timestamp) = records.get(offset)?;
    let failed = source
        .member
        .failed
        .iter()
        .find(|(offsets, _)| offsets.contains(&offset));
    Some(Record {
        value,
        topic: &source.group.topic.name,
        position: Position {
            partition: source.partition,
            offset,
        },
        attempt: failed.map_or(1, |(_, attempts)| attempts.saturating_add(1)),
        gap: if offset == source.delivery.offsets.start {
            source.member.gap
        } else {
            0
        },
        timestamp,
    })
}

impl<T> fmt::Debug for BatchIter<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchIter")
            .field("next", &self.next)
            .finish_non_exhaustive()
    }
}

/// The right to settle the records of a [detached](Batch::detach) batch, on any thread.
///
/// The methods behave as those of [`Batch`] do. An ack covers only the receipt's own records, so
/// receipts can be settled in any order. **Dropping a receipt nacks the records that are not
/// settled.** Dropping the consumer releases them, which fences the receipt, unless the consumer
/// has been [closed](crate::RecvError::Closed).
///
/// In partition order, a nack or a release fences every later receipt of the partition, and their
/// unsettled records are redelivered. To process receipts concurrently without that, choose another
/// [`Order`](crate::Order).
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
/// assert_eq!(workers.lag()?, 0);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[must_use = "dropping a receipt nacks its records"]
pub struct Receipt {
    presence: Arc<Presence>,
    delivery: InFlightBatch,
}

impl Receipt {
    pub(super) fn group(&self) -> &GroupState {
        &self.presence.group
    }

    #[cfg(feature = "async")]
    pub(super) fn worker(&self) -> &Arc<crate::group::Worker> {
        &self.presence.worker
    }

    #[cfg(feature = "async")]
    pub(super) fn first_record(&self) -> crate::group::deadlock::HeldRecord {
        let position = Position {
            partition: self.partition(),
            offset: self.offsets().start,
        };
        crate::group::deadlock::HeldRecord {
            position,
            id: self.delivery.id,
        }
    }

    /// Returns the earliest end of the lease, which is in the past if the receipt is fenced.
    #[cfg(feature = "async")]
    pub(super) fn deadline(&self) -> crate::time::Timestamp {
        let cursor = self.group().cursor(self.delivery.partition);
        let now = self.group().runtime().clock.now();
        cursor
            .inspect(|progress| progress.window.deadline_of(self.delivery.id, now))
            .unwrap_or_default()
    }

    pub(super) fn settle_rest(&self, action: Action) -> Result<(), SettleError> {
        self.delivery.settle_rest(self.group(), None, action)
    }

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
        self.settle_rest(Action::Ack)
    }

    /// Acknowledges this receipt's records up to `offset`; see [`Batch::ack_through`].
    pub fn ack_through(&self, offset: u64) -> Result<(), SettleError> {
        let offsets = self.delivery.offsets.start..self.delivery.end_after(self.group(), offset)?;
        self.delivery
            .settle(self.group(), None, offsets, Action::Ack)
            .map(drop)
    }

    /// Acknowledges, nacks or rejects one record; see [`Batch::settle`].
    pub fn settle(&self, offset: u64, result: Result<(), Failure>) -> Result<(), SettleError> {
        let offsets = offset..self.delivery.end_after(self.group(), offset)?;
        self.delivery
            .settle(self.group(), None, offsets, result.into())
            .map(drop)
    }

    /// Fails all records that are not settled yet; see [`Batch::nack`].
    pub fn nack(self, failure: impl Into<Failure>) -> Result<(), SettleError> {
        self.settle_rest(Action::Fail(failure.into()))
    }

    /// Releases the unsettled records without using an attempt. In partition order this also
    /// releases every later record that is in flight.
    pub fn release(self) -> Result<(), SettleError> {
        self.settle_rest(Action::Release)
    }

    /// Moves the lease's deadline to at least `by` from now. It does nothing without a lease.
    pub fn extend(&self, by: Duration) -> Result<(), SettleError> {
        self.settle_rest(Action::Extend(by))?;
        self.presence.extend(by);
        Ok(())
    }
}

impl Drop for Receipt {
    fn drop(&mut self) {
        self.delivery.abandon(self.group(), None);
    }
}

impl fmt::Debug for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let InFlightBatch {
            partition, offsets, ..
        } = &self.delivery;
        f.debug_struct("Receipt")
            .field("partition", partition)
            .field("offsets", offsets)
            .finish()
    }
}
