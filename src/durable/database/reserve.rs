//! The space that lets a full disk be opened and drained.
//!
//! Every transaction writes new pages before it frees old ones, so even recovery, an acknowledgement
//! and a removal need free space. A second file therefore occupies some.
//!
//! # Protocol
//!
//! 1. Before the data file is opened, the reserve is extended beyond its size, and then cut to it.
//! 2. If the disk has no room for that, the reserve is emptied. The writer then stops publishers, so
//!    that new records do not use its space, and repeats step 1 from time to time.
//!
//! The file is never read or synced. If a crash shortens it, the next step 1 extends it again.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use redb::{BackendError, StorageBackend};

use super::directory::RESERVE_FILE;
use super::file::io_error;
use crate::trace;

const RESERVE_LEN: u64 = 4 << 20;

/// The space that must be free besides the reserve. With less, the next records would fill the disk.
const MARGIN_LEN: u64 = 1 << 20;

/// This is as much as file systems compress at once.
const WRITE_LEN: usize = 128 * 1024;

pub(super) struct Reserve {
    file: Arc<dyn StorageBackend>,
    /// Whether the disk was full at the last attempt. It orders nothing.
    is_released: AtomicBool,
}

impl Reserve {
    pub(super) fn new(file: Arc<dyn StorageBackend>) -> Self {
        let reserve = Self {
            file,
            is_released: AtomicBool::new(false),
        };

        reserve.restore();
        reserve
    }

    pub(super) fn is_released(&self) -> bool {
        self.is_released.load(Relaxed)
    }

    /// Occupies the space, or frees all of it if the disk is full.
    pub(super) fn restore(&self) {
        use io::ErrorKind::{QuotaExceeded, StorageFull};

        let Err(error) = self.fill().map_err(io::Error::from) else {
            self.is_released.store(false, Relaxed);
            return;
        };

        // If this fails too, the data file's own writes report the error.
        _ = self.file.set_len(0);

        // After any other error the data file may still have room, so publishers continue.
        let is_full = matches!(error.kind(), StorageFull | QuotaExceeded);
        if !self.is_released.swap(is_full, Relaxed) {
            trace::storage_failed(&io_error(RESERVE_FILE, &error));
        }
    }

    fn fill(&self) -> Result<(), BackendError> {
        // A file system that compresses would give zeros no space.
        let mut noise = vec![0; WRITE_LEN];
        fastrand::Rng::with_seed(0).fill(&mut noise);

        let start = self.file.len()?.min(RESERVE_LEN);
        for offset in (start..RESERVE_LEN + MARGIN_LEN).step_by(WRITE_LEN) {
            self.file.write(offset, &noise)?;
        }

        self.file.set_len(RESERVE_LEN)
    }
}
