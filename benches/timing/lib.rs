//! What the timing benchmarks share: the payload, the check of what was received, and the results.

pub mod results;
pub mod workload;

use std::time::Duration;

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::{Deserialize, Serialize};

/// The payload of a record, with 32 bytes.
///
/// It is a struct, as most payloads are, because the compiler copies an array in a different way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    /// The number of the record, from which the other fields are derived.
    pub sequence: u64,
    /// One of [`KEYS`] keys.
    pub key: u64,
    /// A hash of the sequence number.
    pub hash: u64,
    /// The bitwise complement of the sequence number.
    pub complement: u64,
}

const _: () = assert!(size_of::<Payload>() == 32);

impl Payload {
    /// Returns the fields in the order of their declaration.
    #[inline]
    pub fn to_words(self) -> [u64; 4] {
        [self.sequence, self.key, self.hash, self.complement]
    }

    /// The inverse of [`to_words`](Self::to_words).
    #[inline]
    pub fn from_words([sequence, key, hash, complement]: [u64; 4]) -> Self {
        Self {
            sequence,
            key,
            hash,
            complement,
        }
    }

    /// Encodes the payload.
    #[inline]
    pub fn to_bytes(self) -> [u8; 32] {
        let words = self.to_words().map(u64::to_le_bytes);
        words.as_flattened().try_into().unwrap()
    }

    /// Decodes the first 32 bytes, and panics if there are fewer.
    #[inline]
    pub fn from_bytes(bytes: &[u8]) -> Self {
        let word = |index: usize| u64::from_le_bytes(bytes[8 * index..][..8].try_into().unwrap());
        Self::from_words(std::array::from_fn(word))
    }
}

/// The longest time that a benchmark waits before it fails.
pub const WATCHDOG: Duration = Duration::from_secs(60);

/// The number of distinct keys.
pub const KEYS: u64 = 16;

/// Returns the payload with the sequence number `n`.
#[inline]
pub fn payload(n: u64) -> Payload {
    Payload {
        sequence: n,
        key: n % KEYS,
        hash: n.wrapping_mul(0x9e37_79b9_7f4a_7c15),
        complement: !n,
    }
}

/// Returns the payloads that one of several producers sends. Together they send `0..records`.
#[inline]
pub fn payloads(producer: u64, producers: u64, records: u64) -> impl Iterator<Item = Payload> {
    (producer..records).step_by(producers as usize).map(payload)
}

/// Checks the order and the contents of the records that one consumer receives.
///
/// It notes an error instead of panicking, because a panic in a handler is only a nack.
#[derive(Clone, Debug)]
pub struct Verifier {
    stream_mask: u64,
    /// The lowest sequence number that each stream can still deliver.
    next: [u64; KEYS as usize],
    count: u64,
    /// The exclusive or of the hash of every record.
    checksum: u64,
    has_error: bool,
}

impl Verifier {
    /// Creates a verifier that requires increasing sequence numbers among the records with the same
    /// remainder modulo `streams`, which is the number of producers or keys.
    pub fn new(streams: u64) -> Self {
        assert!(streams.is_power_of_two() && streams <= KEYS);
        let next = [0; KEYS as usize];
        Self {
            stream_mask: streams - 1,
            next,
            count: 0,
            checksum: 0,
            has_error: false,
        }
    }

    /// Checks and counts one record.
    #[inline]
    pub fn check(&mut self, record: &Payload) {
        let n = record.sequence;
        let next = &mut self.next[((n & self.stream_mask) % KEYS) as usize];
        let is_in_order = n >= *next;
        *next = n.wrapping_add(1);

        self.check_with_order(record, is_in_order);
    }

    /// Checks and counts one record whose order the caller has checked.
    #[inline]
    pub fn check_with_order(&mut self, record: &Payload, is_in_order: bool) {
        let expected = payload(record.sequence);
        self.has_error |= !is_in_order || *record != expected;
        self.count += 1;
        self.checksum ^= expected.hash;
    }

    /// Returns the number of records received.
    pub fn count(&self) -> u64 {
        self.count
    }
}

/// Panics unless the members of a group together received the records `0..records` intact and in
/// order, apart from `dropped` of them.
pub fn verify(members: &[Verifier], records: u64, dropped: u64) {
    for member in members {
        assert!(
            !member.has_error,
            "a record was corrupt, repeated or out of order"
        );
        assert!(
            member.next.iter().all(|&next| next <= records),
            "a record was never sent"
        );
    }
    let received: u64 = members.iter().map(Verifier::count).sum();
    assert_eq!(
        received + dropped,
        records,
        "the number of records is wrong"
    );
    if dropped == 0 {
        let sent = (0..records).fold(0, |checksum, n| checksum ^ payload(n).hash);
        let received = members
            .iter()
            .fold(0, |checksum, member| checksum ^ member.checksum);
        assert_eq!(received, sent, "a record replaced another");
    }
}

/// Returns a progress bar with a message. It disappears when it is dropped.
pub fn progress_bar(steps: u64) -> ProgressBar {
    let style = ProgressStyle::with_template("{elapsed:>4} {bar:30} {pos}/{len} {msg}").unwrap();
    ProgressBar::new(steps)
        .with_style(style)
        .with_finish(ProgressFinish::AndClear)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_accepted(members: &[&[Payload]]) -> bool {
        let mut verifiers = vec![Verifier::new(1); members.len()];
        for (verifier, records) in verifiers.iter_mut().zip(members) {
            records.iter().for_each(|record| verifier.check(record));
        }
        std::panic::catch_unwind(|| verify(&verifiers, 3, 0)).is_ok()
    }

    #[test]
    fn verify_rejects_loss_duplication_reordering_and_corruption() {
        let [a, b, c] = [0, 1, 2].map(payload);
        assert!(is_accepted(&[&[a, b, c]]) && is_accepted(&[&[a, c], &[b]]));
        assert!(!is_accepted(&[&[b, c]]));
        assert!(!is_accepted(&[&[a, c], &[c]]));
        assert!(!is_accepted(&[&[a, c, b]]));
        assert!(!is_accepted(&[&[a, Payload { complement: 0, ..b }, c]]));
    }
}
