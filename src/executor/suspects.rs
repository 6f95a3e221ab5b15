//! The queue in which a broker's [suspects](crate::delivery::recovery) wait for each other.
//!
//! If two suspects ran at once, one crash would be blamed on both. Only the first of the queue may
//! therefore run. It loses its place after a time, so that a slow handler or an absent member cannot
//! stop the searches of the other partitions.

use std::collections::VecDeque;
use std::task::Waker;
use std::time::Duration;

use crate::sync::Mutex;
use crate::time::Timestamp;

/// How long the others wait for the first suspect.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// Identifies one suspect of one partition of one group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct SuspectId {
    /// The address of the partition's cursor.
    pub(crate) cursor: usize,
    /// This rises with each suspect of the partition.
    pub(crate) number: u64,
}

#[derive(Default)]
pub(crate) struct SuspectQueue {
    places: Mutex<VecDeque<Place>>,
}

struct Place {
    id: SuspectId,
    waker: Waker,
    /// When the suspect loses its place. It is set by the first poll that finds it at the front.
    deadline: Option<Timestamp>,
}

impl SuspectQueue {
    /// Gives a suspect a place if it has none, and succeeds if that place is the first. Otherwise
    /// the caller must poll again when `waker` is woken, and at the latest at the returned time.
    pub(crate) fn poll(
        &self,
        id: SuspectId,
        waker: &Waker,
        now: Timestamp,
    ) -> Result<(), Timestamp> {
        self.remove(|place| place.id != id && place.deadline.is_some_and(|time| time <= now));

        let mut places = self.places.lock();
        if !places.iter().any(|place| place.id == id) {
            places.push_back(Place {
                id,
                waker: waker.clone(),
                deadline: None,
            });
        }

        let first = places.front_mut().expect("the caller has a place");
        let deadline = *first.deadline.get_or_insert(now.saturating_add(MAX_WAIT));

        if first.id == id {
            Ok(())
        } else {
            Err(deadline)
        }
    }

    /// Removes the suspects of a partition that precede `id`.
    pub(crate) fn remove_before(&self, id: SuspectId) {
        self.remove(|place| place.id.cursor == id.cursor && place.id.number < id.number);
    }

    fn remove(&self, should_remove: impl Fn(&Place) -> bool) {
        let mut places = self.places.lock();
        let has_new_first = places.front().is_some_and(&should_remove);
        places.retain(|place| !should_remove(place));

        if !has_new_first {
            return;
        }

        // The new first suspect may have no member left. Waking the second one too makes sure that
        // some poll sets its deadline.
        let wakers = Vec::from_iter(places.iter().take(2).map(|place| place.waker.clone()));
        drop(places);

        for waker in wakers {
            waker.wake();
        }
    }
}
