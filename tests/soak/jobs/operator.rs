//! The changes that an operator makes through the console.

use std::fs;

use ringlog::stats::RedriveRefusal;
use ringlog::{Broker, DeadLetterId, Position, TopicConfig};
use ringlog_console::protocol::{Backup, DeadLetterNow, DeleteDeadLetters, GetDeadLetters};
use ringlog_console::protocol::{GetRetries, Redrive, RetryNow, SetPaused};

use super::job::{Job, TOPIC};
use super::ledger::Repair;
use super::service::{GROUPS, Ledgers};
use crate::console::Client;
use crate::workload::wait_until;

/// Makes each kind of change to the groups, while the jobs of a round are being published.
pub(super) fn intervene(client: &mut Client, ledgers: &Ledgers) {
    let paused_group = GROUPS[fastrand::usize(..GROUPS.len())];
    set_paused(client, paused_group, true);
    redrive_dead_letters(client, ledgers);
    delete_dead_letters(client, ledgers);
    set_paused(client, paused_group, false);

    // The first group always gets a record that waits, because it never gives up on a failing key.
    // A call returns `false` if the record's retry has started since it was listed.
    wait_until("a record is retried early", || {
        waiting_record(client).is_some_and(|position| {
            client.call(&RetryNow {
                topic: TOPIC.into(),
                group: GROUPS[0].into(),
                position,
            })
        })
    });
    wait_until("a record is dead-lettered early", || {
        waiting_record(client).is_some_and(|position| {
            client.call(&DeadLetterNow {
                topic: TOPIC.into(),
                group: GROUPS[0].into(),
                position,
            })
        })
    });
}

fn set_paused(client: &mut Client, group: &str, paused: bool) {
    client.call(&SetPaused {
        topic: TOPIC.into(),
        group: group.into(),
        paused,
    });
}

/// Returns a record of the first group that waits for its retry.
fn waiting_record(client: &mut Client) -> Option<Position> {
    let mut retries = client.call(&GetRetries {
        topic: TOPIC.into(),
        group: GROUPS[0].into(),
        partition: 0,
        offset: 0,
        limit: 100,
    });

    retries.retain(|retry| retry.retry_at.is_some() && retry.failed_attempts > 0);
    fastrand::choice(retries).map(|retry| retry.position)
}

/// Redrives the dead letters of the first partition.
pub(super) fn redrive_dead_letters(client: &mut Client, ledgers: &Ledgers) {
    for (group, id) in select_dead_letters(client, ledgers, 0, Repair::Redriven) {
        let report = client.call(&Redrive {
            topic: TOPIC.into(),
            group: group.into(),
            ids: vec![id],
        });

        // An earlier redrive may have finished since the dead letter was listed.
        for (_, refusal) in report.refused {
            assert_eq!(refusal, RedriveRefusal::NotFound);
        }
    }
}

/// Deletes the dead letters of the second partition.
pub(super) fn delete_dead_letters(client: &mut Client, ledgers: &Ledgers) {
    for (group, id) in select_dead_letters(client, ledgers, 1, Repair::Deleted) {
        let deleted = client.call(&DeleteDeadLetters {
            topic: TOPIC.into(),
            group: group.into(),
            ids: vec![id],
        });
        assert_eq!(deleted, 1);
    }
}

/// Returns dead letters of a partition with their groups, and tells the ledgers of their `repair`.
///
/// The callers make one call for each, so that the console's list of past changes reaches its limit
/// during the warm-up.
fn select_dead_letters(
    client: &mut Client,
    ledgers: &Ledgers,
    partition: u32,
    repair: Repair,
) -> Vec<(&'static str, DeadLetterId)> {
    let mut selected = Vec::new();

    for (group, ledger) in GROUPS.into_iter().zip(ledgers) {
        let mut dead_letters = client.call(&GetDeadLetters {
            topic: TOPIC.into(),
            group: group.into(),
            after: None,
            limit: 100,
        });
        dead_letters.retain(|dead_letter| dead_letter.position.partition == partition);

        let mut ledger = ledger.lock().unwrap();
        for dead_letter in dead_letters {
            if ledger.before_repair(dead_letter.position, repair) {
                selected.push((group, dead_letter.id));
            }
        }
    }

    selected
}

/// Makes a backup, checks that it reaches the `confirmed` ends of the partitions, and removes it.
pub(super) fn back_up(client: &mut Client, confirmed: &[u64]) {
    let name = "backup".into();
    let path = client.call(&Backup { name }).path;

    let broker = Broker::open(&path).unwrap();
    let config = TopicConfig::<Job>::new().partitions(confirmed.len() as u32);
    let topic = broker.create_topic(TOPIC, config.durable()).unwrap();
    for (partition, &confirmed) in topic.stats().partitions.iter().zip(confirmed) {
        assert!(partition.end >= confirmed, "the backup has {partition:?}");
    }

    let _ = broker.close();
    fs::remove_dir_all(path).unwrap();
}
