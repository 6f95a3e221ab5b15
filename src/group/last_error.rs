//! Finding a group's last error, for the report of a close.

use super::state::GroupState;
use crate::delivery::window::LastError;
use crate::types::Position;
use crate::types::causes::WithCauses;
use crate::types::stats::{RecordError, Retry};

/// The number of a partition's waiting records that are searched for one that has failed.
const MAX_SEARCHED: usize = 1024;

impl GroupState {
    /// Returns the error of a record that waits for a retry, or else that of the newest dead
    /// letter. This runs user code.
    pub(crate) fn last_error(&self) -> Option<RecordError> {
        self.error_of_retry()
            .or_else(|| self.error_of_dead_letter())
    }

    fn error_of_retry(&self) -> Option<RecordError> {
        // A postponed record has not failed.
        let is_failing = |retry: &Retry| retry.failed_attempts > 0;

        let retry = self.partitions().find_map(|partition| {
            let first = Position {
                partition,
                offset: 0,
            };
            let cursor = self.cursor(partition);
            let waiting = cursor.inspect(|progress| progress.window.retries(first, MAX_SEARCHED));

            // A report lists a halt separately. The records after it are the rest of its batch.
            let mut before_halt = waiting.into_iter().take_while(|retry| !retry.is_halted);
            before_halt.find(is_failing)
        })?;

        Some(self.record_error(retry.position, retry.error_kind?, retry.error?))
    }

    fn error_of_dead_letter(&self) -> Option<RecordError> {
        let details = self.dead_letters.newest()?.details;
        let message = LastError::shorten(WithCauses(&*details.error).to_message());

        Some(self.record_error(details.position, details.kind.into(), message))
    }

    fn record_error(&self, position: Position, error_kind: String, error: String) -> RecordError {
        RecordError {
            topic: self.topic.name.to_string(),
            group: self.name.to_string(),
            position,
            error_kind,
            error,
        }
    }
}
