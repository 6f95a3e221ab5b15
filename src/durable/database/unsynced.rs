//! The list of the pages that a header needs and that may not be on disk.
//!
//! When a sync fails, Linux marks the pages that it could not write as clean and keeps them in its
//! cache. Reads return the new contents, and later syncs succeed without writing them. A broker
//! that opens the file would find the failed transaction complete and build on it, and the next
//! restart of the machine would leave holes in the B-tree.
//!
//! # Protocol
//!
//! 1. Each header is written together with the list of the pages that have been written since the
//!    last successful sync. The list is in the rest of the header's block, which redb does not use.
//! 2. Before anything else, opening writes the listed pages and the header again, and syncs them.
//!
//! # Invariant
//!
//! Every page that a header refers to is on disk, or is in the list of that header. This holds for
//! the header in the cache as well as for the one on disk, because a file is not written after a
//! failed sync until step 2 has succeeded.
//!
//! A checksum ties the list to its header. If it does not match, because the write was torn, and the
//! file was not closed, step 2 covers the whole file.
//!
//! # Layout
//!
//! ```text
//! redb's header  transaction  checksum  count  (start  end)...  checksum
//! ```
//!
//! Each field after redb's header is a little-endian `u64`. The first checksum covers the number of
//! the header's transaction, and the second one covers everything before it.

use std::ops::Range;

use rangemap::RangeSet;
use xxhash_rust::xxh3::xxh3_64;

/// The size of redb's file header.
const HEADER_LEN: usize = 320;
/// The start of redb's file header.
const MAGIC: &[u8] = b"redb";
/// The position of the header's flags, and the flag that is set while the file is open.
const FLAGS_OFFSET: usize = 9;
const RECOVERY_REQUIRED: u8 = 2;

/// The most ranges in a list. With two words for each and four more, it fits the block.
const MAX_RANGES: usize = 232;
const WORD_LEN: usize = size_of::<u64>();
const LIST_OFFSET: usize = HEADER_LEN + 2 * WORD_LEN;

/// The byte ranges of the pages that have been written since the last sync.
#[derive(Default)]
pub(super) struct UnsyncedPages(RangeSet<u64>);

impl UnsyncedPages {
    pub(super) fn insert(&mut self, bytes: Range<u64>) {
        self.0.insert(bytes);
    }

    /// Appends `transaction` and the list to `header`. If there are too many ranges, it joins those
    /// that are closest.
    pub(super) fn append_to(mut self, header: &mut Vec<u8>, transaction: u64) {
        debug_assert_eq!(header.len(), HEADER_LEN);

        let excess = self.0.len().saturating_sub(MAX_RANGES);
        if excess > 0 {
            let neighbors = self.0.iter().zip(self.0.iter().skip(1));
            let mut gaps = Vec::from_iter(neighbors.map(|(low, high)| low.end..high.start));
            gaps.sort_by_key(|gap| gap.end - gap.start);
            self.0.extend(gaps.into_iter().take(excess));
        }

        let number = transaction.to_le_bytes();
        header.extend(number);
        header.extend(xxh3_64(&number).to_le_bytes());

        header.extend((self.0.len() as u64).to_le_bytes());
        for range in self.0 {
            header.extend(range.start.to_le_bytes());
            header.extend(range.end.to_le_bytes());
        }
        header.extend(xxh3_64(header).to_le_bytes());
    }
}

/// What the first block of the file says about its last transaction.
pub(super) struct FileHeader {
    pub(super) was_left_open: bool,
    /// The number of the last transaction that began to commit, or zero if that is damaged.
    pub(super) transaction: u64,
    /// The byte ranges that opening must write again. They can extend beyond the end of the file.
    pub(super) unsynced: Vec<Range<u64>>,
}

impl FileHeader {
    /// Returns `true` if the first block of a file is a header, and says that the file was closed.
    pub(super) fn shows_close(block: &[u8]) -> bool {
        block.starts_with(MAGIC) && block[FLAGS_OFFSET] & RECOVERY_REQUIRED == 0
    }

    pub(super) fn parse(block: &[u8]) -> Self {
        let was_left_open =
            block.starts_with(MAGIC) && block[FLAGS_OFFSET] & RECOVERY_REQUIRED != 0;

        let (words, _) = block[HEADER_LEN..].as_chunks::<WORD_LEN>();
        let has_number = xxh3_64(&words[0]).to_le_bytes() == words[1];
        let transaction = if has_number {
            u64::from_le_bytes(words[0])
        } else {
            0
        };

        let mut unsynced = Vec::new();
        if was_left_open {
            match parse_list(block) {
                Some(ranges) => {
                    unsynced = ranges;
                    unsynced.push(0..block.len() as u64);
                }
                None => unsynced.push(0..u64::MAX),
            }
        }

        Self {
            was_left_open,
            transaction,
            unsynced,
        }
    }
}

/// Returns the list that follows the header, unless it is missing or damaged.
fn parse_list(block: &[u8]) -> Option<Vec<Range<u64>>> {
    let (words, _) = block[LIST_OFFSET..].as_chunks::<WORD_LEN>();
    let mut words = words.iter().map(|word| u64::from_le_bytes(*word));

    let mut ranges = Vec::new();
    for _ in 0..words.next()? {
        ranges.push(words.next()?..words.next()?);
    }

    let checked_len = LIST_OFFSET + (1 + 2 * ranges.len()) * WORD_LEN;
    let is_intact = words.next()? == xxh3_64(&block[..checked_len]);
    is_intact.then_some(ranges)
}
