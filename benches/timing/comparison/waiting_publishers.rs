//! Publishers that each wait for the disk, against a file whose appends share their syncs.

use std::fs::{self, File};
use std::io::Write;
use std::sync::{Barrier, Condvar, Mutex};
use std::time::{Duration, Instant};
use std::{mem, thread};

use futures_util::StreamExt;
use ringlog::codec::RawBytes;
use ringlog::{Broker, Topic, TopicConfig};

use crate::durable::{RECORD_LEN, batches, block_on, directory};
use crate::runner::harness::{Sample, Setup, Stopwatch, Traffic};

/// A file with group commit. A caller that finds no sync in progress writes the records of all.
struct SharedFile {
    file: File,
    state: Mutex<State>,
    synced: Condvar,
}

#[derive(Default)]
struct State {
    unwritten: Vec<u8>,
    appended: u64,
    stored: u64,
    is_syncing: bool,
}

impl SharedFile {
    fn append(&self, record: &[u8]) {
        let mut state = self.state.lock().unwrap();
        state.unwritten.extend_from_slice(record);
        state.appended += 1;

        let end = state.appended;
        let must_wait = |state: &mut State| state.is_syncing && state.stored < end;
        let mut state = self.synced.wait_while(state, must_wait).unwrap();
        if state.stored >= end {
            return;
        }

        state.is_syncing = true;
        let (bytes, end) = (mem::take(&mut state.unwritten), state.appended);
        drop(state);

        (&self.file).write_all(&bytes).unwrap();
        self.file.sync_data().unwrap();

        let mut state = self.state.lock().unwrap();
        state.stored = end;
        state.is_syncing = false;
        drop(state);
        self.synced.notify_all();
    }
}

/// Lets each sender publish its share of the records on a thread, and times each call. With sleeping
/// traffic, a sender first sleeps for a random time whose mean is the period.
fn on_threads(setup: &Setup, publish: impl Fn(Vec<u8>) + Sync) -> Sample {
    let share = setup.records.div_ceil(setup.senders as u64);
    let shares = batches(setup.records, share);
    let start = Barrier::new(shares.len() + 1);

    let run = |seed, records: Vec<Vec<u8>>| -> Vec<Duration> {
        let mut rng = fastrand::Rng::with_seed(seed);
        start.wait();

        let timed = records.into_iter().map(|record| {
            if let Traffic::Sleeping(period) = setup.traffic {
                thread::sleep(period.mul_f64(2.0 * rng.f64()));
            }

            let call = Instant::now();
            publish(record);
            call.elapsed()
        });
        timed.collect()
    };

    thread::scope(|scope| {
        let spawn = |(seed, records)| scope.spawn(move || run(seed, records));
        let threads = Vec::from_iter((0..).zip(shares).map(spawn));

        let stopwatch = Stopwatch::start();
        start.wait();
        let waits = Vec::from_iter(threads.into_iter().flat_map(|it| it.join().unwrap()));

        stopwatch
            .stop(setup.records)
            .with_latencies(waits.into_iter())
    })
}

pub(crate) fn file(setup: &Setup) -> Sample {
    let directory = directory();
    let path = directory.path().join("log");
    let log = SharedFile {
        file: File::create(&path).unwrap(),
        state: Mutex::default(),
        synced: Condvar::new(),
    };
    log.file.sync_all().unwrap();

    let sample = on_threads(setup, |record| log.append(&record));
    let len = fs::metadata(path).unwrap().len();

    assert_eq!(len, setup.records * RECORD_LEN as u64);
    sample
}

fn with_topic(setup: &Setup, run: impl FnOnce(&Topic<Vec<u8>>) -> Sample) -> Sample {
    let directory = directory();
    let broker = Broker::open(directory.path()).unwrap();
    let config = TopicConfig::new().durable_with(RawBytes);
    let topic = broker.create_topic("topic", config).unwrap();
    topic.flush().unwrap();

    let sample = run(&topic);
    assert_eq!(topic.stats().partitions[0].end, setup.records);
    sample
}

pub(crate) fn threads(setup: &Setup) -> Sample {
    with_topic(setup, |topic| {
        on_threads(setup, |record| {
            topic.publish(record).unwrap();
        })
    })
}

/// Runs the senders as futures on one thread.
pub(crate) fn tasks(setup: &Setup) -> Sample {
    with_topic(setup, |topic| {
        let records = futures_util::stream::iter(batches(setup.records, 1).concat());

        let stopwatch = Stopwatch::start();
        block_on(records.for_each_concurrent(setup.senders, async |record| {
            topic.publish_async(record).await.unwrap();
        }));
        stopwatch.stop(setup.records)
    })
}
