//! Saving offsets to the groups' offset stores while a broker closes.

use std::cell::Cell;
use std::mem;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use crate::error::Error;
use crate::executor::mode::Waits;
use crate::executor::{Job, Step};
use crate::group::GroupState;
use crate::sync::Mutex;
use crate::wait::CancellationToken;

/// The time that offset stores get even if delivery has used the whole timeout.
const MIN_SAVE_TIME: Duration = Duration::from_millis(100);

thread_local! {
    /// Whether this thread is calling offset stores for a close.
    static IS_SAVING: Cell<bool> = const { Cell::new(false) };
}

/// Returns `true` if the caller is an offset store for which a close is waiting.
pub(super) fn is_saving_offsets() -> bool {
    IS_SAVING.get()
}

/// Saves offsets in a task, so that a store that blocks cannot keep `close` from returning.
pub(super) async fn save_offsets(groups: &[Arc<GroupState>], waits: Waits<'_>) -> Vec<Error> {
    let mut groups = groups.to_vec();
    groups.retain(|group| group.settings.store.is_some());
    if groups.is_empty() {
        return Vec::new();
    }

    let errors = Arc::new(Mutex::new(Vec::new()));
    let done = CancellationToken::new();
    let job = SaveOffsets {
        groups,
        errors: errors.clone(),
        done: done.clone(),
    };
    if let Err(error) = waits.runtime.spawn("ringlog-offsets", job) {
        return vec![error];
    }

    let is_done = waits
        .for_at_least(MIN_SAVE_TIME)
        .until_cancelled(&done)
        .await;

    let mut errors = mem::take(&mut *errors.lock());
    if !is_done {
        errors.push(Error::OffsetStore(Arc::new(Error::TimedOut)));
    }
    errors
}

struct SaveOffsets {
    groups: Vec<Arc<GroupState>>,
    errors: Arc<Mutex<Vec<Error>>>,
    done: CancellationToken,
}

impl Job for SaveOffsets {
    fn poll(&mut self, _: Option<&Waker>) -> Step {
        let was_saving = IS_SAVING.replace(true);
        for group in self.groups.drain(..) {
            if let Err(error) = group.save_offsets(|_, _| Ok(())) {
                self.errors.lock().push(error);
            }
        }
        IS_SAVING.set(was_saving);

        self.done.cancel();
        Step::Done
    }
}
