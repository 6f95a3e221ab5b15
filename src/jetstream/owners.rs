//! The methods of [`Group`] that tell which process owns each partition of a remote topic.

use super::backend::as_server_topic;
use super::group::PartitionOwner;
use crate::broker::group::Group;
use crate::error::Error;
use crate::executor::mode::{Mode, complete};

/// # Owners of partitions
///
/// These methods need the [`jetstream`](crate::jetstream) feature and a remote topic.
impl<T: Send + Sync + 'static> Group<T> {
    /// Returns the owner and the committed offset of each partition, in the order of the
    /// partitions. This blocks until the server has answered.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the topic is local, and otherwise fails as the other
    /// calls of a [remote group](Self#remote-groups) do.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # fn example(billing: ringlog::Group<u64>) -> Result<(), ringlog::Error> {
    /// for (partition, owner) in billing.owners()?.iter().enumerate() {
    ///     println!("{:?} has committed {} in {partition}", owner.process, owner.committed);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn owners(&self) -> Result<Vec<PartitionOwner>, Error> {
        complete(self.owners_in(Mode::Block))
    }

    /// Does what [`owners`](Self::owners) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`owners`](Self::owners).
    pub async fn owners_async(&self) -> Result<Vec<PartitionOwner>, Error> {
        self.owners_in(Mode::Suspend).await
    }

    async fn owners_in(&self, mode: Mode) -> Result<Vec<PartitionOwner>, Error> {
        let Some(server) = as_server_topic(&self.topic.backend) else {
            return Err(Error::invalid("owners", "only a remote topic has owners"));
        };

        server.owners(&self.inner, self.waits(mode)).await
    }
}
