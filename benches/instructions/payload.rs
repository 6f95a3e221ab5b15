//! The two payloads, and the check of what a scenario receives.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::{Result, ensure};
use ringlog::{Topic, TopicConfig};

/// The payload that is cheapest to build and to copy.
pub(crate) type Array = [u64; 4];

/// Returns the settings of a topic with four partitions, whose key is the first word of an array.
pub(crate) fn keyed_arrays() -> TopicConfig<Array> {
    TopicConfig::new()
        .partitions(4)
        .key(|array: &Array| &array[0])
}

/// A payload as an application would define it, with fields of several sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Trade {
    pub(crate) id: u64,
    pub(crate) account: u64,
    pub(crate) price: u64,
    quantity: u32,
    venue: u16,
    flags: u16,
}

const _: () = assert!(size_of::<Trade>() == size_of::<Array>());

impl Trade {
    /// Derives every field from `id`, so that a receiver can check them all.
    pub(crate) fn new(id: u64) -> Self {
        Self {
            id,
            account: id + 1,
            price: id + 2,
            quantity: id as u32,
            venue: id as u16,
            flags: 1,
        }
    }
}

/// Hands out trades with consecutive ids, and checks that they are received in the same order.
#[derive(Default)]
pub(crate) struct Sequence {
    next_id: u64,
    checker: Checker,
}

impl Sequence {
    /// Returns the ids of the next `count` trades, which the caller must publish.
    pub(crate) fn next_ids(&mut self, count: u64) -> Range<u64> {
        let first = self.next_id;
        self.next_id += count;

        first..self.next_id
    }

    /// Publishes the next `count` trades one by one.
    pub(crate) fn publish(&mut self, topic: &Topic<Trade>, count: u64) {
        for id in self.next_ids(count) {
            topic.publish(Trade::new(id)).unwrap();
        }
    }

    /// Returns the checker to which a receiver must pass each trade.
    pub(crate) fn checker(&self) -> Checker {
        self.checker.clone()
    }

    pub(crate) fn ensure_all_received(&self) -> Result<()> {
        let received = self.checker.received.load(Relaxed);
        let published = self.next_id;

        ensure!(
            received == published,
            "received {received} records instead of {published}"
        );
        Ok(())
    }
}

/// The receiving side of a [`Sequence`].
#[derive(Clone, Default)]
pub(crate) struct Checker {
    /// Only one thread uses this. It is atomic because a handler must be `Send`.
    received: Arc<AtomicU64>,
}

impl Checker {
    /// Counts `trade` as received, and panics unless it is the next one.
    pub(crate) fn receive(&self, trade: &Trade) {
        let id = self.received.load(Relaxed);
        assert!(*trade == Trade::new(id), "expected {id}, got {trade:?}");

        self.received.store(id + 1, Relaxed);
    }

    /// Like [`receive`](Self::receive), but checks only the id. This is as close to an empty
    /// handler as one can be that notices a missing record.
    #[cfg(feature = "async")]
    pub(crate) fn receive_id(&self, trade: &Trade) {
        assert!(trade.id == self.received.load(Relaxed), "unexpected id");

        self.received.store(trade.id + 1, Relaxed);
    }
}
