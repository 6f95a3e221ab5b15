//! The requests with which `unsubscribe` learns the backlog of a remote group's member.
//!
//! The local logs have only the records that the process has heard of, in the partitions that it
//! owns, and a partition that it gives up appears to have no backlog. So the server supplies both
//! the records to wait for and the result.

use std::sync::{Arc, OnceLock};

use super::context::Context;
use crate::backend::jetstream::Coordinator;
use crate::executor::mode::{Waits, complete};
use crate::types::error::Error;
use crate::types::storage::StorageError;
use crate::wait::CancellationToken;

#[derive(Clone)]
pub(super) struct RemoteBacklog {
    context: Arc<Context>,
    coordinator: Arc<Coordinator>,
}

impl RemoteBacklog {
    pub(super) fn new(context: Arc<Context>, coordinator: Arc<Coordinator>) -> Self {
        Self {
            context,
            coordinator,
        }
    }

    /// Returns the end of the records that a member is to settle in each partition. This also waits
    /// until the process can deliver them. `stopping` is the member's token.
    pub(super) fn ends(
        &self,
        waits: Waits<'_>,
        stopping: &CancellationToken,
    ) -> Result<Vec<u64>, Error> {
        let mut ends = self.request(waits, Coordinator::stream_ends)?;
        let is_assigned = self.request(waits, Coordinator::claim_assigned)?;

        // A process whose members have stopped gives up its partitions, so its assignment no longer
        // shows which ones were the member's.
        if stopping.is_cancelled() {
            return Ok(ends);
        }

        for (end, is_assigned) in ends.iter_mut().zip(is_assigned) {
            if !is_assigned {
                *end = 0;
            }
        }
        Ok(ends)
    }

    /// Returns the first offset that the group still needs in each partition.
    pub(super) fn starts(&self, waits: Waits<'_>) -> Result<Vec<u64>, Error> {
        let backlogs = self.request(waits, Coordinator::backlogs)?;
        Ok(backlogs.into_iter().map(|offsets| offsets.start).collect())
    }

    /// Runs an operation on the connection's runtime, and blocks until it has finished.
    fn request<T, F>(
        &self,
        waits: Waits<'_>,
        operation: impl FnOnce(Arc<Coordinator>) -> F,
    ) -> Result<T, Error>
    where
        T: Clone + Send + Sync + 'static,
        F: Future<Output = Result<T, StorageError>> + Send + 'static,
    {
        let connection = self
            .context
            .connection
            .get()
            .expect("a remote group has a connection");
        let coordinator = self.coordinator.clone();

        let output = Arc::new(OnceLock::new());
        let ended = CancellationToken::new();
        let _task = connection.spawn(operation(coordinator), output.clone(), ended.clone());

        if !connection.prepare_to_block() {
            return Err(Error::WouldDeadlock);
        }
        if !complete(waits.until_cancelled(&ended)) {
            return Err(Error::TimedOut);
        }

        // There is no output if the runtime has shut down.
        Ok(output.get().ok_or(Error::Closed)?.clone()?)
    }
}
