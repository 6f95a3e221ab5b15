//! The parts of the README's pipeline with a slow journal. The journal and the pricer read the
//! feed, and the engine runs after both.
//!
//! The pricer is the harness's receiver, so the latencies are the pricer's. The CPU time is that of
//! the engine's thread alone, which should sleep while it waits for the journal.

use std::thread;
use std::time::Duration;

use cpu_time::ThreadTime;
use ringlog_benches::Payload;

use crate::runner::handlers::{Counting, Handler, InOrder};
use crate::runner::harness::Setup;

/// How long the journal takes for a batch of any size.
const SYNC_TIME: Duration = Duration::from_millis(10);

/// Checks a batch, and then sleeps as if it were syncing a file.
pub(crate) fn write_batch(journal: &mut InOrder, batch: impl Iterator<Item = Payload>) {
    for value in batch {
        journal.handle(&value);
    }
    thread::sleep(SYNC_TIME);
}

/// Calls `receive_all`, which must pass every record to the handler that it is given. Returns the
/// CPU time of the calling thread, in nanoseconds for each record.
pub(crate) fn measure_engine(setup: &Setup, receive_all: impl FnOnce(&mut InOrder)) -> f64 {
    let mut engine = InOrder::default();

    let start = ThreadTime::now();
    receive_all(&mut engine);
    let cpu = start.elapsed();

    verify(setup, &engine);
    cpu.as_nanos() as f64 / engine.count() as f64
}

/// Panics unless a stage has received every record of the run, intact and in order.
pub(crate) fn verify(setup: &Setup, stage: &InOrder) {
    stage.verify(setup.warm_up() + setup.records);
}
