//! The processes that take part in a group, and the partitions that are assigned to each.
//!
//! One entry of the bucket lists all sessions. With each heartbeat, a process raises its own
//! counter, removes the sessions whose counters have stopped, and rebalances. There is no leader,
//! and no process compares its clock with another's.
//!
//! A process whose members have stopped asking for records marks its session as stalled. It then has
//! no partitions, unless all other sessions are stalled too.
//!
//! A seek also notes its partition in the owner's session. An idle owner thus learns of it from its
//! heartbeat, and need not poll the entry of each partition.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Session {
    heartbeat: u64,
    timeout_ms: u64,
    partitions: BTreeSet<u32>,
    #[serde(default)]
    stalled: bool,
    /// The partitions whose entries a seek has changed since the last heartbeat.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    seeks: BTreeSet<u32>,
}

/// The value of the entry. The keys are session ids, which are never reused.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Sessions(BTreeMap<String, Session>);

/// The last heartbeat of each session that this process has seen, and when it first saw it.
pub(super) type Observations = HashMap<String, (u64, Instant)>;

impl Sessions {
    /// Returns the timeout of a session, or `None` if the session has ended.
    pub(super) fn timeout(&self, id: &str) -> Option<Duration> {
        let session = self.0.get(id)?;
        Some(Duration::from_millis(session.timeout_ms))
    }

    pub(super) fn partitions(&self, id: &str) -> BTreeSet<u32> {
        match self.0.get(id) {
            Some(session) => session.partitions.clone(),
            None => BTreeSet::new(),
        }
    }

    /// Raises the counter of a session, which is added if it is new.
    pub(super) fn renew(&mut self, id: &str, timeout: Duration) {
        let session = self.0.entry(id.into()).or_default();
        session.heartbeat = session.heartbeat.wrapping_add(1);

        // Rounding down would let other processes remove the session too early (invariant 5).
        session.timeout_ms = timeout.as_micros().div_ceil(1000) as u64;
    }

    pub(super) fn set_stalled(&mut self, id: &str, is_stalled: bool) {
        if let Some(session) = self.0.get_mut(id) {
            session.stalled = is_stalled;
        }
    }

    /// Tells a session of a seek in a partition. Returns `false` if the session has ended.
    pub(super) fn add_seek(&mut self, id: &str, partition: u32) -> bool {
        let Some(session) = self.0.get_mut(id) else {
            return false;
        };

        session.seeks.insert(partition);
        true
    }

    pub(super) fn take_seeks(&mut self, id: &str) -> BTreeSet<u32> {
        match self.0.get_mut(id) {
            Some(session) => std::mem::take(&mut session.seeks),
            None => BTreeSet::new(),
        }
    }

    pub(super) fn remove(&mut self, id: &str) -> bool {
        self.0.remove(id).is_some()
    }

    /// Removes the sessions that have had no heartbeat for their timeout. The request for this
    /// value was sent at `requested`, and its reply arrived at `received`.
    pub(super) fn expire(
        &mut self,
        seen: &mut Observations,
        requested: Instant,
        received: Instant,
    ) {
        // The timeout starts again for a session whose counter has changed.
        seen.retain(|id, (last, _)| self.0.get(id).is_some_and(|s| s.heartbeat == *last));
        for (id, session) in &self.0 {
            seen.entry(id.clone())
                .or_insert((session.heartbeat, received));
        }

        // The silence lasts from a reply to a later request, so slow replies do not add to it.
        self.0.retain(|id, session| {
            let (_, since) = seen[id];
            let silence = requested.saturating_duration_since(since);

            silence < Duration::from_millis(session.timeout_ms)
        });
    }

    /// Spreads the partitions evenly, and moves as few as possible.
    pub(super) fn rebalance(&mut self, partitions: u32) {
        let are_all_stalled = self.0.values().all(|session| session.stalled);

        let mut sessions = Vec::new();
        for session in self.0.values_mut() {
            if session.stalled && !are_all_stalled {
                session.partitions.clear();
            } else {
                sessions.push(&mut session.partitions);
            }
        }

        // The sessions that have the most partitions get the larger quotas.
        sessions.sort_by_key(|own| Reverse(own.len()));

        let total = partitions as usize;
        let count = sessions.len();
        let quota = |index| total / count + usize::from(index < total % count);

        // Each session keeps what it has, up to its quota.
        let mut unassigned: BTreeSet<_> = (0..partitions).collect();
        for (index, own) in sessions.iter_mut().enumerate() {
            for partition in std::mem::take(*own) {
                if own.len() < quota(index) && unassigned.contains(&partition) {
                    unassigned.remove(&partition);
                    own.insert(partition);
                }
            }
        }

        for (index, own) in sessions.iter_mut().enumerate() {
            while own.len() < quota(index) {
                let partition = unassigned
                    .pop_first()
                    .expect("the quotas add up to the total");
                own.insert(partition);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[test]
    fn rebalance_is_even_and_moves_only_what_a_join_or_leave_needs() {
        let mut rng = fastrand::Rng::with_seed(1);
        for partitions in 1..20 {
            let mut sessions = Sessions::default();
            for _ in 0..200 {
                let id = rng.u8(..8).to_string();
                let before: Vec<_> = sessions
                    .0
                    .keys()
                    .map(|id| (id.clone(), sessions.partitions(id)))
                    .collect();

                let has_left = sessions.remove(&id);
                if !has_left {
                    sessions.renew(&id, TIMEOUT);
                }
                sessions.rebalance(partitions);
                if sessions.0.is_empty() {
                    continue;
                }

                let sets = || sessions.0.values().map(|session| &session.partitions);
                let mut all: Vec<_> = sets().flatten().copied().collect();
                all.sort_unstable();
                assert_eq!(all, Vec::from_iter(0..partitions));

                let sizes = || sets().map(BTreeSet::len);
                assert!(sizes().max().unwrap() - sizes().min().unwrap() <= 1);

                for (other, old) in before.iter().filter(|(other, _)| *other != id) {
                    let new = sessions.partitions(other);
                    assert!(if has_left {
                        new.is_superset(old)
                    } else {
                        new.is_subset(old)
                    });
                }
            }
        }
    }

    #[test]
    fn session_expires_one_timeout_after_its_last_heartbeat_was_seen() {
        let mut sessions = Sessions::default();
        let mut seen = Observations::new();
        let start = Instant::now();
        let second = Duration::from_secs(1);

        sessions.renew("silent", TIMEOUT);
        sessions.renew("live", TIMEOUT);
        sessions.expire(&mut seen, start, start + second);

        // A slow reply does not count towards the timeout.
        sessions.expire(&mut seen, start + TIMEOUT, start + TIMEOUT * 2);
        assert_eq!(sessions.timeout("silent"), Some(TIMEOUT));

        sessions.renew("live", TIMEOUT);
        sessions.expire(&mut seen, start + TIMEOUT + second, start + TIMEOUT * 2);
        assert_eq!(
            (sessions.timeout("silent"), sessions.timeout("live")),
            (None, Some(TIMEOUT))
        );
    }
}
