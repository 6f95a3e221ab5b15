//! The store's own row, which numbers the transactions.
//!
//! A crash can leave the rows of a transaction that was never committed in free pages, where a
//! salvage would find them. Opening a file that was not closed therefore skips that transaction's
//! number, and lists it as aborted.

use serde::{Deserialize, Serialize};

/// The key of the row. No other row has an empty key.
pub(super) const KEY: &[u8] = &[];

/// The most aborted transactions that are listed. The pages of older ones have been used again.
const MAX_ABORTED: usize = 64;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct History {
    /// The number of the last transaction.
    pub(super) last: u64,
    pub(super) aborted: Vec<u64>,
}

impl History {
    /// Notes that the transaction after the last one may have begun, and is not committed.
    pub(super) fn abort_next(&mut self) {
        self.last += 1;
        self.aborted.push(self.last);

        if self.aborted.len() > MAX_ABORTED {
            self.aborted.remove(0);
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).expect("numbers can be encoded")
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok()
    }
}
