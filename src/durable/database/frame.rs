//! The form in which the database stores a row.
//!
//! ```text
//! magic:4  key_len:u32  value_len:u32  transaction:u64  key  value  checksum:u64
//! ```
//!
//! The numbers are little-endian, and the checksum covers everything before it. A frame repeats its
//! key, so that a salvage can find and identify it without the B-tree.

use xxhash_rust::xxh3::xxh3_64;

/// The first bytes of a frame. The last one is the version of the format.
pub(super) const MAGIC: [u8; 4] = *b"\xd9RL\x02";

pub(super) const HEADER_LEN: usize = 20;
const CHECKSUM_LEN: usize = size_of::<u64>();

/// The bytes that a frame needs besides its key and value.
pub(super) const OVERHEAD: usize = HEADER_LEN + CHECKSUM_LEN;

pub(super) struct Frame<'a> {
    /// The number of the transaction that has written the row.
    pub(super) transaction: u64,
    pub(super) key: &'a [u8],
    pub(super) value: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Replaces the contents of `bytes` with this frame.
    pub(super) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.clear();
        bytes.extend(MAGIC);
        bytes.extend((self.key.len() as u32).to_le_bytes());
        bytes.extend((self.value.len() as u32).to_le_bytes());
        bytes.extend(self.transaction.to_le_bytes());
        bytes.extend_from_slice(self.key);
        bytes.extend_from_slice(self.value);

        let checksum = xxh3_64(bytes);
        bytes.extend(checksum.to_le_bytes());
    }

    /// Returns the frame that `bytes` consist of, unless it is damaged.
    pub(super) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (checked, checksum) = bytes.split_last_chunk()?;
        let header = Header::decode(checked)?;

        let is_intact = header.frame_len() == bytes.len() as u64
            && xxh3_64(checked) == u64::from_le_bytes(*checksum);
        if !is_intact {
            return None;
        }

        let (key, value) = checked[HEADER_LEN..].split_at(header.key_len as usize);
        Some(Self {
            transaction: header.transaction,
            key,
            value,
        })
    }
}

/// The start of a frame, which has not been verified.
pub(super) struct Header {
    key_len: u32,
    value_len: u32,
    transaction: u64,
}

impl Header {
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (key_len, rest) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (value_len, rest) = rest.split_first_chunk()?;

        Some(Self {
            key_len: u32::from_le_bytes(*key_len),
            value_len: u32::from_le_bytes(*value_len),
            transaction: u64::from_le_bytes(*rest.first_chunk()?),
        })
    }

    pub(super) fn frame_len(&self) -> u64 {
        u64::from(self.key_len) + u64::from(self.value_len) + OVERHEAD as u64
    }
}
