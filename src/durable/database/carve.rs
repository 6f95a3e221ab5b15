//! Finding the rows of a damaged file without its B-tree.
//!
//! This searches the whole file for intact frames, a technique that is known as file carving. Free
//! pages have earlier versions of rows, and the version of the latest committed transaction wins. If
//! that version is damaged, an earlier one can take its place.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use super::directory::{Access, LockedFile};
use super::file::{BLOCK_LEN, io_error};
use super::frame::{self, Frame, Header};
use super::history::{self, History};
use super::unsynced::FileHeader;
use crate::error::{StorageError, StorageErrorKind};

/// The bytes that the search reads at once.
const WINDOW_LEN: u64 = 1 << 20;

/// The latest intact version of each row, including rows that had been removed.
pub(crate) struct CarvedRows {
    file: LockedFile,
    rows: BTreeMap<Vec<u8>, Location>,
}

#[derive(Clone, Copy)]
struct Location {
    transaction: u64,
    start: u64,
    len: u64,
}

impl CarvedRows {
    /// Searches the data file of `directory`, and calls `report` with the bytes searched so far and
    /// their total.
    ///
    /// If the file was not closed, its last transaction may be incomplete. The rows of that
    /// transaction whose keys match `needs_whole_transaction` are then left out.
    pub(crate) fn search(
        directory: &Path,
        needs_whole_transaction: impl Fn(&[u8]) -> bool,
        report: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, StorageError> {
        let file = LockedFile::open(directory, Access::Read)?;
        let found = find_frames(&file, report)?;

        // Every version of the history may list other aborted transactions.
        let mut aborted = BTreeSet::new();
        for (_, location) in found.iter().filter(|(key, _)| key == history::KEY) {
            let history = read_value(&file, location).and_then(|value| History::decode(&value));
            aborted.extend(history.unwrap_or_default().aborted);
        }

        let was_closed = FileHeader::shows_close(&read_readable(&file, 0, BLOCK_LEN as u64));
        let last = found.iter().map(|(_, location)| location.transaction).max();
        let uncertain = last.filter(|_| !was_closed);

        let mut rows = BTreeMap::<_, Location>::new();
        for (key, location) in found {
            if aborted.contains(&location.transaction) {
                continue;
            }
            if Some(location.transaction) == uncertain && needs_whole_transaction(&key) {
                continue;
            }

            let latest = rows.entry(key).or_insert(location);
            if location.transaction > latest.transaction {
                *latest = location;
            }
        }

        if rows.is_empty() {
            let details = format!("{}: it has no row in this version's format", file.name);
            return Err(StorageError::new(StorageErrorKind::UnknownVersion, details));
        }

        rows.remove(history::KEY);
        Ok(Self { file, rows })
    }

    /// Returns those of `keys` that have a row, in order.
    pub(crate) fn keys(&self, keys: Range<Vec<u8>>) -> impl Iterator<Item = &[u8]> {
        self.rows.range(keys).map(|(key, _)| &key[..])
    }

    /// Returns the number of the transaction that has written a row.
    pub(crate) fn transaction(&self, key: &[u8]) -> Option<u64> {
        Some(self.rows.get(key)?.transaction)
    }

    pub(crate) fn value(&self, key: &[u8]) -> Option<Vec<u8>> {
        read_value(&self.file, self.rows.get(key)?)
    }
}

fn read_value(file: &LockedFile, location: &Location) -> Option<Vec<u8>> {
    let bytes = read_readable(file, location.start, location.len);

    Some(Frame::decode(&bytes)?.value.to_vec())
}

fn find_frames(
    file: &LockedFile,
    report: &mut dyn FnMut(u64, u64),
) -> Result<Vec<(Vec<u8>, Location)>, StorageError> {
    let file_len = file.backend.len();
    let file_len = file_len.map_err(|error| io_error(&file.name, &error.into()))?;

    let mut found = Vec::new();
    let mut next = 0;

    while next < file_len {
        // The window includes the header of a frame that starts at its last byte.
        let window_start = next;
        let window_end = file_len.min(window_start + WINDOW_LEN);
        let len = (window_end + frame::HEADER_LEN as u64).min(file_len) - window_start;
        let window = read_readable(file, window_start, len);

        while next < window_end {
            let header = Header::decode(&window[(next - window_start) as usize..]);
            let len = header.map(|header| header.frame_len());
            let intact = match len {
                Some(len) if len <= file_len - next => verify(file, next, len),
                _ => None,
            };

            // A payload can look like a frame, so the search skips the contents of an intact one.
            match intact {
                Some((key, location)) => {
                    next += location.len;
                    found.push((key, location));
                }
                None => next += 1,
            }
        }

        report(next, file_len);
    }

    Ok(found)
}

/// Returns the key and the location of the frame at `start`, if that is intact.
fn verify(file: &LockedFile, start: u64, len: u64) -> Option<(Vec<u8>, Location)> {
    let bytes = read_readable(file, start, len);
    let frame = Frame::decode(&bytes)?;

    let location = Location {
        transaction: frame.transaction,
        start,
        len,
    };
    Some((frame.key.to_vec(), location))
}

/// Reads `len` bytes, with zeros for the blocks that the disk cannot read.
fn read_readable(file: &LockedFile, start: u64, len: u64) -> Vec<u8> {
    let mut bytes = vec![0; len as usize];
    if file.backend.read(start, &mut bytes).is_ok() {
        return bytes;
    }

    let mut offset = start;
    let mut rest = &mut bytes[..];
    while !rest.is_empty() {
        let rest_of_block = BLOCK_LEN - (offset % BLOCK_LEN as u64) as usize;
        let len = rest.len().min(rest_of_block);
        let (block, later) = rest.split_at_mut(len);

        if file.backend.read(offset, block).is_err() {
            block.fill(0);
        }
        offset += len as u64;
        rest = later;
    }
    bytes
}
