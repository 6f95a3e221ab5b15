//! Gating sequences, and the claim limit that caches their minimum.
//!
//! A producer may claim offsets below every gating sequence plus its capacity. Scanning the
//! sequences on each publish would be slow, so producers cache the result in a [`ClaimLimit`].
//!
//! # Invalidating the limit
//!
//! A join or a backward seek lowers the minimum, and no producer may cache the result of an older
//! scan afterwards. The limit word therefore holds either a limit or a unique token:
//!
//! 1. A producer makes sure that the word holds a token, scans the sequences, and replaces that
//!    token with the new limit by compare-and-swap.
//! 2. A join or seek adds a gating sequence and then stores a new token.
//!
//! If the producer read the new token, its scan includes the new sequence. Otherwise its
//! compare-and-swap fails or is overwritten. Tokens are never reused, so there is no ABA problem.
//!
//! # Permits
//!
//! A record that a group's filter rejects need not respect that group's own capacity. The result of
//! a scan that leaves out such a sequence must not be cached, because other records would use it.
//! The producer keeps it as a [`Permit`] instead, which is valid only while the tail and the limit
//! word are what they were during the scan:
//!
//! 1. The tail has not moved, so the permit admits one record, which is the producer's own.
//! 2. The word still holds the scan's token, so a join, a seek or a seal invalidates the permit
//!    exactly when it would have invalidated a cached limit.

use std::any::Any;
use std::ops::Range;
// These atomics hold only hints that order nothing, so loom does not model them.
use std::sync::atomic::{AtomicU8, AtomicUsize};
use std::sync::{Arc, Weak};

use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use crate::sync::{ArcCell, Slab, preemption_point};
use crate::types::stats::PartitionStatus;

/// An offset that limits producers, stored with two flag bits for its owner's use.
///
/// Every write must be a read-modify-write; see [`GatingSequence::synchronize`].
// The alignment gives the sequence a cache line of its own.
#[repr(align(64))]
pub(crate) struct GatingSequence {
    pub(crate) word: AtomicU64,
    pub(crate) role: GatingRole,
    /// The group that owns the sequence. The high watermark belongs to none.
    pub(crate) group: Option<Arc<str>>,
    /// How far producers may get ahead of the offset, or [`UNLIMITED`](super::UNLIMITED).
    pub(crate) capacity: u64,
    /// A [`PartitionStatus`] for error messages, which publishers read without a lock.
    status: AtomicU8,
}

/// What the offset of a gating sequence means.
pub(crate) enum GatingRole {
    /// The group's committed offset, with the length of the longest chain of its upstream groups.
    /// `settled` is present if records can expire and the group applies backpressure.
    Committed {
        depth: usize,
        settled: Option<Box<SettledRecords>>,
    },
    /// The end of the records that are in storage, which the ring may therefore overwrite.
    HighWatermark,
    /// The target of a join or a seek that is in progress.
    Target,
    /// The start of the queue of a group that has its own blocking capacity. It has an owner if the
    /// group filters or conflates.
    Queue(Option<Weak<dyn AdvanceSequence>>),
    /// The oldest record that a group which keeps copies may need and has no copy of.
    Copies(Weak<dyn AdvanceSequence>),
}

impl GatingRole {
    /// Returns `true` if the offset is the progress of something that reads every record in order:
    /// a group, or the writer of a durable topic.
    pub(crate) fn is_reader(&self) -> bool {
        matches!(self, Self::Committed { .. } | Self::HighWatermark)
    }
}

/// How producers get past the records that a group has settled, but cannot commit until it skips an
/// expired record before them. An idle group never skips that record.
pub(crate) enum SettledRecords {
    /// The group lists them in order, so producers need no lock.
    ///
    /// A seek replaces the list before it removes its [`Target`](GatingRole::Target) sequence. A
    /// scan that sees that removal therefore sees the new list, as it sees the new offset.
    Listed(ArcCell<Vec<Range<u64>>>),
    /// The group filters or conflates, so a list would change with every record. Producers call
    /// [`AdvanceSequence::skip_expired`] instead.
    Unlisted(Weak<dyn AdvanceSequence>),
}

/// The owner of a gating sequence that a producer can advance.
pub(crate) trait AdvanceSequence: Send + Sync {
    /// Filters or copies the records below `end`, and advances the sequence as far as possible.
    fn advance(&self, end: u64) -> Advance;

    /// Makes the group skip its expired records.
    fn skip_expired(&self) {}

    /// Returns `true` if the sequence does not limit every record.
    fn has_exemptions(&self) -> bool {
        false
    }

    /// Returns `true` if the sequence does not limit a record with this value. This runs user code.
    fn exempts(&self, _value: &dyn Any) -> bool {
        false
    }
}

/// The result of [`AdvanceSequence::advance`].
pub(crate) enum Advance {
    /// The producer should try to claim again.
    Done,
    /// Another producer must first publish a record that it has claimed.
    Unpublished,
    /// A member must first receive a record, or an upstream group must commit one.
    Full,
}

impl GatingSequence {
    pub(crate) const FLAG_BITS: u32 = 2;

    pub(crate) fn new(role: GatingRole, group: Arc<str>, offset: u64, capacity: u64) -> Arc<Self> {
        Self::with_owner(role, Some(group), offset, capacity)
    }

    /// Creates the high watermark of a log whose stored records end at `offset`.
    pub(crate) fn high_watermark(offset: u64, capacity: u64) -> Arc<Self> {
        let sequence = Self::with_owner(GatingRole::HighWatermark, None, offset, capacity);
        sequence.set_status(PartitionStatus::WaitingForStorage);
        sequence
    }

    fn with_owner(
        role: GatingRole,
        group: Option<Arc<str>>,
        offset: u64,
        capacity: u64,
    ) -> Arc<Self> {
        let word = AtomicU64::new(offset << Self::FLAG_BITS);
        let status = AtomicU8::new(PartitionStatus::NoMember as u8);
        Arc::new(Self {
            word,
            role,
            group,
            capacity,
            status,
        })
    }

    /// Returns `true` if producers must wait for bytes rather than remove the record at the offset.
    pub(crate) fn retains_bytes(&self) -> bool {
        self.capacity != super::UNLIMITED
            && (self.role.is_reader() || matches!(self.role, GatingRole::Target))
    }

    pub(crate) fn settled(&self) -> Option<&SettledRecords> {
        match &self.role {
            GatingRole::Committed { settled, .. } => settled.as_deref(),
            _ => None,
        }
    }

    /// If the record at `offset` is [listed](SettledRecords::Listed) as settled, returns the end of
    /// its range. Call this before loading the sequence's offset, which a commit raises before it
    /// shortens the list.
    #[inline]
    pub(crate) fn settled_end(&self, offset: u64) -> Option<u64> {
        let SettledRecords::Listed(list) = self.settled()? else {
            return None;
        };
        list.read(|ranges| {
            ranges
                .iter()
                .find(|range| range.contains(&offset))
                .map(|r| r.end)
        })
    }

    pub(crate) fn set_status(&self, status: PartitionStatus) {
        self.status.store(status as u8, Relaxed);
    }

    /// Returns the status that was last set, or `InFlight` if both flags are set. The cursor's fast
    /// path sets both flags while it has a batch in flight, and does not update the status.
    pub(crate) fn status(&self) -> PartitionStatus {
        match self.word.load(Relaxed).trailing_ones() >= Self::FLAG_BITS {
            true => PartitionStatus::InFlight,
            false => PartitionStatus::from_index(self.status.load(Relaxed)),
        }
    }

    /// Sets the offset and clears the flags.
    pub(crate) fn set(&self, offset: u64) {
        // AcqRel: for the reasons given in `FastBatch::try_ack`. Pairs with `offset` and
        // `synchronize`.
        self.word.swap(offset << Self::FLAG_BITS, AcqRel);
    }

    /// Raises the offset of a sequence that uses no flags.
    pub(crate) fn advance_to(&self, offset: u64) {
        // Release: a thread that sees the offset also sees the copies of the records below it.
        // Pairs with `synchronize`.
        self.word.fetch_max(offset << Self::FLAG_BITS, Release);
    }

    #[inline]
    pub(crate) fn offset(&self) -> u64 {
        // Acquire: a drain that sees the offset also sees what the handlers did. Pairs with
        // `FastBatch::try_ack` and `set`.
        self.word.load(Acquire) >> Self::FLAG_BITS
    }

    /// Returns the latest offset. A thread that commits later sees everything that the caller did
    /// before its last fence, so a waiter that has called `arm_and_fence` cannot miss a commit.
    pub(crate) fn synchronize(&self) -> u64 {
        // Acquire: as in `offset`, and the caller also sees the copies of a group's records, which
        // pairs with `advance_to`. The caller's fence makes this write a release, which pairs with
        // `FastBatch::try_ack` and `set`.
        self.word.fetch_or(0, Acquire) >> Self::FLAG_BITS
    }
}

/// A copy-on-write list that producers can scan without locking or allocating.
pub(crate) struct SequenceList<S>(ArcCell<Slab<Arc<S>>>);

impl<S> Default for SequenceList<S> {
    fn default() -> Self {
        // An empty slab allocates, so a scan must not have to create one.
        Self(ArcCell::new(Slab::default()))
    }
}

impl<S: Send + Sync + 'static> SequenceList<S> {
    /// Adds a sequence and returns the key with which to remove it.
    pub(crate) fn insert(&self, sequence: &Arc<S>) -> usize {
        self.0.update(|list| list.insert(sequence.clone()))
    }

    pub(crate) fn remove(&self, key: usize) {
        self.0.update(|list| (list.remove(key), ()));
    }

    pub(crate) fn for_each(&self, mut f: impl FnMut(&S)) {
        self.0
            .read(|list| list.iter().for_each(|sequence| f(sequence)));
    }

    /// Returns the lowest value that `f` gives for any sequence.
    pub(crate) fn min<V: Ord>(&self, mut f: impl FnMut(&S) -> Option<V>) -> Option<V> {
        self.0
            .read(|list| list.iter().filter_map(|sequence| f(sequence)).min())
    }

    /// As [`min`](Self::min), but stops early and returns any value that is at most `floor`.
    ///
    /// The next scan starts at the sequence that gave that value. While many groups advance past
    /// the floor one after another, all scans together therefore visit each of them about once.
    pub(crate) fn min_or_floor(
        &self,
        floor: u64,
        start: &ScanStart,
        mut f: impl FnMut(&S) -> Option<u64>,
    ) -> Option<u64> {
        self.0.read(|list| {
            let (first, mut min) = (start.0.load(Relaxed), None);
            for (key, sequence) in list.iter_from(first) {
                let Some(value) = f(sequence) else { continue };
                if value <= floor {
                    if key != first {
                        start.0.store(key, Relaxed);
                    }
                    return Some(value);
                }
                min = Some(value.min(min.unwrap_or(value)));
            }
            min
        })
    }
}

/// The key at which a scan of a [`SequenceList`] starts. It affects only the speed of the scan.
#[derive(Default)]
pub(crate) struct ScanStart(AtomicUsize);

/// The first offset that producers may not claim, or a token while that offset is unknown.
pub(super) struct ClaimLimit {
    word: AtomicU64,
    next_token: AtomicU64,
}

/// The right to claim one offset, whatever the cached limit is; see the module's documentation.
pub(crate) struct Permit {
    pub(super) offset: u64,
    pub(super) token: u64,
}

/// Tokens are negative when read as `i64`, so that they compare below every offset.
const FIRST_TOKEN: u64 = 1 << 63;

impl ClaimLimit {
    pub(super) fn new() -> Self {
        Self {
            word: AtomicU64::new(FIRST_TOKEN),
            next_token: AtomicU64::new(FIRST_TOKEN + 1),
        }
    }

    /// Returns how many offsets from `tail` on may be claimed, or `None` if there are none.
    #[inline(always)]
    pub(super) fn available(&self, tail: u64) -> Option<u64> {
        let limit = self.word.load(Relaxed);
        (limit as i64 > tail as i64).then(|| limit - tail)
    }

    /// Does what [`available`](Self::available) does, but by the permit if there is one.
    #[inline(always)]
    pub(super) fn available_with(&self, tail: u64, permit: Option<&Permit>) -> Option<u64> {
        let Some(permit) = permit else {
            return self.available(tail);
        };

        // Relaxed: this load takes the place of the one in `available`, and is ordered as that is.
        let is_valid = tail == permit.offset && self.word.load(Relaxed) == permit.token;
        is_valid.then_some(1)
    }

    /// Returns the token that a scan must present to [`set`](Self::set), or `None` if another
    /// thread has just changed the limit or raised it above `end`.
    pub(super) fn begin_scan(&self, end: u64) -> Option<u64> {
        // Acquire: the scan includes the sequence that was added before this token was stored.
        // Pairs with `invalidate`.
        let word = self.word.load(Acquire);
        if word >= FIRST_TOKEN {
            return Some(word);
        }
        if word > end {
            return None;
        }
        let token = self.next_token.fetch_add(1, Relaxed);
        // Acquire: as above, because the limit may have been invalidated and set to the same value.
        self.word
            .compare_exchange(word, token, Acquire, Relaxed)
            .ok()
            .map(|_| token)
    }

    /// Caches the result of a scan, unless the limit has changed since the scan began.
    pub(super) fn set(&self, token: u64, limit: u64) {
        preemption_point();
        let _ = self.word.compare_exchange(token, limit, Relaxed, Relaxed);
    }

    pub(super) fn invalidate(&self) {
        // Release: the caller's new gating sequence is visible to later scans. Pairs with
        // `begin_scan`.
        self.word
            .swap(self.next_token.fetch_add(1, Relaxed), Release);
    }
}
