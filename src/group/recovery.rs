//! The parts of the [search for a poison record](crate::delivery::recovery) that are outside the
//! window: the broker's queue of suspects, the backend's saves, and what the source may decode.

use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use super::membership::Membership;
use super::state::GroupState;
use crate::delivery::cursor::Effects;
use crate::delivery::progress::Progress;
use crate::delivery::recovery::{Crashes, Restart};
use crate::executor::SuspectId;
use crate::time::Timestamp;
use crate::trace;

/// Called by a backend.
impl GroupState {
    /// Applies the crashes of a partition that has just resumed and has delivered nothing. Waking
    /// `save` must make the backend save the partition soon.
    pub(crate) fn begin_recovery(&self, partition: u32, mut restart: Restart, save: &Waker) {
        let state = &self.partitions[partition as usize];
        state.save.get_or_init(|| save.clone());

        // These groups resume at a committed offset, which can be far behind their checkpoint's end.
        let settings = &self.settings;
        restart.repeats_settled |= settings.resumes_from_store() || settings.window.conflates;

        let now = self.runtime().clock.now();
        let is_searching = self.update_recovery(partition, |progress| {
            progress.begin_recovery(restart, now);
            progress.is_searching()
        });

        if is_searching {
            trace::search_started(self.membership.origin(partition));
        }
    }

    /// Forgets the crashes of a partition that this process no longer delivers.
    pub(super) fn end_recovery(&self, partition: u32) {
        self.update_recovery(partition, Progress::end_recovery);
    }

    /// Returns `true` if some partition has crashes that its backend must store.
    pub(crate) fn is_recovering(&self) -> bool {
        let mut partitions = self.partitions.iter();

        partitions.any(|state| state.cursor.inspect(Progress::is_recovering))
    }

    /// Notes that the backend has stored the `crashes` of one of a partition's checkpoints.
    pub(crate) fn note_crashes_stored(&self, partition: u32, crashes: Crashes) {
        self.update_recovery(partition, |progress| progress.note_crashes_stored(crashes));
    }
}

/// Called by a member.
impl GroupState {
    /// Does what the window needs in order to continue its search. If the partition must wait for
    /// other suspects, this returns the time at which the member must acquire again at the latest.
    pub(crate) fn advance_search(&self, partition: u32) -> Result<(), Timestamp> {
        let queued = self.cursor(partition).inspect(Progress::queued_suspect);

        let mut result = Ok(());
        if let Some(number) = queued {
            let waker = Waker::from(Arc::new(WakeMembers {
                membership: Arc::downgrade(&self.membership),
                partition,
            }));

            let runtime = self.runtime();
            let id = self.suspect_id(partition, number);
            result = runtime.suspects.poll(id, &waker, runtime.clock.now());
        }

        let needs_save = self.update_recovery(partition, |progress| {
            if let (Some(number), Ok(())) = (queued, result) {
                progress.begin_storing_suspect(number);
            }
            progress.search_waits_for_save()
        });

        if needs_save {
            let save = self.partitions[partition as usize].save.get();
            save.expect("the backend has begun the recovery")
                .wake_by_ref();
        }
        result
    }

    /// Runs an operation on the window, and makes the source and the broker's queue agree with it.
    fn update_recovery<R>(&self, partition: u32, operation: impl FnOnce(&mut Progress) -> R) -> R {
        let (result, number) = self.update(partition, |progress| {
            let result = operation(progress);

            // Under the lock, so that no member acquires a suspect and then decodes ahead of it.
            self.source(partition).set_decoding(progress.decoding());
            (result, progress.suspect_number())
        });

        let current = self.suspect_id(partition, number);
        self.runtime().suspects.remove_before(current);
        result
    }

    fn suspect_id(&self, partition: u32, number: u64) -> SuspectId {
        SuspectId {
            cursor: Arc::as_ptr(self.cursor(partition)).addr(),
            number,
        }
    }
}

/// Makes the members of one partition acquire again.
struct WakeMembers {
    membership: Weak<Membership>,
    partition: u32,
}

impl Wake for WakeMembers {
    fn wake(self: Arc<Self>) {
        let effects = Effects {
            wake: true,
            ..Effects::default()
        };

        if let Some(membership) = self.membership.upgrade() {
            membership.apply(self.partition, effects);
        }
    }
}
