//! What a receiver does with each record.

use std::mem;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;
use ringlog_benches::{KEYS, Payload, Verifier, payload};

/// One in this many keys has its order also checked across receivers.
const SHARED_KEY_STEP: usize = 16;

pub(crate) trait Handler: Send + 'static {
    type Output: Send;

    fn handle(&mut self, value: &Payload);

    /// Returns what the handler has found. It is called once, after the last record.
    fn finish(&mut self) -> Self::Output;
}

/// A handler that knows how many records it has received.
pub(crate) trait Counting: Handler {
    fn count(&self) -> u64;
}

/// The empty handler for a receiver that gets every record of one sender.
///
/// A ring takes only a few nanoseconds for a record, and so does a [`Verifier`]. This handler finds
/// the same errors with one store.
#[derive(Clone, Default)]
pub(crate) struct InOrder {
    next: u64,
    has_error: bool,
}

impl InOrder {
    /// Panics unless exactly the records `0..records` have arrived, intact and in order.
    pub(crate) fn verify(&self, records: u64) {
        assert!(
            !self.has_error,
            "a record was corrupt, lost, repeated or out of order"
        );
        assert_eq!(self.next, records, "the number of records is wrong");
    }
}

impl Handler for InOrder {
    type Output = Self;

    #[inline]
    fn handle(&mut self, value: &Payload) {
        if *value != payload(self.next) {
            self.has_error = true;
        }
        self.next = value.sequence.wrapping_add(1);
    }

    fn finish(&mut self) -> Self {
        self.clone()
    }
}

impl Counting for InOrder {
    #[inline]
    fn count(&self) -> u64 {
        self.next
    }
}

/// The empty handler for all other receivers.
impl Handler for Verifier {
    type Output = Self;

    #[inline]
    fn handle(&mut self, value: &Payload) {
        self.check(value);
    }

    fn finish(&mut self) -> Self {
        self.clone()
    }
}

impl Counting for Verifier {
    #[inline]
    fn count(&self) -> u64 {
        Self::count(self)
    }
}

/// A handler of a few lines, as an application would write it. It keeps the last price of each key,
/// and the number of one record in 1,000. The sequence number serves as the price.
#[derive(Clone)]
pub(crate) struct Prices {
    order: InOrder,
    by_key: Vec<u32>,
    sampled: Vec<u64>,
}

impl Prices {
    pub(crate) fn new() -> Self {
        Self {
            order: InOrder::default(),
            by_key: vec![0; KEYS as usize],
            sampled: Vec::new(),
        }
    }

    /// Panics unless the state is the result of exactly the records `0..records`.
    pub(crate) fn verify(&self, records: u64) {
        self.order.verify(records);
        assert_eq!(self.sampled, Vec::from_iter((0..records).step_by(1000)));

        for last in (records - KEYS..records).map(payload) {
            assert_eq!(u64::from(self.by_key[last.key as usize]), last.sequence);
        }
    }
}

impl Handler for Prices {
    type Output = Self;

    #[inline]
    fn handle(&mut self, value: &Payload) {
        self.order.handle(value);

        match u32::try_from(value.sequence) {
            Ok(price) => self.by_key[value.key as usize] = price,
            Err(_) => self.order.has_error = true,
        }
        if value.sequence.is_multiple_of(1000) {
            self.sampled.push(value.sequence);
        }
    }

    fn finish(&mut self) -> Self {
        self.clone()
    }
}

impl Counting for Prices {
    #[inline]
    fn count(&self) -> u64 {
        self.order.count()
    }
}

/// Notes when a handler starts and finishes a range of the records.
#[derive(Clone)]
pub(crate) struct Timed<H> {
    handler: H,
    /// The count at which the clock is read next.
    next_reading: u64,
    end: u64,
    readings: Vec<Instant>,
}

impl<H> Timed<H> {
    /// The range must not start at zero.
    pub(crate) fn new(handler: H, measured: Range<u64>) -> Self {
        Self {
            handler,
            next_reading: measured.start,
            end: measured.end,
            readings: Vec::new(),
        }
    }

    #[cold]
    fn read_clock(&mut self) {
        self.readings.push(Instant::now());
        self.next_reading = self.end;
    }
}

impl<H: Counting> Handler for Timed<H> {
    type Output = (H::Output, Vec<Instant>);

    #[inline]
    fn handle(&mut self, value: &Payload) {
        self.handler.handle(value);
        if self.handler.count() == self.next_reading {
            self.read_clock();
        }
    }

    fn finish(&mut self) -> Self::Output {
        (self.handler.finish(), mem::take(&mut self.readings))
    }
}

/// Notes when each record arrives.
#[derive(Default)]
pub(crate) struct ArrivalLog {
    check: InOrder,
    times: Vec<Instant>,
}

impl ArrivalLog {
    pub(crate) fn new(records: u64) -> Self {
        Self {
            check: InOrder::default(),
            times: vec![Instant::now(); records as usize],
        }
    }

    /// Returns the number of records that have arrived.
    #[inline]
    pub(crate) fn count(&self) -> u64 {
        self.check.count()
    }

    pub(crate) fn verified(self) -> Vec<Instant> {
        self.check.verify(self.times.len() as u64);
        self.times
    }
}

impl Handler for ArrivalLog {
    type Output = Self;

    #[inline]
    fn handle(&mut self, value: &Payload) {
        self.times[self.check.count() as usize] = Instant::now();
        self.check.handle(value);
    }

    fn finish(&mut self) -> Self {
        mem::take(self)
    }
}

/// Keeps the thread busy for this long.
pub(crate) fn spin_for(duration: Duration) {
    let end = Instant::now() + duration;
    while Instant::now() < end {}
}

/// Keeps the thread busy for about a microsecond.
pub(crate) fn work() {
    spin_for(Duration::from_micros(1));
}

/// Checks each record, and then keeps the thread busy for this long.
#[derive(Clone)]
pub(crate) struct WithWork(pub(crate) Verifier, pub(crate) Duration);

impl Handler for WithWork {
    type Output = Verifier;

    fn handle(&mut self, value: &Payload) {
        self.0.check(value);
        spin_for(self.1);
    }

    fn finish(&mut self) -> Verifier {
        self.0.clone()
    }
}

/// Returns the key of a record in the scenarios for key order, which is below `keys`.
///
/// The keys are in a pseudorandom order. If they took turns, a queue would never hold two records
/// of one key.
#[inline]
pub(crate) fn order_key(value: &Payload, keys: u32) -> u64 {
    let random = value.hash.wrapping_mul(value.hash) >> 32;

    // A division would take a large part of the time that is measured.
    (random * u64::from(keys)) >> 32
}

/// Checks that the records of each [key](order_key) arrive in order.
///
/// Each clone checks every key among its own records. Together they check only some of the keys,
/// because state that moves between cores would cost more than the queues that are measured.
#[derive(Clone)]
pub(crate) struct KeyOrder {
    verifier: Verifier,
    keys: u32,
    /// The lowest sequence number that each key can still deliver to this receiver.
    next: Vec<u64>,
    /// The same for all receivers together.
    shared_next: Arc<[CachePadded<AtomicU64>]>,
    work: Duration,
}

impl KeyOrder {
    pub(crate) fn new(keys: u32, work: Duration) -> Self {
        Self {
            verifier: Verifier::new(1),
            keys,
            next: vec![0; keys as usize],
            shared_next: (0..keys)
                .step_by(SHARED_KEY_STEP)
                .map(|_| CachePadded::default())
                .collect(),
            work,
        }
    }
}

impl Handler for KeyOrder {
    type Output = Verifier;

    #[inline]
    fn handle(&mut self, value: &Payload) {
        let key = order_key(value, self.keys) as usize;
        let mut is_in_order = value.sequence >= self.next[key];
        self.next[key] = value.sequence + 1;

        // A correct queue orders the calls for one key, so this needs no ordering of its own.
        if key.is_multiple_of(SHARED_KEY_STEP) {
            let next = &self.shared_next[key / SHARED_KEY_STEP];
            is_in_order &= value.sequence >= next.swap(value.sequence + 1, Relaxed);
        }
        self.verifier.check_with_order(value, is_in_order);

        if !self.work.is_zero() {
            spin_for(self.work);
        }
    }

    fn finish(&mut self) -> Verifier {
        self.verifier.clone()
    }
}
