//! Logs on disk. A publisher waits for a sync after each batch, and every run reads the log back.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{iter, thread};

use flights::{Departure, FlightReader};
use kafko::{LogConfig, Partition};
use ringlog::codec::{Codec, RawBytes};
use ringlog::{Broker, CloseError, GroupConfig, Topic, TopicConfig};
use ringlog_benches::{Payload, Verifier, WATCHDOG, payload, verify};
use tempfile::TempDir;

use crate::runner::harness::{Sample, Setup, Stopwatch};

pub(crate) const RECORD_LEN: usize = 256;

/// Returns a directory under `target`, because the system's temporary one may be in memory.
pub(crate) fn directory() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Returns the batches of a run. Each record is its payload and then random bytes, so that
/// compression saves ringlog no I/O.
pub(crate) fn batches(records: u64, batch: u64) -> Vec<Vec<Vec<u8>>> {
    let record = |n| {
        let mut record = vec![0; RECORD_LEN];
        fastrand::Rng::with_seed(n).fill(&mut record);
        record[..32].copy_from_slice(&payload(n).to_bytes());

        // The last bytes repeat the first ones, which a reader checks.
        record.copy_within(..8, RECORD_LEN - 8);
        record
    };
    let firsts = (0..records).step_by(batch as usize);
    firsts
        .map(|first| (first..records.min(first + batch)).map(record).collect())
        .collect()
}

fn check(verifier: &mut Verifier, record: &[u8]) {
    assert!(record.len() == RECORD_LEN && record[..8] == record[RECORD_LEN - 8..]);
    verifier.check(&Payload::from_bytes(record));
}

/// Appends each batch to a file with one `write` and one `fdatasync`.
pub(crate) fn file(setup: &Setup) -> Sample {
    let directory = directory();
    let path = directory.path().join("log");
    let mut file = File::create(&path).unwrap();
    file.sync_all().unwrap();
    let batches = Vec::from_iter(
        batches(setup.records, setup.batch)
            .iter()
            .map(|b| b.concat()),
    );
    let stopwatch = Stopwatch::start();
    for batch in &batches {
        file.write_all(batch).unwrap();
        file.sync_data().unwrap();
    }
    let sample = stopwatch.stop(setup.records);
    let mut verifier = Verifier::new(1);
    fs::read(path)
        .unwrap()
        .chunks(RECORD_LEN)
        .for_each(|record| check(&mut verifier, record));
    verify(&[verifier], setup.records, 0);
    sample
}

fn open(directory: &Path, manual_confirm: bool) -> (Broker, Topic<Vec<u8>>) {
    let broker = Broker::open(directory).unwrap();
    let mut config = TopicConfig::new()
        .durable_with(RawBytes)
        .block_when_full(WATCHDOG);
    if manual_confirm {
        config = config.manual_confirm();
    }

    let topic = broker.create_topic("topic", config).unwrap();
    (broker, topic)
}

/// Returns the time that publishing takes, and the time that opening and replaying takes.
pub(crate) fn ringlog(setup: &Setup, publish_batch: bool) -> (Sample, Sample) {
    let directory = directory();
    let (broker, topic) = open(directory.path(), !publish_batch);
    topic.flush().unwrap();
    let batches = batches(setup.records, setup.batch);
    let stopwatch = Stopwatch::start();
    for mut batch in batches {
        if publish_batch {
            topic.publish_batch(&mut batch).unwrap();
        } else {
            let last = batch
                .into_iter()
                .fold(None, |_, value| topic.publish(value).unwrap().into());
            topic.confirm(last.unwrap()).unwrap();
        }
    }
    let publish = stopwatch.stop(setup.records);
    let report = broker.close().unwrap_or_else(CloseError::into_report);
    assert!(report.store_errors.is_empty());

    let (stopwatch, mut verifier) = (Stopwatch::start(), Verifier::new(1));
    let (_broker, topic) = open(directory.path(), false);
    let group = topic.group("group", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("consumer").unwrap();
    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        batch
            .iter()
            .for_each(|record| check(&mut verifier, &record));
        batch.ack().unwrap();
    }
    let replay = stopwatch.stop(setup.records);
    verify(&[verifier], setup.records, 0);
    (publish, replay)
}

/// Publishes the sample of flights until the run has enough records, and replays them after a restart.
pub(crate) fn flights(setup: &Setup, codec: impl Codec<Departure> + Copy) -> Sample {
    let mut input = flights::input::open(None).unwrap();
    let mut reader = FlightReader::new(input.reader().unwrap().0, "tailnum").unwrap();
    let sample = Vec::from_iter(iter::from_fn(|| reader.next_departure(drop).unwrap()));
    let departures = || sample.iter().cycle().take(setup.records as usize);

    let directory = directory();
    let open = || {
        let broker = Broker::open(directory.path()).unwrap();
        let config = TopicConfig::new()
            .durable_with(codec)
            .manual_confirm()
            .block_when_full(WATCHDOG);
        let topic = broker.create_topic("flights", config).unwrap();
        (broker, topic)
    };

    let stopwatch = Stopwatch::start();
    let (broker, topic) = open();
    for departure in departures() {
        topic.publish(departure.clone()).unwrap();
    }
    let report = broker.close().unwrap_or_else(CloseError::into_report);
    assert!(report.store_errors.is_empty());

    let (_broker, topic) = open();
    let mut consumer = topic.consumer(GroupConfig::earliest()).unwrap();
    let mut expected = departures();
    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        assert!(batch.iter().all(|record| Some(&*record) == expected.next()));
        batch.ack().unwrap();
    }

    assert!(expected.next().is_none());
    stopwatch.stop(setup.records)
}

/// The other topics in the directory.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Neighbors {
    None,
    /// One topic, to which a thread publishes records of 16 KiB as fast as it can.
    Saturated,
    /// 100 topics without traffic, each with 16 partitions and 4 groups.
    Idle,
}

/// Publishes and confirms one record at a time.
pub(crate) fn confirm_beside(setup: &Setup, neighbors: Neighbors) -> Sample {
    let directory = directory();
    let (broker, topic) = open(directory.path(), true);
    let config = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .manual_confirm();

    if neighbors == Neighbors::Idle {
        for index in 0..100 {
            let config = config.clone().partitions(16);
            let idle = broker
                .create_topic(&format!("idle{index}"), config)
                .unwrap();
            for group in ["a", "b", "c", "d"] {
                idle.group(group, GroupConfig::earliest()).unwrap();
            }
        }
    }
    topic.flush().unwrap();

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        if neighbors == Neighbors::Saturated {
            let config = config.block_when_full(WATCHDOG).max_disk_bytes(256 << 20);
            let busy = broker.create_topic("busy", config).unwrap();
            let is_done = &is_done;

            // Copies of one record would compress.
            let records = Vec::from_iter(batches(1024, 64).iter().map(|batch| batch.concat()));
            let mut records = records.into_iter().cycle();

            // The measurement begins with a backlog.
            for record in records.by_ref().take(2048) {
                busy.publish(record).unwrap();
            }
            scope.spawn(move || {
                for record in records.take_while(|_| !is_done.load(Relaxed)) {
                    busy.publish(record).unwrap();
                }
            });
        }

        let records = batches(setup.records, 1).concat();
        let stopwatch = Stopwatch::start();
        for record in records {
            topic.confirm(topic.publish(record).unwrap()).unwrap();
        }
        let sample = stopwatch.stop(setup.records);

        is_done.store(true, Relaxed);
        sample
    })
}

/// kafko's writer is a task. On this scheduler, a call to it does not wake another thread.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap()
        .block_on(future)
}

/// kafko syncs only on request. Its producers and consumers are wrappers around a `Partition`.
async fn kafko_write(directory: &Path, config: LogConfig, records: u64, batch: u64) -> Sample {
    let partition = Partition::open(directory, config).await.unwrap();
    partition.sync().await.unwrap();
    let record = |value: Vec<u8>| kafko::Record::new(0, None, value.into());
    let batches = batches(records, batch).into_iter();
    let batches = Vec::from_iter(batches.map(|batch| batch.into_iter().map(record).collect()));
    let stopwatch = Stopwatch::start();
    for batch in batches {
        partition.append_batch(batch).await.unwrap();
        partition.sync().await.unwrap();
    }
    let sample = stopwatch.stop(records);
    partition.shutdown().await.unwrap();
    sample
}

/// Writes an index entry for every `index_interval` bytes. A changed index needs a sync of its own.
pub(crate) fn kafko_publish(setup: &Setup, index_interval: u64) -> Sample {
    let (directory, config) = (
        directory(),
        LogConfig {
            index_interval,
            ..LogConfig::default()
        },
    );
    let sample = block_on(kafko_write(
        directory.path(),
        config,
        setup.records,
        setup.batch,
    ));
    // With these settings `read_record_at` is too slow, so this decodes the only segment.
    let segment = fs::read(directory.path().join(format!("{:020}.log", 0))).unwrap();
    let (mut bytes, mut verifier) = (&segment[..], Verifier::new(1));
    while !bytes.is_empty() {
        check(
            &mut verifier,
            kafko::Record::decode(&mut bytes).unwrap().value(),
        );
    }
    verify(&[verifier], setup.records, 0);
    sample
}

/// kafko reads the rest of the segment for each record, so this uses small segments and indexes
/// every record. Each segment keeps two files open, which rules out much smaller ones.
pub(crate) fn kafko_replay(setup: &Setup) -> Sample {
    let directory = directory();
    let config = LogConfig {
        segment_size_threshold: 32 * 1024,
        index_interval: 1,
        ..LogConfig::default()
    };
    block_on(async {
        // A batch cannot span segments.
        kafko_write(directory.path(), config, setup.records, 100).await;
        let (stopwatch, mut verifier) = (Stopwatch::start(), Verifier::new(1));
        let partition = Partition::open(directory.path(), config).await.unwrap();
        while let Some(record) = partition.read_record_at(verifier.count()).await.unwrap() {
            check(&mut verifier, record.value());
        }
        let sample = stopwatch.stop(setup.records);
        verify(&[verifier], setup.records, 0);
        sample
    })
}
