//! What a receiver does with each record.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;
use ringlog_benches::{Payload, Verifier};

/// The number of keys in the scenarios for key order.
const ORDER_KEYS: u64 = 10_000;
/// The number of those keys whose order is also checked across receivers.
const SHARED_KEYS: usize = 500;

pub(crate) trait Handler: Send + 'static {
    fn handle(&mut self, value: &Payload);
}

/// The empty handler, which only checks the record.
impl Handler for Verifier {
    #[inline]
    fn handle(&mut self, value: &Payload) {
        self.check(value);
    }
}

/// Keeps the thread busy for about a microsecond.
pub(crate) fn work() {
    let end = Instant::now() + Duration::from_micros(1);
    while Instant::now() < end {}
}

/// Checks each record, and then [works](work).
#[derive(Clone)]
pub(crate) struct WithWork(pub(crate) Verifier);

impl Handler for WithWork {
    fn handle(&mut self, value: &Payload) {
        self.0.check(value);
        work();
    }
}

impl From<WithWork> for Verifier {
    fn from(handler: WithWork) -> Self {
        handler.0
    }
}

/// Returns the key of a record in the scenarios for key order.
///
/// The keys are in a pseudorandom order. If they took turns, a queue would never hold two records
/// of one key.
#[inline]
pub(crate) fn order_key(value: &Payload) -> u64 {
    (value.hash.wrapping_mul(value.hash) >> 32) % ORDER_KEYS
}

/// Checks that the records of each [key](order_key) arrive in order.
///
/// Each clone checks every key among its own records. Together they check only some of the keys,
/// because state that moves between cores would cost more than the queues that are measured.
#[derive(Clone)]
pub(crate) struct KeyOrder {
    verifier: Verifier,
    /// The lowest sequence number that each key can still deliver to this receiver.
    next: Vec<u64>,
    /// The same for all receivers together.
    shared_next: Arc<[CachePadded<AtomicU64>]>,
    has_work: bool,
}

impl KeyOrder {
    pub(crate) fn new(has_work: bool) -> Self {
        Self {
            verifier: Verifier::new(1),
            next: vec![0; ORDER_KEYS as usize],
            shared_next: (0..SHARED_KEYS).map(|_| CachePadded::default()).collect(),
            has_work,
        }
    }
}

impl Handler for KeyOrder {
    #[inline]
    fn handle(&mut self, value: &Payload) {
        let key = order_key(value) as usize;
        let mut is_in_order = value.sequence >= self.next[key];
        self.next[key] = value.sequence + 1;

        // A correct queue orders the calls for one key, so this needs no ordering of its own.
        if let Some(next) = self.shared_next.get(key) {
            is_in_order &= value.sequence >= next.swap(value.sequence + 1, Relaxed);
        }
        self.verifier.check_with_order(value, is_in_order);

        if self.has_work {
            work();
        }
    }
}

impl From<KeyOrder> for Verifier {
    fn from(handler: KeyOrder) -> Self {
        handler.verifier
    }
}
