//! Suspending an async task until a condition holds.

use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::alarm::Alarm;
use super::runtime::Runtime;
use crate::time::Timestamp;
use crate::wait::{CancellationToken, Interrupted, Sleep, TokenRegistration, Wait};

/// The async counterpart of [`Wait::block_on`]. The broker's timer replaces the parker's timeout.
///
/// It holds one registration for each token and one alarm, however often it is polled. Dropping it
/// removes them.
pub(crate) struct TaskWait {
    runtime: Arc<Runtime>,
    deadline: Timestamp,
    tokens: [Option<CancellationToken>; 3],
    registrations: [Option<TokenRegistration>; 3],
    alarm: Alarm,
}

impl TaskWait {
    pub(crate) fn new(runtime: &Arc<Runtime>, wait: Wait<'_>) -> Self {
        Self {
            runtime: runtime.clone(),
            deadline: wait.deadline,
            tokens: wait.tokens.map(|token| token.cloned()),
            registrations: Default::default(),
            alarm: Alarm::default(),
        }
    }

    /// Continues the wait after the caller has checked its condition with `waker`.
    pub(crate) fn poll<R>(
        &mut self,
        waker: &Waker,
        checked: Result<R, Sleep>,
    ) -> Poll<Result<R, Interrupted>> {
        let sleep = match checked {
            Ok(result) => return Poll::Ready(Ok(result)),
            Err(sleep) => Sleep {
                until: sleep.until.min(self.deadline),
                ..sleep
            },
        };

        let wait = Wait {
            deadline: self.deadline,
            tokens: self.tokens.each_ref().map(Option::as_ref),
            ..self.runtime.wait(Duration::MAX)
        };
        wait.check_interrupted(&mut self.registrations, Some(waker))?;

        self.runtime.set_alarm(&mut self.alarm, sleep, waker);
        Poll::Pending
    }
}
