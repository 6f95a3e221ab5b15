//! The processes that take part in a group, and the partitions that are assigned to each.
//!
//! One entry of the bucket lists all sessions. With each heartbeat, a process raises its own
//! counter, removes the sessions whose counters have stopped, and rebalances. There is no leader,
//! and no process compares its clock with another's.
//!
//! A process whose members have stopped asking for records marks its session as stalled. It then has
//! no partitions, unless all other sessions are stalled too.
//!
//! A process that cannot read a partition declines it for a while. Another session then gets that
//! partition, unless all have declined it.
//!
//! A seek also notes its partition in the owner's session. An idle owner thus learns of it from its
//! heartbeat, and need not poll the entry of each partition.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// For how many session timeouts a process declines a partition. Only as the owner can it find out
/// whether it still cannot read the partition.
const DECLINED_TIMEOUTS: u32 = 6;

#[derive(Default, Serialize, Deserialize)]
struct Session {
    heartbeat: u64,
    timeout_ms: u64,
    partitions: BTreeSet<u32>,
    stalled: bool,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    declined: BTreeSet<u32>,
    /// The partitions whose entries a seek has changed since the last heartbeat.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    seeks: BTreeSet<u32>,
}

/// The value of the entry. The keys are session ids, which are never reused.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Sessions(BTreeMap<String, Session>);

/// The last heartbeat of each session that this process has seen, and when it first saw it.
pub(super) type Observations = HashMap<String, (u64, Instant)>;

/// The partitions that this process has failed to read.
#[derive(Default)]
pub(super) struct ReadFailures {
    /// The first of the consecutive heartbeats at which each partition has been unreadable.
    since: HashMap<u32, Instant>,
    /// The last heartbeat at which that had lasted for a session timeout.
    declined_at: HashMap<u32, Instant>,
}

impl ReadFailures {
    /// Notes the partitions that are unreadable at a heartbeat, and returns those to decline.
    pub(super) fn note(
        &mut self,
        unreadable: &BTreeSet<u32>,
        now: Instant,
        timeout: Duration,
    ) -> BTreeSet<u32> {
        self.since.retain(|index, _| unreadable.contains(index));

        // A short failure, such as the election of a leader, must not move the partition.
        for &index in unreadable {
            let since = *self.since.entry(index).or_insert(now);
            if now - since >= timeout {
                self.declined_at.insert(index, now);
            }
        }

        let duration = timeout.saturating_mul(DECLINED_TIMEOUTS);
        self.declined_at.retain(|_, &mut at| now - at < duration);
        self.declined_at.keys().copied().collect()
    }

    /// Forgets how long the current failures have lasted, because the process has had no server.
    pub(super) fn interrupt(&mut self) {
        self.since.clear();
    }
}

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

    pub(super) fn set_declined(&mut self, id: &str, declined: BTreeSet<u32>) {
        if let Some(session) = self.0.get_mut(id) {
            session.declined = declined;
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

    /// Assigns each partition to a session, and moves as few as possible.
    pub(super) fn rebalance(&mut self, partitions: u32) {
        let are_all_stalled = self.0.values().all(|session| session.stalled);

        let mut sessions = Vec::new();
        for session in self.0.values_mut() {
            if session.stalled && !are_all_stalled {
                session.partitions.clear();
            } else {
                sessions.push(session);
            }
        }

        // A partition that has been declined counts towards no quota, so that it can go to any session.
        let mut unassigned = BTreeSet::new();
        let mut declined = Vec::new();
        for partition in 0..partitions {
            if sessions.iter().any(|s| s.declined.contains(&partition)) {
                declined.push((partition, choose_for_declined(&sessions, partition)));
            } else {
                unassigned.insert(partition);
            }
        }

        let assigned = sessions.iter_mut().map(|session| &mut session.partitions);
        spread(assigned.collect(), unassigned);

        for (partition, index) in declined {
            sessions[index].partitions.insert(partition);
        }
    }
}

/// Returns the index of the session that gets a partition which some of `sessions` have declined.
fn choose_for_declined(sessions: &[&mut Session], partition: u32) -> usize {
    // The best session has not declined it, has it already, or else has the fewest others.
    let rank = |&index: &usize| {
        let session = &sessions[index];
        let has_declined = session.declined.contains(&partition);
        let would_move = !session.partitions.contains(&partition);

        (has_declined, would_move, session.partitions.len())
    };

    let best = (0..sessions.len()).min_by_key(rank);
    best.expect("a session has declined the partition")
}

/// Divides `unassigned` evenly among the sets, which lose all other partitions.
fn spread(mut sessions: Vec<&mut BTreeSet<u32>>, mut unassigned: BTreeSet<u32>) {
    // The sessions that have the most partitions get the larger quotas.
    sessions.sort_by_cached_key(|own| Reverse(own.intersection(&unassigned).count()));

    let total = unassigned.len();
    let count = sessions.len();
    let quota = |index| total / count + usize::from(index < total % count);

    // Each session keeps what it has, up to its quota.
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
    fn declined_partition_moves_until_all_sessions_have_declined_it() {
        let mut sessions = Sessions::default();
        let rebalance = |sessions: &mut Sessions| {
            // A second heartbeat must move nothing.
            let [first, second] = [(); 2].map(|()| {
                sessions.rebalance(4);
                ["a", "b"].map(|id| Vec::from_iter(sessions.partitions(id)))
            });
            assert_eq!(first, second);
            first
        };

        sessions.renew("a", TIMEOUT);
        sessions.renew("b", TIMEOUT);
        assert_eq!(rebalance(&mut sessions), [vec![0, 1], vec![2, 3]]);

        sessions.set_declined("a", [0].into());
        assert_eq!(rebalance(&mut sessions), [vec![1], vec![0, 2, 3]]);

        sessions.set_declined("b", [0].into());
        assert_eq!(rebalance(&mut sessions), [vec![1], vec![0, 2, 3]]);

        sessions.set_declined("a", [].into());
        assert_eq!(rebalance(&mut sessions), [vec![0, 1], vec![2, 3]]);
    }

    #[test]
    fn partition_is_declined_after_one_timeout_of_failures_and_for_six() {
        let mut failures = ReadFailures::default();
        let start = Instant::now();
        let mut update = |timeouts: u32, unreadable: &[u32]| {
            let unreadable = unreadable.iter().copied().collect();
            Vec::from_iter(failures.note(&unreadable, start + TIMEOUT * timeouts, TIMEOUT))
        };

        assert!(update(0, &[0, 1]).is_empty());
        assert_eq!(update(1, &[0]), [0]);
        assert_eq!(update(6, &[1]), [0]);
        assert!(update(7, &[]).is_empty());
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
