//! Saving offsets to the groups' offset stores while a broker closes.

use std::cell::Cell;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::executor::OneShot;
use crate::executor::mode::Waits;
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

    // A job that the executor drops has saved nothing, so it must not cancel `done`.
    let job_errors = errors.clone();
    let job_done = done.clone();
    let job = OneShot::new(move || {
        save_each(groups, &job_errors);
        job_done.cancel();
    });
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

/// Saves the offsets of each group. Each failure is added to `errors` at once, because the close
/// may stop waiting while a later store blocks.
fn save_each(groups: Vec<Arc<GroupState>>, errors: &Mutex<Vec<Error>>) {
    let was_saving = IS_SAVING.replace(true);

    for group in groups {
        if let Err(error) = group.save_offsets(|_, _| Ok(())) {
            errors.lock().push(error);
        }
    }

    IS_SAVING.set(was_saving);
}
