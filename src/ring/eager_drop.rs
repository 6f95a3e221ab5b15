//! What an eager-drop ring knows about its readers and groups, for its [sweeps](super::reclaim).

use std::ops::Range;
use std::sync::Arc;

use super::dropping::slots_in;
use super::hazard::Hazards;
use super::kept::KeptRecords;
use super::page::SlotSet;
use super::sequence_list::SequenceList;
use crate::sync::CachePadded;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::atomic::{AtomicBool, AtomicU64};

/// The numbers of lossy groups and of other retainers, in one word so that they change together.
#[derive(Clone, Copy)]
pub(super) struct Retainers(u64);

impl Retainers {
    /// What a lossy group adds. Any other retainer adds one.
    const LOSSY: u64 = 1 << 32;

    #[inline]
    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[inline]
    pub(super) fn has_lossy(self) -> bool {
        self.0 >= Self::LOSSY
    }

    #[inline]
    pub(super) fn has_lossless(self) -> bool {
        !self.0.is_multiple_of(Self::LOSSY)
    }
}

/// The additional state of an eager-drop ring.
pub(super) struct EagerDrop {
    retainers: AtomicU64,
    kept: SequenceList<KeptRecords>,
    pub(super) hazards: Hazards,
    /// Sweeps have visited all records below this offset. It can fall, which only makes a later sweep
    /// visit some again.
    // Publishers load `retainers`, so this must be on another cache line.
    pub(super) swept_end: CachePadded<AtomicU64>,
    /// Whether a sweep has left a record on a [replaced page](super::reclaim#replaced-pages) because it
    /// was not published yet.
    pub(super) has_unpublished_spare: AtomicBool,
}

impl EagerDrop {
    pub(super) fn new(first_offset: u64) -> Box<Self> {
        Box::new(Self {
            retainers: AtomicU64::new(0),
            kept: SequenceList::default(),
            hazards: Hazards::new(),
            swept_end: CachePadded::new(AtomicU64::new(first_offset)),
            has_unpublished_spare: AtomicBool::new(false),
        })
    }

    #[inline]
    pub(super) fn retainers(&self) -> Retainers {
        // Relaxed: the tail handshake orders a publisher's load, and a member's follows a fence.
        Retainers(self.retainers.load(Relaxed))
    }

    pub(super) fn add_retainer(&self, kept: Option<&Arc<KeptRecords>>) {
        let count = match kept {
            Some(kept) => {
                kept.key.get_or_init(|| self.kept.insert(kept));
                Retainers::LOSSY
            }
            None => 1,
        };

        // Relaxed: a publisher that does not see this only makes a needless sweep.
        self.retainers.fetch_add(count, Relaxed);
    }

    /// Returns the retainers that remain.
    pub(super) fn remove_retainer(&self, kept: Option<&Arc<KeptRecords>>) -> Retainers {
        let count = match kept.and_then(|kept| kept.key.get()) {
            Some(&key) => {
                self.kept.remove(key);
                Retainers::LOSSY
            }
            None => 1,
        };

        // Relaxed: the tail handshake releases this.
        Retainers(self.retainers.fetch_sub(count, Relaxed) - count)
    }

    /// Returns the slots of `block` whose records are borrowed or kept. No group keeps a record below the
    /// `retention_start`.
    #[inline]
    pub(super) fn protected(&self, block: &Range<u64>, retention_start: u64) -> SlotSet {
        let mut slots = 0;

        for borrowed in self.hazards.borrowed() {
            slots |= slots_in(block, &borrowed);
        }

        // A member keeps its records before it stops borrowing them, so this comes second.
        if block.end > retention_start {
            slots |= self.kept(block);
        }
        slots
    }

    #[inline(never)]
    fn kept(&self, block: &Range<u64>) -> SlotSet {
        let mut slots = 0;

        self.kept.for_each(|kept| {
            slots = kept.fold(slots, |slots, offsets| slots | slots_in(block, &offsets));
        });
        slots
    }
}
