//! The slowest publish of a single producer beside 100 readers that have stalled together.
//!
//! Run it with `cargo bench -p ringlog-benches --bench stalled_readers`, which takes about 20
//! seconds.
//!
//! Each reader has a filter and `DropOldest(32)`, and receives nothing. Once it is a whole ring
//! behind, the producer must run its filter and clone the records that it keeps.

use std::env;
use std::time::{Duration, Instant};

use ringlog::{Broker, Error, GroupConfig, Overflow, TopicConfig};

const READERS: usize = 100;
const LIMIT: usize = 32;

/// A filter accepts one record in this many.
const FILTERS: [u64; 2] = [2, 100];
const CAPACITIES: [usize; 2] = [8192, 65_536];

/// The producer filters nothing in the first lap, and catches up in the second. These laps count
/// towards the slowest publish, but would distort the other figures.
const FIRST_LAPS: usize = 2;
/// The publishes after the first laps. This is a whole number of laps at each capacity.
const STEADY_PUBLISHES: usize = 131_072;

/// The table has the median of the rounds, because one interruption can decide a round's maximum.
const ROUNDS: usize = 5;

type Payload = [u64; 4];

struct Round {
    slowest: Duration,
    p99_9: Duration,
    mean: Duration,
}

fn main() -> Result<(), Error> {
    // Under `cargo test` it only has to work.
    if !env::args().any(|arg| arg == "--bench") {
        return measure(2, 256, 1024).map(drop);
    }

    println!("| Filter | Slots | Slowest publish | p99.9 | Mean |");
    println!("|---|--:|--:|--:|--:|");

    for one_in in FILTERS {
        for capacity in CAPACITIES {
            let rounds = (0..ROUNDS).map(|_| measure(one_in, capacity, STEADY_PUBLISHES));
            let rounds = rounds.collect::<Result<Vec<_>, _>>()?;

            let slowest = median(&rounds, |round| round.slowest);
            let p99_9 = median(&rounds, |round| round.p99_9);
            let mean = median(&rounds, |round| round.mean);
            println!("| 1 in {one_in} | {capacity} | {slowest:.2?} | {p99_9:.2?} | {mean:.2?} |");
        }
    }
    Ok(())
}

/// Times each publish to a new topic.
fn measure(one_in: u64, capacity: usize, steady_publishes: usize) -> Result<Round, Error> {
    let broker = Broker::new();
    let config = TopicConfig::<Payload>::new().capacity(capacity);
    let (topic, mut producer) = broker.create_single_producer("feed", config)?;

    let config = GroupConfig::<Payload>::latest()
        .filter(move |payload| payload[0] % one_in == 0)
        .overflow(Overflow::DropOldest(LIMIT));
    let readers = (0..READERS).map(|_| topic.consumer(config.clone()));
    let readers = readers.collect::<Result<Vec<_>, _>>()?;

    let first_publishes = FIRST_LAPS * capacity;
    let publishes = first_publishes + steady_publishes;
    let mut times = Vec::with_capacity(publishes);

    for number in 0..publishes as u64 {
        let start = Instant::now();
        let result = producer.try_publish([number; 4]);
        times.push(start.elapsed());
        result.expect("a lossy reader does not make the topic full");
    }

    // Each reader must still have the newest records that its filter accepts.
    let accepted = Vec::from_iter((0..publishes as u64).step_by(one_in as usize));
    for mut reader in readers {
        let mut received = Vec::new();
        while let Ok(batch) = reader.try_recv(LIMIT) {
            received.extend(batch.iter().map(|record| record.value()[0]));
            batch.ack()?;
        }
        assert_eq!(received, accepted[accepted.len() - LIMIT..]);
    }

    let slowest = *times.iter().max().expect("there are publishes");
    let steady = &mut times[first_publishes..];
    steady.sort();

    Ok(Round {
        slowest,
        p99_9: steady[steady.len() * 999 / 1000],
        mean: steady.iter().sum::<Duration>() / steady.len() as u32,
    })
}

fn median(rounds: &[Round], figure: impl Fn(&Round) -> Duration) -> Duration {
    let mut figures = Vec::from_iter(rounds.iter().map(figure));
    figures.sort();

    figures[figures.len() / 2]
}
