//! What a thread needs in order to sleep in a wait list, allocated in advance.

use std::sync::Arc;
use std::task::Waker;

use super::block::{Interrupted, Wait};
use super::list::{Registration, WaitList};
use super::parker::Parker;
use super::sleep::Sleep;
use crate::sync::{Mutex, MutexGuard};

/// A fixed number of sleepers for one list. No thread ever waits for one of these locks: each only
/// marks its sleeper as taken.
pub(crate) struct SpareSleepers(Box<[Mutex<Sleeper>]>);

/// A parker, and an entry for its waker. The entry is disarmed between two waits.
pub(crate) struct Sleeper {
    parker: Parker,
    registration: Option<Registration>,
}

impl SpareSleepers {
    pub(crate) fn new(list: &Arc<WaitList>, count: usize) -> Self {
        let new_sleeper = |_| {
            let mut parker = Parker::default();
            let registration = Some(list.register(parker.waker().clone()));

            Mutex::new(Sleeper {
                parker,
                registration,
            })
        };

        Self((0..count).map(new_sleeper).collect())
    }

    /// Returns a sleeper that no other thread is using, if there is one.
    pub(crate) fn take(&self) -> Option<MutexGuard<'_, Sleeper>> {
        self.0.iter().find_map(Mutex::try_lock)
    }
}

impl Sleeper {
    /// Does what [`Wait::block_on`] does. `check` also receives the entry that it must arm.
    pub(crate) fn block_on<R>(
        &mut self,
        wait: &Wait<'_>,
        mut check: impl FnMut(&mut Option<Registration>, Option<&Waker>) -> Result<R, Sleep>,
    ) -> Result<R, Interrupted> {
        let result = wait.block_on(&mut self.parker, |waker| {
            check(&mut self.registration, waker)
        });

        // The next wait would take an entry that is still armed for one that others have seen.
        if let Some(registration) = &self.registration {
            registration.disarm();
        }
        result
    }
}
