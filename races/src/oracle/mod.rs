//! Checks the documented guarantees against the history of one execution.
//!
//! The oracle does not predict results. It asks whether anything in the history could explain each
//! one. Most rules use hindsight: a record was certainly unsettled at some time if a member receives
//! or settles it later, and no seek lies in between. Every execution ends by draining the groups, so
//! that evidence exists for each record that was not lost, and the final counters reveal those.
//!
//! | Module | Has the rules for |
//! |---|---|
//! | [`publishes`] | What the log contains, and in which order |
//! | [`deliveries`] | When a member may receive a record |
//! | [`settles`] | When a settle is accepted |
//! | [`observations`] | What a call that reads or waits may return |
//! | [`endings`] | When a member may end, and what it is told |
//! | [`lingers`] | When a member that lingers may receive a short batch |
//! | [`ticks`] | When a member may receive a tick, and what its failure does |
//! | [`stats`] | A group's offsets and counters |
//! | [`completeness`] | What a group must have received and stored in the end |
//! | [`overflow`] | Which records a group may drop |
//! | [`table`] | The values and the changes of a table |
//!
//! [`evidence`] answers the questions about the history that these rules have in common.

mod completeness;
mod deliveries;
mod endings;
mod evidence;
mod lingers;
mod observations;
mod overflow;
mod publishes;
mod settles;
mod stats;
mod table;
mod ticks;

use self::evidence::Group;
use crate::history::History;
use crate::scenario::Settings;
use crate::world::Ending;

/// Fails the run if the history breaks a rule.
pub(crate) fn check(settings: &Settings, history: &History, ending: &Ending) {
    publishes::check(history, ending);

    // Only the last group can be missing, and a group's upstream groups come before it.
    let mut groups = Vec::new();
    for (index, stats) in ending.groups.iter().enumerate() {
        if let Some(stats) = stats {
            groups.push(Group::new(settings, history, index, stats));
        }
    }

    for group in &groups {
        deliveries::check(group, &groups);
        settles::check(group);
        observations::check(group, &groups);
        endings::check(group, &groups);
        lingers::check(group, &groups);
        ticks::check(group, &groups);
        stats::check(group);
        overflow::check(group);
        completeness::check(group, &groups, ending.stored.as_ref());
    }
    table::check(settings, history, &groups);
}
