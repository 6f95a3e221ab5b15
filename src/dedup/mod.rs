//! Skipping records that have already been processed.
//!
//! Delivery is at least once. A [`Deduplicator`] makes a handler idempotent by remembering the keys
//! of the records that it has processed.

use std::collections::VecDeque;
use std::collections::hash_map::Entry as MapEntry;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Arc, OnceLock};
use std::{fmt, mem};

use rustc_hash::FxHashMap;

use crate::error::Failure;
use crate::error::refusal::KeyInProgress;
use crate::sync::{Mutex, unwind};
use crate::time::Timestamp;

/// Runs an operation successfully at most once for each idempotency key, within a bounded history.
///
/// The choice of key decides what counts as a duplicate:
///
/// - [`Record::position`](crate::Record::position) detects redelivery after an expired lease, a
///   later failure in the handler, or a seek. Positions are unique only within one topic.
/// - An id in the payload, such as [`Message::id`](crate::message::Message::id), also detects a
///   value that was published twice.
///
/// Clones share one history. Give a clone to each member of a group, because a record can be
/// redelivered to another member, and use a separate deduplicator for each group.
///
/// The history is in memory, and is not updated atomically with the operation's effect. An
/// operation that fails or panics after its effect will repeat the effect. If that is unacceptable,
/// store the key in the same transaction as the effect.
///
/// # Examples
///
/// ```
/// use ringlog::dedup::Deduplicator;
/// use ringlog::{Broker, TopicConfig};
///
/// #[derive(Clone)]
/// struct Payment {
///     id: u64,
///     cents: u64,
/// }
///
/// let broker = Broker::new();
/// let payments = broker.create_topic("payments", TopicConfig::<Payment>::new())?;
/// let (ledger, entries) = std::sync::mpsc::channel();
/// let deduplicator = Deduplicator::new(10_000);
/// payments.subscribe(move |payment| {
///     deduplicator.run(payment.id, || Ok(ledger.send(payment.cents)?))?;
///     Ok(())
/// })?;
///
/// for (id, cents) in [(1, 250), (2, 100), (1, 250)] {
///     payments.publish(Payment { id, cents })?;
/// }
/// broker.close_timeout(std::time::Duration::from_secs(60))?;
/// assert_eq!(entries.iter().sum::<u64>(), 350);
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct Deduplicator<K> {
    capacity: usize,
    hasher: RandomState,
    history: Arc<Mutex<History<K>>>,
}

/// Identifies an entry.
///
/// A `HashMap<K, _>` would call the key's `Hash` and `Eq` under the lock. With this id, a thread
/// can visit the entries that have its hash one at a time, and compare each key after unlocking.
#[derive(Clone, Copy)]
struct EntryId {
    /// The hash of the entry's key.
    hash: u64,
    /// A number that grows with each new entry.
    sequence: u64,
}

struct History<K> {
    /// The entries of each hash, oldest first. No list is empty.
    entries: FxHashMap<u64, Vec<Entry<K>>>,
    /// The completed entries, oldest first.
    completed: VecDeque<EntryId>,
    next_sequence: u64,
}

struct Entry<K> {
    sequence: u64,
    key: Arc<K>,
    is_completed: bool,
    /// See [`KeyInProgress`]. It is allocated when another call finds the entry in progress.
    first_deferral: Option<Arc<OnceLock<Timestamp>>>,
}

impl<K> History<K> {
    /// Returns the oldest entry that has the hash of `from` and is not older than it.
    fn next_with_hash(&mut self, from: EntryId) -> Option<&mut Entry<K>> {
        let list = self.entries.get_mut(&from.hash)?;
        let index = list.partition_point(|entry| entry.sequence < from.sequence);

        list.get_mut(index)
    }

    /// Adds an entry that is in progress.
    fn insert(&mut self, hash: u64, key: Arc<K>) -> EntryId {
        let sequence = self.next_sequence;
        self.next_sequence += 1;

        // Two keys hardly ever have the same hash.
        let list = self.entries.entry(hash).or_default();
        list.reserve_exact(1);
        list.push(Entry {
            sequence,
            key,
            is_completed: false,
            first_deferral: None,
        });
        EntryId { hash, sequence }
    }

    /// Marks an entry as completed. If more than `capacity` are, this removes and returns the
    /// oldest, for the caller to drop after unlocking.
    fn complete(&mut self, id: EntryId, capacity: usize) -> Option<Entry<K>> {
        self.next_with_hash(id)?.is_completed = true;

        self.completed.push_back(id);
        if self.completed.len() <= capacity {
            return None;
        }

        let oldest = self.completed.pop_front()?;
        self.remove(oldest)
    }

    fn remove(&mut self, id: EntryId) -> Option<Entry<K>> {
        let MapEntry::Occupied(mut slot) = self.entries.entry(id.hash) else {
            return None;
        };

        let list = slot.get_mut();
        let index = list
            .iter()
            .position(|entry| entry.sequence == id.sequence)?;
        let entry = list.remove(index);

        if list.is_empty() {
            slot.remove();
        }
        Some(entry)
    }
}

impl<K: Hash + Eq> Deduplicator<K> {
    /// Creates a deduplicator that remembers the `capacity` most recently completed keys, in
    /// addition to those in progress. An older key counts as new again.
    pub fn new(capacity: usize) -> Self {
        let history = History {
            entries: FxHashMap::default(),
            completed: VecDeque::new(),
            next_sequence: 0,
        };

        Self {
            capacity,
            hasher: RandomState::new(),
            history: Arc::new(Mutex::new(history)),
        }
    }

    /// Calls `operation` and returns `true`, or returns `false` if it has already succeeded for
    /// `key`.
    ///
    /// This never waits for another operation. It holds no lock while it calls `operation`, or
    /// while it hashes, compares or drops a key.
    ///
    /// # Errors
    ///
    /// Returns the failure of `operation`. The key is then not remembered, so a retry runs again.
    ///
    /// Returns a retryable failure of the kind `InProgress` if another call is running an operation
    /// for `key`. The record must not be acknowledged yet, because that operation can still fail.
    /// There are two causes:
    ///
    /// - A lease expires, and the record is redelivered while the fenced handler is still running.
    /// - A value was published twice, and both records are handled at once. To prevent that, give
    ///   the topic a [key](crate::TopicConfig::key), and use partition order or key order.
    ///
    /// If the handler returns that failure, its record is delivered again after 100 ms, and uses no
    /// attempt. So that this cannot repeat forever, it does use an attempt in two cases:
    ///
    /// - Records have been waiting for the same operation for five minutes.
    /// - The operation has already failed when the record is settled. That happens if a handler
    ///   nests two calls with the same key, and returns the failure of the inner one.
    ///
    /// # Panics
    ///
    /// If `operation` panics, the key is not remembered and the panic continues.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::dedup::Deduplicator;
    ///
    /// let deduplicator = Deduplicator::new(100);
    /// assert!(deduplicator.run("order-7", || Err("timeout".into())).is_err());
    /// assert!(deduplicator.run("order-7", || Ok(println!("shipped"))).unwrap());
    /// assert!(!deduplicator.run("order-7", || Ok(println!("shipped"))).unwrap());
    /// ```
    ///
    /// The operation cannot return a value, because that could be a future whose work has yet to
    /// happen. Use [`run_async`](Self::run_async) for async work.
    ///
    /// ```compile_fail,E0308
    /// # let deduplicator = ringlog::dedup::Deduplicator::new(100);
    /// deduplicator.run("order-7", || Ok(async { println!("shipped") }));
    /// ```
    pub fn run(
        &self,
        key: K,
        operation: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<bool, Failure> {
        let Some(attempt) = self.begin(key)? else {
            return Ok(false);
        };

        operation()?;
        attempt.complete();
        Ok(true)
    }

    /// Does what [`run`](Self::run) does with an async operation. The key is in progress until the
    /// operation's future completes, and is remembered only if that returns `Ok`.
    ///
    /// # Errors
    ///
    /// See [`run`](Self::run).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the key is not remembered, so a retry runs again.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::dedup::Deduplicator;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() {
    /// let deduplicator = Deduplicator::new(100);
    /// assert!(deduplicator.run_async("order-7", async || Err("timeout".into())).await.is_err());
    /// assert!(deduplicator.run_async("order-7", async || Ok(())).await.unwrap());
    /// assert!(!deduplicator.run_async("order-7", async || Ok(())).await.unwrap());
    /// # }
    /// ```
    pub async fn run_async<Fut>(
        &self,
        key: K,
        operation: impl FnOnce() -> Fut,
    ) -> Result<bool, Failure>
    where
        Fut: Future<Output = Result<(), Failure>>,
    {
        let Some(attempt) = self.begin(key)? else {
            return Ok(false);
        };

        operation().await?;
        attempt.complete();
        Ok(true)
    }

    /// Adds an entry for `key`, or returns `None` if it has a completed one.
    fn begin(&self, key: K) -> Result<Option<Attempt<'_, K>>, Failure> {
        let hash = self.hasher.hash_one(&key);
        let key = Arc::new(key);

        // An entry that is added during a comparison has a higher sequence number, so the loop
        // still visits it.
        let mut unvisited = EntryId { hash, sequence: 0 };
        loop {
            let mut history = self.history.lock();
            let Some(entry) = history.next_with_hash(unvisited) else {
                let id = history.insert(hash, key);
                return Ok(Some(Attempt {
                    deduplicator: self,
                    id,
                }));
            };

            // Comparing keys runs user code, so it needs a copy of the entry and no lock.
            let other = entry.key.clone();
            let refusal = (!entry.is_completed)
                .then(|| KeyInProgress::new(entry.first_deferral.get_or_insert_default()));
            unvisited.sequence = entry.sequence + 1;
            drop(history);

            if *other == *key {
                return match refusal {
                    Some(refusal) => Err(Failure::key_in_progress(refusal)),
                    None => Ok(None),
                };
            }
        }
    }
}

/// An operation in progress. Dropping it removes its entry.
struct Attempt<'a, K> {
    deduplicator: &'a Deduplicator<K>,
    id: EntryId,
}

impl<K> Attempt<'_, K> {
    fn complete(self) {
        // The destructor would remove the entry.
        let Self { deduplicator, id } = self;
        mem::forget(self);

        let evicted = deduplicator
            .history
            .lock()
            .complete(id, deduplicator.capacity);
        unwind::drop_contained(evicted);
    }
}

impl<K> Drop for Attempt<'_, K> {
    fn drop(&mut self) {
        let entry = self.deduplicator.history.lock().remove(self.id);
        unwind::drop_contained(entry);
    }
}

impl<K> Clone for Deduplicator<K> {
    fn clone(&self) -> Self {
        Self {
            capacity: self.capacity,
            hasher: self.hasher.clone(),
            history: self.history.clone(),
        }
    }
}

impl<K> fmt::Debug for Deduplicator<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deduplicator")
            .field("capacity", &self.capacity)
            .finish_non_exhaustive()
    }
}
