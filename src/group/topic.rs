//! What a group knows about its topic.

use std::sync::Arc;
use std::time::Duration;

use crate::backend_kind::BackendKind;
use crate::log::Log;
use crate::position::Position;
use crate::sync::unwind::FirstPanic;
use crate::trace::Tracer;

/// The name and the logs of a topic.
pub(crate) struct TopicLogs {
    pub(crate) name: Arc<str>,
    pub(crate) log_id: u64,
    pub(crate) backend: BackendKind,
    /// A remote topic has none. Each of its groups has logs of its own, with the records that this
    /// process has fetched for it.
    pub(crate) logs: Arc<[Arc<Log>]>,
    /// The weight of each partition, or nothing if the topic has no priorities.
    pub(crate) priority_weights: Box<[u32]>,
    /// The age above which no record is delivered, even if its log has not removed it yet.
    pub(crate) max_age: Option<Duration>,
    pub(crate) tracer: Tracer,
    /// Where the panics of the payloads' destructors are noted.
    pub(crate) first_panic: Arc<FirstPanic>,
}

impl TopicLogs {
    pub(crate) fn has_priorities(&self) -> bool {
        !self.priority_weights.is_empty()
    }

    /// Returns `true` if the topic has a factory, so that its members must be ready in advance too.
    pub(crate) fn is_prepared(&self) -> bool {
        self.logs
            .first()
            .is_some_and(|log| log.ring().is_prepared())
    }

    /// Returns the epoch of a record. A topic in memory has only one, whose id is that of its log.
    pub(crate) fn epoch(&self, Position { partition, offset }: Position) -> u64 {
        let external = self
            .logs
            .get(partition as usize)
            .and_then(|log| log.external());
        let epoch = external.and_then(|external| external.epochs.of(offset));

        epoch.unwrap_or(self.log_id)
    }

    /// Makes a topic without a retention policy drop its finished records from now on. This can run
    /// the destructors of payloads.
    pub(crate) fn end_replay(&self) {
        for log in self.logs.iter() {
            log.end_replay();
        }
    }

    /// Returns the part of a refusal that says why the topic cannot replay, and how to change that.
    pub(super) fn explain_no_replay(&self) -> String {
        format!(
            "topic `{}` keeps a record only for the groups that have yet to finish it. To keep \
             records for replay, create the topic with `retention(RetentionPolicy::Recent)`",
            self.name
        )
    }

    /// Returns that explanation if the topic refuses to replay.
    #[cfg(feature = "admin")]
    pub(crate) fn replay_refusal(&self) -> Option<String> {
        let refuses_replay = self.logs.iter().any(|log| log.refuses_replay());

        refuses_replay.then(|| self.explain_no_replay())
    }

    /// Wakes the commit waiters of every partition. Those do not include a stage that waits for one
    /// upstream group.
    pub(crate) fn fence_and_wake_commit_waiters(&self) {
        for log in self.logs.iter() {
            log.fence_and_wake_commit_waiters();
        }
    }
}
