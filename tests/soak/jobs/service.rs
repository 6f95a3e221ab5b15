//! One run of the program that processes the jobs, from opening its broker to closing it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::durable::StorageConfig;
use ringlog::{Broker, DeliveryOrder, Group, GroupConfig, RetryPolicy, Topic, TopicConfig};

use super::job::{Job, PARTITIONS, TOPIC};
use super::ledger::Ledger;
use crate::workload::WATCHDOG;

/// The groups in key order. The first retries without a limit, and the second gives up on a record
/// after about a second.
pub(super) const GROUPS: [&str; 2] = ["threads", "tasks"];

/// A ledger for each of the [`GROUPS`].
pub(super) type Ledgers = [Arc<Mutex<Ledger>>; 2];

pub(super) struct Service {
    pub(super) broker: Broker,
    pub(super) topic: Topic<Job>,
    pub(super) groups: [Group<Job>; 2],
    /// A group in partition order that reads so seldom that its backlog is only on the disk.
    pub(super) archive: Group<Job>,
    runtime_thread: Option<JoinHandle<()>>,
}

impl Service {
    /// Declares the topic and the groups, which have no members yet.
    pub(super) fn open(storage: StorageConfig, ledgers: &Ledgers) -> Self {
        let storage = storage.cache_bytes(128 << 10);
        let config = BrokerConfig::new().wait_strategy(WaitStrategy::Park);
        let broker = Broker::open_with_config(storage, config).unwrap();

        // The ring holds less than one round of jobs, so retries read from the disk. The disk holds
        // about 20 rounds, so neither a failing key nor the archive fills it.
        let config = TopicConfig::new()
            .partitions(PARTITIONS)
            .capacity(32)
            .key_with(|job: &Job| job.key)
            .block_when_full(WATCHDOG)
            .durable()
            .max_disk_bytes(256 << 10);
        let topic = broker.create_topic(TOPIC, config).unwrap();

        let limited = RetryPolicy::exponential(10, Duration::from_millis(2));
        let limited = limited.max_delay(Duration::from_millis(200));
        let policies = [limited.unlimited_attempts(), limited];
        let groups = [0, 1].map(|index| {
            let ledger = ledgers[index].clone();
            let config = GroupConfig::earliest()
                .order(DeliveryOrder::Key)
                .retry(policies[index])
                .on_dead_letter(move |dead_letter| {
                    ledger
                        .lock()
                        .unwrap()
                        .on_dead_letter(dead_letter.position());
                });
            topic.group(GROUPS[index], config).unwrap()
        });

        Self {
            archive: topic.group("archive", GroupConfig::earliest()).unwrap(),
            broker,
            topic,
            groups,
            runtime_thread: None,
        }
    }

    pub(super) fn start_members(&mut self, ledgers: &Ledgers) {
        for member in ["first", "second"] {
            let ledger = ledgers[0].clone();
            let subscription = self.groups[0].subscribe(member, move |job| {
                ledger
                    .lock()
                    .unwrap()
                    .begin_delivery(job.position(), job.value());
                thread::yield_now();
                ledger.lock().unwrap().end_delivery(job.position())
            });
            subscription.unwrap();
        }

        let ledger = ledgers[1].clone();
        let run = self.groups[1].consumer("task").unwrap().run(4, move |job| {
            let ledger = ledger.clone();
            async move {
                ledger
                    .lock()
                    .unwrap()
                    .begin_delivery(job.position(), job.value());
                tokio::task::yield_now().await;
                ledger.lock().unwrap().end_delivery(job.position())
            }
        });

        // `run` ends with an error if the broker stops with a backlog, as it usually does here.
        let runtime = tokio::runtime::Builder::new_current_thread().build();
        self.runtime_thread = Some(thread::spawn(move || _ = runtime.unwrap().block_on(run)));
    }

    /// Returns the end of each partition.
    pub(super) fn ends(&self) -> Vec<u64> {
        let partitions = self.topic.stats().partitions;
        partitions.iter().map(|partition| partition.end).collect()
    }

    /// Stores the state of each group, and compares it with the group's ledger.
    pub(super) fn reconcile(&self, ledgers: &Ledgers) {
        for (group, ledger) in self.groups.iter().zip(ledgers) {
            let stats = group.stats();
            assert!(stats.is_consistent(), "{stats:?}");
            let committed = Vec::from_iter(stats.partitions.iter().map(|p| p.committed));

            // The list is read after the offsets, so it has every dead letter below them.
            let listed = group.dead_letters(None, usize::MAX).unwrap();
            let dead_letters = BTreeSet::from_iter(listed.iter().map(|d| d.position()));
            assert_eq!(dead_letters.len(), listed.len(), "duplicates: {listed:?}");

            self.topic.flush().unwrap();
            ledger.lock().unwrap().reconcile(&committed, &dead_letters);
        }
    }

    /// Waits for the async member of a broker that is closed, and drops the broker.
    pub(super) fn join(self) {
        self.runtime_thread.unwrap().join().unwrap();
    }
}
