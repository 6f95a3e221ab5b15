//! A durable job queue in which one key of each partition is always failing.
//!
//! In each round the jobs are published while an operator uses the console. The round continues
//! once every other key has finished its jobs, and the [`ledger`]s are then compared with what is on
//! disk. A broker that restarts is stopped during a last burst of jobs, and is opened again by the
//! next round. Restarts would hide a leak inside a broker, so one of the brokers has none.

mod archive;
mod job;
mod ledger;
#[cfg(feature = "console")]
mod operator;
mod service;

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use ringlog::durable::StorageConfig;
use ringlog::testing::SimulatedDisk;
use ringlog::{CloseError, Error, Position};
use tempfile::TempDir;

use self::archive::Archive;
use self::job::{Job, KEYS_PER_PARTITION, PARTITIONS};
use self::ledger::Ledger;
use self::service::{GROUPS, Ledgers, Service};
#[cfg(feature = "console")]
use crate::console::Console;
use crate::resources::with_heap_size;
use crate::workload::{WATCHDOG, Workload, wait_until};

/// The number of jobs for each partition that are confirmed together.
const BURST: u64 = 8;
const BURSTS_PER_ROUND: u32 = 6;
/// The number of rounds after which a failing key recovers, and another one starts to fail.
const OUTAGE_ROUNDS: u64 = 5;
/// The number of rounds between two reads of the [`Archive`]. The disk has room for more than that.
const ARCHIVE_ROUNDS: u64 = 5;
/// The number of rounds that cannot all fit on the disk.
const ROUNDS_BEYOND_DISK_LIMIT: u64 = 80;

enum Storage {
    Directory(TempDir),
    Simulated { disk: SimulatedDisk, bytes: usize },
}

/// A broker that is running.
struct Run {
    service: Service,
    #[cfg(feature = "console")]
    console: Console,
}

pub(crate) struct Jobs {
    name: &'static str,
    storage: Storage,
    restarts: bool,
    /// The broker that the last round has left running.
    run: Option<Run>,
    /// For each partition, the end of the records that must survive.
    confirmed: Vec<u64>,
    ledgers: Ledgers,
    archive: Archive,
}

impl Jobs {
    pub(crate) fn never_restarted() -> Self {
        Self::new(
            "no restarts",
            Storage::Directory(TempDir::new().unwrap()),
            false,
        )
    }

    pub(crate) fn with_restarts() -> Self {
        Self::new(
            "restarts",
            Storage::Directory(TempDir::new().unwrap()),
            true,
        )
    }

    pub(crate) fn with_power_failures() -> Self {
        let disk = SimulatedDisk::new(fastrand::u64(..));
        Self::new(
            "power failures",
            Storage::Simulated { disk, bytes: 0 },
            true,
        )
    }

    fn new(name: &'static str, storage: Storage, restarts: bool) -> Self {
        let ledger = |group| Arc::new(Mutex::new(Ledger::new(format!("{name}, {group}"))));

        Self {
            name,
            storage,
            restarts,
            run: None,
            confirmed: vec![0; PARTITIONS as usize],
            ledgers: GROUPS.map(ledger),
            archive: Archive::default(),
        }
    }

    /// Returns the broker that is running, or else starts one on what is stored.
    fn resume(&mut self) -> Run {
        if let Some(run) = self.run.take() {
            return run;
        }

        let storage = match &self.storage {
            Storage::Directory(directory) => StorageConfig::new(directory),
            Storage::Simulated { disk, .. } => disk.storage(),
        };
        let mut service = Service::open(storage, &self.ledgers);

        let ends = service.ends();
        for (end, confirmed) in ends.iter().zip(&self.confirmed) {
            let name = self.name;
            assert!(end >= confirmed, "{name}: {end}..{confirmed} are lost");
        }
        for ledger in &self.ledgers {
            ledger.lock().unwrap().after_restart(&ends);
        }
        self.confirmed = ends;

        service.start_members(&self.ledgers);
        Run {
            #[cfg(feature = "console")]
            console: Console::serve(&service.broker),
            service,
        }
    }

    fn set_failing_key(&self, key: Option<u64>) {
        for ledger in &self.ledgers {
            ledger.lock().unwrap().failing_key = key;
        }
    }

    /// Publishes a burst to each partition.
    fn publish_burst(&self, service: &Service) -> Result<(), Error> {
        for (partition, end) in (0..).zip(service.ends()) {
            for offset in end..end + BURST {
                let position = Position { partition, offset };
                for ledger in &self.ledgers {
                    ledger.lock().unwrap().before_publish(position);
                }

                let actual = service.topic.publish_to(partition, Job::at(position))?;
                assert_eq!(actual, position);
            }
        }
        Ok(())
    }

    /// Publishes and confirms the jobs of a round, while the operator makes changes.
    #[cfg_attr(not(feature = "console"), allow(unused_variables))]
    fn publish_round(&mut self, run: &mut Run, round: u64, duration: Duration) {
        thread::scope(|scope| {
            scope.spawn(|| {
                for _ in 0..BURSTS_PER_ROUND {
                    self.publish_burst(&run.service).unwrap();
                    run.service.topic.flush().unwrap();
                    thread::sleep(duration / BURSTS_PER_ROUND);
                }
            });

            #[cfg(feature = "console")]
            {
                operator::intervene(&mut run.console.client, &self.ledgers);

                // Before round 0 nothing is confirmed, so any backup would pass the check.
                if round % 4 == 1 {
                    operator::back_up(&mut run.console.client, &self.confirmed);
                }
            }
        });

        self.confirmed = run.service.ends();
    }

    /// Stops the broker while it has jobs, retries and redrives in progress.
    fn interrupt(&mut self, run: &mut Run, round: u64) {
        #[cfg(feature = "console")]
        {
            operator::redrive_dead_letters(&mut run.console.client, &self.ledgers);
            run.console.expect_failures();
        }
        let service = &run.service;

        // Every fourth round on the simulated disk ends with an ordinary close instead.
        if let Storage::Simulated { disk, .. } = &self.storage
            && round % 4 != 3
        {
            // A transaction has about 20 operations, so this can interrupt any step of one.
            disk.cut_power_after(fastrand::u64(..60));
            while self.publish_burst(service).is_ok() && service.topic.flush().is_ok() {
                self.confirmed = service.ends();
            }

            let _ = service.broker.close_timeout(Duration::ZERO);
            return;
        }

        // A close stores the jobs that are not confirmed yet, whether or not it waits for members.
        self.publish_burst(service).unwrap();
        self.confirmed = service.ends();

        // The storage gets its own time after this, so the result does not depend on the load.
        let timeout = Duration::from_millis(round % 2 * 50);
        let report = service
            .broker
            .close_timeout(timeout)
            .unwrap_or_else(CloseError::into_report);
        assert!(report.store_errors.is_empty(), "{report}");
    }

    /// Drops a broker that is closed, and waits until none of its handlers can run.
    fn release(&mut self, run: Run) {
        #[cfg(feature = "console")]
        drop(run.console);
        run.service.join();

        wait_until("the broker drops its handlers and hooks", || {
            self.ledgers.iter().all(|l| Arc::strong_count(l) == 1)
        });

        if let Storage::Simulated { disk, bytes } = &mut self.storage {
            (*disk, *bytes) = with_heap_size(|| disk.restart());
        }
    }

    /// Waits until all keys but the failing ones have finished, and checks the ledgers.
    fn settle(&self, service: &Service) {
        wait_until("the healthy keys finish their jobs", || {
            // A lost job would otherwise look like a hang.
            service.reconcile(&self.ledgers);

            let mut ledgers = self.ledgers.iter();
            ledgers.all(|ledger| ledger.lock().unwrap().has_finished_healthy_keys())
        });
    }

    fn check_totals(&self, service: &Service, rounds: u64) {
        let name = self.name;
        let published: u64 = self.confirmed.iter().sum();

        for (group, ledger) in service.groups.iter().zip(&self.ledgers) {
            let totals = ledger.lock().unwrap().totals;
            println!("{name}, {}: {published} jobs, {totals:?}", group.name());
            assert_eq!(totals.acked + totals.dead_lettered, published);

            if cfg!(feature = "console") {
                assert!(totals.redriven > 0 && totals.deleted > 0);
                assert_eq!(totals.redriven + totals.deleted, totals.dead_lettered);
                assert_eq!(group.stats().dead_letters, 0);
            }

            // A broker's counters start at zero.
            if !self.restarts {
                let counters = group.stats().counters;
                assert_eq!(counters.acked, totals.acked);
                assert_eq!(counters.dead_lettered, totals.dead_lettered);
            }
        }

        assert_eq!(self.archive.acked(), published);

        let partitions = service.topic.stats().partitions;
        let removed: u64 = partitions.iter().map(|partition| partition.start).sum();
        println!("{name}: {removed} jobs were removed by retention");
        assert!(removed > 0 || rounds < ROUNDS_BEYOND_DISK_LIMIT);
    }
}

impl Workload for Jobs {
    fn run_round(&mut self, round: u64, duration: Duration) {
        self.set_failing_key(Some(round / OUTAGE_ROUNDS % KEYS_PER_PARTITION));
        let mut run = self.resume();
        #[cfg(feature = "console")]
        let page = run.console.open_page(duration);

        self.publish_round(&mut run, round, duration);
        self.settle(&run.service);
        if (round + 1).is_multiple_of(ARCHIVE_ROUNDS) {
            self.archive.catch_up(&run.service);
        }

        if !self.restarts {
            self.run = Some(run);
            return;
        }

        self.interrupt(&mut run, round);
        #[cfg(feature = "console")]
        drop(page);
        self.release(run);
    }

    #[cfg_attr(not(feature = "console"), allow(unused_mut))]
    fn finish(mut self: Box<Self>, rounds: u64) {
        self.set_failing_key(None);
        let mut run = self.resume();
        self.archive.catch_up(&run.service);

        run.service.broker.drain(WATCHDOG).unwrap();
        run.service.reconcile(&self.ledgers);

        #[cfg(feature = "console")]
        wait_until("no dead letter is left", || {
            operator::redrive_dead_letters(&mut run.console.client, &self.ledgers);
            operator::delete_dead_letters(&mut run.console.client, &self.ledgers);
            run.service.broker.drain(WATCHDOG).unwrap();
            run.service.reconcile(&self.ledgers);

            // The totals are final once the ledgers have seen the last dead letter disappear.
            let mut ledgers = self.ledgers.iter();
            ledgers.all(|ledger| !ledger.lock().unwrap().has_dead_letters())
        });

        self.check_totals(&run.service, rounds);
        let report = run
            .service
            .broker
            .close_timeout(WATCHDOG)
            .unwrap_or_else(CloseError::into_report);
        assert!(report.is_drained(), "{report}");
        self.release(run);
    }

    fn simulated_disk_bytes(&self) -> usize {
        match self.storage {
            Storage::Directory(_) => 0,
            Storage::Simulated { bytes, .. } => bytes,
        }
    }
}
