//! The settings of a directory and of the topics in it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(not(ringlog_loom))]
use super::database::{Access, RedbStore};
use super::store::Store;
use crate::error::StorageError;

type OpenStore = dyn Fn(&StorageConfig) -> Result<Arc<dyn Store>, StorageError> + Send + Sync;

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
    pub(crate) cache_bytes: usize,
    pub(crate) must_exist: bool,
    pub(super) save_interval: Duration,
}

impl StorageConfig {
    /// Returns the default settings for a directory, which is created if it does not exist.
    #[cfg(not(ringlog_loom))]
    pub fn new(directory: impl AsRef<std::path::Path>) -> Self {
        let directory = directory.as_ref().to_owned();

        Self::with_store(move |config| {
            let access = if config.must_exist {
                Access::Write
            } else {
                Access::Create
            };
            Ok(Arc::new(RedbStore::open(
                &directory,
                access,
                config.cache_bytes,
            )?))
        })
    }

    pub(crate) fn with_store(
        open: impl Fn(&Self) -> Result<Arc<dyn Store>, StorageError> + Send + Sync + 'static,
    ) -> Self {
        Self {
            open: Arc::new(open),
            cache_bytes: 16 << 20,
            must_exist: false,
            save_interval: Duration::from_millis(100),
        }
    }

    /// Makes opening fail with [`NotFound`](crate::error::StorageErrorKind::NotFound), and create
    /// nothing, unless a broker has created the directory before.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::durable::StorageConfig;
    ///
    /// // If the volume is not mounted, fail instead of starting with an empty directory.
    /// let storage = StorageConfig::new("/mnt/queue").must_exist();
    /// ```
    pub fn must_exist(self) -> Self {
        Self {
            must_exist: true,
            ..self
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
    /// Storing records saves them too, so this matters only while nothing is published.
    /// A longer interval causes fewer syncs, and more redeliveries after a crash.
    pub fn save_interval(self, save_interval: Duration) -> Self {
        Self {
            save_interval,
            ..self
        }
    }

    pub(super) fn open_store(&self) -> Result<Arc<dyn Store>, StorageError> {
        (self.open)(self)
    }
}

impl fmt::Debug for StorageConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StorageConfig")
            .field("cache_bytes", &self.cache_bytes)
            .field("must_exist", &self.must_exist)
            .field("save_interval", &self.save_interval)
            .finish_non_exhaustive()
    }
}
