//! The settings of a directory and of the topics in it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(not(ringlog_loom))]
use super::database::RedbStore;
use super::store::Store;
use crate::backend::AnyCodec;
use crate::sync::unwind::ContainedArc;
use crate::types::storage::StorageError;

/// Opens a store with a cache of this many bytes.
type OpenStore = dyn Fn(usize) -> Result<Arc<dyn Store>, StorageError> + Send + Sync;

/// Where and how a broker stores its durable topics.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use ringlog::Broker;
/// use ringlog::config::BrokerConfig;
/// use ringlog::durable::StorageConfig;
///
/// # let directory = tempfile::tempdir().unwrap();
/// let storage = StorageConfig::new(&directory).save_interval(Duration::from_secs(1));
/// let broker = Broker::open_with_config(storage, BrokerConfig::new())?;
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone)]
#[must_use]
pub struct StorageConfig {
    open: Arc<OpenStore>,
    cache_bytes: usize,
    pub(super) save_interval: Duration,
}

impl StorageConfig {
    /// Returns the default settings for a directory, which is created if it does not exist.
    #[cfg(not(ringlog_loom))]
    pub fn new(directory: impl AsRef<std::path::Path>) -> Self {
        let directory = directory.as_ref().to_owned();
        Self::with_store(move |cache| Ok(Arc::new(RedbStore::open(&directory, cache)?)))
    }

    pub(crate) fn with_store(
        open: impl Fn(usize) -> Result<Arc<dyn Store>, StorageError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            open: Arc::new(open),
            cache_bytes: 16 << 20,
            save_interval: Duration::from_millis(100),
        }
    }

    /// Sets the size of the database's page cache in bytes. The default is 16 MiB.
    pub fn cache_bytes(self, cache_bytes: usize) -> Self {
        Self {
            cache_bytes,
            ..self
        }
    }

    /// Sets how long the changes to groups, such as acknowledgements, may stay unsaved, on the
    /// broker's clock. The default is 100 ms.
    ///
    /// Every transaction that stores a record saves them too, so this matters only while nothing is
    /// published. A longer interval causes fewer syncs, and more redeliveries after a crash.
    pub fn save_interval(self, save_interval: Duration) -> Self {
        Self {
            save_interval,
            ..self
        }
    }

    pub(super) fn open_store(&self) -> Result<Arc<dyn Store>, StorageError> {
        (self.open)(self.cache_bytes)
    }
}

impl fmt::Debug for StorageConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StorageConfig")
            .field("cache_bytes", &self.cache_bytes)
            .field("save_interval", &self.save_interval)
            .finish_non_exhaustive()
    }
}

/// The codec and the retention limits of a durable topic.
#[derive(Clone)]
pub(crate) struct StoredTopicConfig {
    pub(crate) codec: ContainedArc<dyn AnyCodec>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) max_age: Option<Duration>,
}
