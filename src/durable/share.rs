//! How many bytes of records each topic may add to a transaction.
//!
//! A new record waits for the transaction in progress, and then for its own. Large transactions
//! give a topic with a backlog the most throughput, and small ones give the other topics the least
//! delay. A backlog is therefore stored in small parts only while another topic is in use.

/// The share of a topic, in bytes before compression.
const FULL_SHARE: usize = 512 * 1024;

/// The share of a topic with a backlog, while a topic without one is in use.
const REDUCED_SHARE: usize = 96 * 1024;

/// The number of rounds after its last record for which a topic counts as in use.
const IN_USE_ROUNDS: u32 = 256;

/// How much of its share a topic has used in a round.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Usage {
    #[default]
    Nothing,
    /// The topic is in use, and has no backlog.
    Part,
    /// The topic has a backlog.
    All,
}

#[derive(Default)]
pub(super) struct Shares {
    /// For how many more rounds the shares are reduced.
    reduced_rounds: u32,
}

impl Shares {
    /// Returns the share of a topic, given its `usage` in its last round.
    pub(super) fn next_share(&self, usage: Usage) -> usize {
        if usage == Usage::All && self.reduced_rounds > 0 {
            REDUCED_SHARE
        } else {
            FULL_SHARE
        }
    }

    /// Takes note of what the active topics have used in a round.
    pub(super) fn end_round(&mut self, usages: impl Iterator<Item = Usage>) {
        let mut has_busy_topic = false;
        let mut has_quiet_topic = false;

        for usage in usages {
            has_busy_topic |= usage == Usage::All;
            has_quiet_topic |= usage == Usage::Part;
        }

        if has_busy_topic && has_quiet_topic {
            self.reduced_rounds = IN_USE_ROUNDS;
        } else {
            self.reduced_rounds = self.reduced_rounds.saturating_sub(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_of_a_backlog_is_reduced_only_while_another_topic_is_in_use() {
        let mut shares = Shares::default();
        shares.end_round([Usage::All, Usage::All, Usage::Nothing].into_iter());
        assert_eq!(shares.next_share(Usage::All), FULL_SHARE);

        shares.end_round([Usage::All, Usage::Part].into_iter());
        assert_eq!(shares.next_share(Usage::Part), FULL_SHARE);

        for _ in 0..IN_USE_ROUNDS {
            assert_eq!(shares.next_share(Usage::All), REDUCED_SHARE);
            shares.end_round([Usage::All].into_iter());
        }
        assert_eq!(shares.next_share(Usage::All), FULL_SHARE);
    }
}
