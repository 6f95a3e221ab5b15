//! An in-memory disk that can lose power.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::{fmt, io, mem};

use rangemap::RangeSet;
use redb::{BackendError, StorageBackend};

use crate::durable::StorageConfig;
use crate::durable::database::RedbStore;
use crate::error::{StorageError, StorageErrorKind};

/// The unit that a power failure keeps or loses as a whole.
const SECTOR_LEN: usize = 512;

/// An in-memory disk for testing how durable topics recover from crashes and disk errors.
///
/// The disk keeps synced data permanently. A power failure keeps a random part of the data that
/// was written after the last sync. Clones share the disk, and one broker at a time can have it
/// open. This type needs the `durable` feature.
///
/// # Examples
///
/// ```
/// use ringlog::config::BrokerConfig;
/// use ringlog::testing::SimulatedDisk;
/// use ringlog::{Broker, TopicConfig};
///
/// let disk = SimulatedDisk::new(7);
/// let config = TopicConfig::<u64>::new().durable();
/// let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new())?;
/// let payments = broker.create_topic("payments", config.clone())?;
/// payments.publish(250)?;
///
/// disk.cut_power();
/// assert!(payments.publish(100).is_err());
///
/// // Only the first record has survived.
/// let broker = Broker::open_with_config(disk.restart().storage(), BrokerConfig::new())?;
/// let payments = broker.create_topic("payments", config)?;
/// assert_eq!(payments.stats().partitions[0].end, 1);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone)]
pub struct SimulatedDisk(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// Notified when a read or a sync pauses or resumes, and when the power fails.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    seed: u64,
    /// The contents that reads return, as if from the operating system's cache. This is `synced`
    /// with the `unsynced` operations applied, plus the writes that a failed sync has lost.
    current: Vec<u8>,
    synced: Vec<u8>,
    unsynced: Vec<Operation>,
    space: Space,
    /// Whether the data file has been created completely.
    is_created: bool,
    is_open: bool,
    is_off: bool,
    operations_until_off: Option<u64>,
    write_error: Option<io::ErrorKind>,
    syncs_until_failure: Option<u64>,
    failing_reads: u64,
    pauses_reads: bool,
    paused_reads: usize,
    ignores_syncs: bool,
    pauses_syncs: bool,
    paused_syncs: usize,
    syncs: u64,
    bytes_read: u64,
}

/// The space that the files use. A crash frees none of it.
#[derive(Clone, Default)]
struct Space {
    limit: Option<u64>,
    /// The bytes of the data file that have been written. Its other bytes need no space.
    written: RangeSet<u64>,
    reserve_len: u64,
}

impl Space {
    fn used(&self) -> u64 {
        let written = self.written.iter().map(|bytes| bytes.end - bytes.start);

        written.sum::<u64>() + self.reserve_len
    }

    /// Fails unless this many more bytes fit.
    fn check(&self, len: u64) -> io::Result<()> {
        match self.limit {
            Some(limit) if len > 0 && self.used() + len > limit => {
                Err(io::ErrorKind::StorageFull.into())
            }
            _ => Ok(()),
        }
    }

    /// Takes or frees the space for an operation on the data file.
    fn apply(&mut self, operation: &Operation) -> io::Result<()> {
        match *operation {
            Operation::Write(offset, ref data) => {
                let bytes = offset as u64..(offset + data.len()) as u64;
                let new = self.written.gaps(&bytes).map(|gap| gap.end - gap.start);

                self.check(new.sum())?;
                self.written.insert(bytes);
            }
            Operation::Resize(len) => self.written.remove(len as u64..u64::MAX),
        }
        Ok(())
    }
}

enum Operation {
    /// Writes the bytes at an offset.
    Write(usize, Vec<u8>),
    /// Sets the length of the file.
    Resize(usize),
}

impl SimulatedDisk {
    /// Creates an empty disk. The seed determines which unsynced data survives a power failure.
    pub fn new(seed: u64) -> Self {
        Self::from_state(State {
            seed,
            ..State::default()
        })
    }

    /// Lets `operations` more writes, syncs and resizes succeed. The power fails during the next
    /// one, with the effect of [`cut_power`](Self::cut_power).
    pub fn cut_power_after(&self, operations: u64) {
        self.state().operations_until_off = Some(operations);
    }

    /// Makes every later operation fail, as well as the syncs that are paused.
    pub fn cut_power(&self) {
        self.state().is_off = true;
        self.0.changed.notify_all();
    }

    /// Cuts the power if it is still on, and returns a working disk with the data that survived.
    ///
    /// The new disk has the synced contents and a random subset of the unsynced 512-byte sectors
    /// and changes of length. It inherits none of the faults of this disk, which stays off.
    #[must_use]
    pub fn restart(&self) -> Self {
        self.cut_power();

        let state = self.state();
        let mut rng = fastrand::Rng::with_seed(state.seed);
        let contents = state.surviving_contents(&mut rng);

        Self::from_state(State {
            seed: rng.u64(..),
            current: contents.clone(),
            synced: contents,
            space: state.space.clone(),
            is_created: state.is_created,
            ..State::default()
        })
    }

    /// Makes later writes and resizes fail with `kind`, such as [`io::ErrorKind::StorageFull`].
    /// Reads still succeed.
    pub fn fail_with(&self, kind: io::ErrorKind) {
        self.state().write_error = Some(kind);
    }

    /// Lets `syncs` more syncs succeed, and makes the next one fail. Later syncs succeed again.
    ///
    /// The failure has the effect that it has on Linux. A random part of the unsynced data does not
    /// reach the disk, and no later sync stores it unless it is written again. Reads still return
    /// that data until the disk is [restarted](Self::restart).
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::config::BrokerConfig;
    /// use ringlog::testing::SimulatedDisk;
    /// use ringlog::{Broker, TopicConfig};
    ///
    /// let disk = SimulatedDisk::new(7);
    /// let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new())?;
    /// let payments = broker.create_topic("payments", TopicConfig::<u64>::new().durable())?;
    /// payments.flush()?;
    ///
    /// disk.fail_sync_after(0);
    /// assert!(payments.publish(250).is_err());
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn fail_sync_after(&self, syncs: u64) {
        self.state().syncs_until_failure = Some(syncs);
    }

    /// Makes the next `reads` reads fail. Later ones succeed again. The database has a
    /// [cache](StorageConfig::cache_bytes), so not every record that a group reads causes one.
    pub fn fail_reads(&self, reads: u64) {
        self.state().failing_reads = reads;
    }

    /// Returns the settings with which
    /// [`Broker::open_with_config`](crate::Broker::open_with_config) stores its topics on this
    /// disk.
    pub fn storage(&self) -> StorageConfig {
        let disk = self.clone();
        StorageConfig::with_store(move |config| {
            if config.must_exist && !disk.state().is_created {
                let details = "the simulated disk is empty";
                return Err(StorageError::new(StorageErrorKind::NotFound, details));
            }

            Ok(Arc::new(disk.open(config.cache_bytes)?))
        })
    }

    pub(crate) fn open(&self, cache_bytes: usize) -> Result<RedbStore, StorageError> {
        let mut state = self.state();
        if state.is_open {
            return Err(StorageError::new(
                StorageErrorKind::Locked,
                "the simulated disk is open",
            ));
        }
        state.is_open = true;

        if !state.is_created {
            // A directory also discards a data file whose creation was interrupted.
            state.current.clear();
            state.synced.clear();
            state.unsynced.clear();
        }
        drop(state);

        let backend = Backend { disk: self.clone() };
        let reserve = Arc::new(ReserveFile { disk: self.clone() });
        let store = RedbStore::with_backend(backend, Some(reserve), cache_bytes)?;
        self.state().is_created = true;
        Ok(store)
    }

    fn from_state(state: State) -> Self {
        Self(Arc::new(Shared {
            state: Mutex::new(state),
            changed: Condvar::new(),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until `condition` holds or the power fails.
    fn wait_until<'a>(
        &self,
        state: MutexGuard<'a, State>,
        condition: impl Fn(&State) -> bool,
    ) -> MutexGuard<'a, State> {
        let result = self
            .0
            .changed
            .wait_while(state, |state| !state.is_off && !condition(state));
        result.unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a write, sync or resize, and fails if the power is off.
    fn count_operation(&self, state: &mut State) -> io::Result<()> {
        match &mut state.operations_until_off {
            Some(0) => {
                state.is_off = true;
                self.0.changed.notify_all();
            }
            Some(operations) => *operations -= 1,
            None => {}
        }
        state.check_power()
    }

    fn modify(&self, operation: Operation) -> Result<(), BackendError> {
        let mut state = self.state();
        self.count_operation(&mut state)?;
        if let Some(kind) = state.write_error {
            return Err(io::Error::from(kind).into());
        }

        state.space.apply(&operation)?;
        operation.apply(&mut state.current);
        state.unsynced.push(operation);
        Ok(())
    }
}

/// These are for ringlog's own tests, because they depend on when the storage reads and syncs.
#[doc(hidden)]
impl SimulatedDisk {
    /// Makes the disk full once its files use `bytes` more than now. A restart keeps that limit.
    pub fn set_free_space(&self, bytes: u64) {
        let space = &mut self.state().space;
        space.limit = Some(space.used().saturating_add(bytes));
    }

    /// Makes reads block until [`resume_reads`](Self::resume_reads) is called or the power fails.
    pub fn pause_reads(&self) {
        self.state().pauses_reads = true;
    }

    /// Lets paused and later reads complete.
    pub fn resume_reads(&self) {
        self.state().pauses_reads = false;
        self.0.changed.notify_all();
    }

    /// Blocks until a read is paused by [`pause_reads`](Self::pause_reads) or the power fails.
    pub fn wait_for_paused_read(&self) {
        let is_paused = |state: &State| state.pauses_reads && state.paused_reads > 0;
        drop(self.wait_until(self.state(), is_paused));
    }

    /// Makes syncs block until [`resume_syncs`](Self::resume_syncs) is called or the power fails.
    pub fn pause_syncs(&self) {
        self.state().pauses_syncs = true;
    }

    /// Lets paused and later syncs complete.
    pub fn resume_syncs(&self) {
        self.state().pauses_syncs = false;
        self.0.changed.notify_all();
    }

    /// Blocks until a sync is paused by [`pause_syncs`](Self::pause_syncs) or the power fails.
    pub fn wait_for_paused_sync(&self) {
        let is_paused = |state: &State| state.pauses_syncs && state.paused_syncs > 0;
        drop(self.wait_until(self.state(), is_paused));
    }

    /// Makes later syncs report success without making anything permanent.
    ///
    /// A test of recovery should fail on such a disk, which shows that it can detect lost data.
    pub fn ignore_syncs(&self) {
        self.state().ignores_syncs = true;
    }

    /// Returns the number of bytes that have been read since the last restart.
    pub fn bytes_read(&self) -> u64 {
        self.state().bytes_read
    }

    /// Returns the number of syncs that have reported success.
    pub fn syncs(&self) -> u64 {
        self.state().syncs
    }
}

impl fmt::Debug for SimulatedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedDisk")
            .field("syncs", &self.syncs())
            .finish_non_exhaustive()
    }
}

impl State {
    /// Returns the synced contents with a random part of the unsynced operations applied.
    fn surviving_contents(&self, rng: &mut fastrand::Rng) -> Vec<u8> {
        // With a fixed probability, a large commit would almost never survive whole or nearly so.
        let probability = [0.0, 0.5, 0.9, 0.99, 1.0][rng.usize(..5)];
        let mut contents = self.synced.clone();

        for operation in &self.unsynced {
            match operation {
                Operation::Write(offset, data) => {
                    // redb starts every write at the start of a sector.
                    for (index, sector) in data.chunks(SECTOR_LEN).enumerate() {
                        if rng.f64() < probability {
                            write(&mut contents, offset + index * SECTOR_LEN, sector);
                        }
                    }
                }
                Operation::Resize(_) => {
                    if rng.f64() < probability {
                        operation.apply(&mut contents);
                    }
                }
            }
        }

        contents
    }

    /// Counts a sync, and fails it if it is the one that `fail_sync_after` has chosen.
    fn check_sync(&mut self) -> io::Result<()> {
        let Some(syncs) = self.syncs_until_failure else {
            return Ok(());
        };
        self.syncs_until_failure = syncs.checked_sub(1);
        if syncs > 0 {
            return Ok(());
        }

        let mut rng = fastrand::Rng::with_seed(self.seed);
        self.synced = self.surviving_contents(&mut rng);
        self.seed = rng.u64(..);
        self.unsynced.clear();

        // The length is in the file system's journal, which does not drop an update.
        Operation::Resize(self.current.len()).apply(&mut self.synced);

        Err(io::Error::other("the simulated disk has failed a sync"))
    }

    fn check_power(&self) -> io::Result<()> {
        if self.is_off {
            Err(io::Error::other("the simulated disk has no power"))
        } else {
            Ok(())
        }
    }
}

impl Operation {
    fn apply(&self, contents: &mut Vec<u8>) {
        match *self {
            Self::Write(offset, ref data) => write(contents, offset, data),
            Self::Resize(len) if len <= contents.len() => contents.truncate(len),
            // `Vec::resize` writes one byte at a time in a debug build.
            Self::Resize(len) => contents.extend_from_slice(&vec![0; len - contents.len()]),
        }
    }
}

/// Writes `data`, unless a power failure has lost the resize that made space for it.
fn write(contents: &mut [u8], offset: usize, data: &[u8]) {
    if let Some(target) = contents.get_mut(offset..offset + data.len()) {
        target.copy_from_slice(data);
    }
}

/// The open data file of a disk.
#[derive(Debug)]
struct Backend {
    disk: SimulatedDisk,
}

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        let state = self.disk.state();
        state.check_power()?;
        Ok(state.current.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let mut state = self.disk.state();
        if state.pauses_reads {
            state.paused_reads += 1;
            self.disk.0.changed.notify_all();
            state = self.disk.wait_until(state, |state| !state.pauses_reads);
            state.paused_reads -= 1;
        }

        state.check_power()?;
        if let Some(later) = state.failing_reads.checked_sub(1) {
            state.failing_reads = later;
            return Err(io::Error::other("the simulated disk has failed a read").into());
        }

        state.bytes_read += out.len() as u64;
        let data = state
            .current
            .get(offset as usize..offset as usize + out.len());
        out.copy_from_slice(data.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.disk.modify(Operation::Resize(len as usize))
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.disk
            .modify(Operation::Write(offset as usize, data.to_vec()))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut state = self.disk.state();
        if state.pauses_syncs {
            state.paused_syncs += 1;
            self.disk.0.changed.notify_all();
            state = self.disk.wait_until(state, |state| !state.pauses_syncs);
            state.paused_syncs -= 1;
        }

        self.disk.count_operation(&mut state)?;
        state.check_sync()?;
        state.syncs += 1;

        if !state.ignores_syncs {
            for operation in mem::take(&mut state.unsynced) {
                operation.apply(&mut state.synced);
            }
        }
        Ok(())
    }
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.disk.state().is_open = false;
    }
}

/// The file that reserves space on a disk. It has a length, but no contents.
#[derive(Debug)]
struct ReserveFile {
    disk: SimulatedDisk,
}

impl StorageBackend for ReserveFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.disk.state().space.reserve_len)
    }

    fn read(&self, _: u64, _: &mut [u8]) -> Result<(), BackendError> {
        Err(BackendError::Unsupported)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.disk.state().space.reserve_len = len;
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let space = &mut self.disk.state().space;
        let added = (offset + data.len() as u64).saturating_sub(space.reserve_len);

        space.check(added)?;
        space.reserve_len += added;
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }
}
