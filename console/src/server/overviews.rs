//! Sharing the overview of a large broker between requests.
//!
//! Each open page asks for an overview every second, and each overview examines every group. With
//! sharing, further pages and searches add little to that cost.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use ringlog::Error;
use ringlog::admin::Overview;

/// The overview of a broker with fewer groups is cheap, so it is always new.
const MIN_GROUPS: usize = 500;

/// This is less than the page's interval, so that a page does not get the same overview twice.
const MAX_AGE: Duration = Duration::from_millis(900);

#[derive(Default)]
pub(super) struct Overviews(Mutex<State>);

#[derive(Default)]
struct State {
    /// An overview, and the time at which it was requested.
    latest: Option<(Arc<Overview>, Instant)>,
    /// The number of changes that have finished.
    changes: u64,
}

impl Overviews {
    /// Returns an overview that shows all changes that the console has made. It calls `make` if it
    /// needs a new one.
    pub(super) fn get(
        &self,
        now: Instant,
        make: impl FnOnce() -> Result<Overview, Error>,
    ) -> Result<Arc<Overview>, Error> {
        let state = self.lock();
        if let Some((overview, time)) = &state.latest
            && now.duration_since(*time) < MAX_AGE
        {
            return Ok(Arc::clone(overview));
        }
        let changes = state.changes;
        drop(state);

        let overview = Arc::new(make()?);

        // An overview that has overlapped with a change may not show that change.
        let mut state = self.lock();
        if overview.groups.len() >= MIN_GROUPS && state.changes == changes {
            state.latest = Some((Arc::clone(&overview), now));
        }
        Ok(overview)
    }

    /// Discards the overviews from before a change, including those that are being made.
    pub(super) fn invalidate(&self) {
        let mut state = self.lock();

        state.latest = None;
        state.changes += 1;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use ringlog::admin::Admin;
    use ringlog::{Broker, GroupConfig, TopicConfig};

    use super::*;

    #[test]
    fn only_a_recent_overview_of_a_large_broker_is_shared() -> Result<(), Error> {
        let broker = Broker::new();
        let topic = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
        for index in 1..MIN_GROUPS {
            topic.group(&index.to_string(), GroupConfig::earliest())?;
        }

        let admin = Admin::new(&broker);
        let overviews = Overviews::default();
        let start = Instant::now();
        let get = |time| overviews.get(start + time, || admin.overview()).unwrap();
        assert!(!Arc::ptr_eq(&get(Duration::ZERO), &get(Duration::ZERO)));

        topic.group("last", GroupConfig::earliest())?;
        let first = get(Duration::ZERO);
        assert!(Arc::ptr_eq(&first, &get(MAX_AGE / 2)));
        assert!(!Arc::ptr_eq(&first, &get(MAX_AGE)));

        let overlapping = overviews.get(start + 2 * MAX_AGE, || {
            overviews.invalidate();
            admin.overview()
        })?;
        assert!(!Arc::ptr_eq(&overlapping, &get(2 * MAX_AGE)));
        Ok(())
    }
}
