//! The entry point through which the fuzzer reaches the decoders behind the checksums.

use std::ops::Range;
use std::sync::Arc;

use serde::Deserialize;

use crate::backend::dead_letter::DeadLetterRow;
use crate::backend::group::{Resumed, ResumedPartition, WindowConfig, Withheld};
use crate::durable::database;
use crate::durable::format::{
    Chunk, DelayKey, DelaySummary, DelayedRow, GroupRow, Key, PartitionRow, TopicRow, UnsettledRow,
    WaitingRow, parse,
};
use crate::durable::retries::Decoder;
use crate::log::ClockReading;
use crate::policy::{DeliveryOrder, RetryPolicy};
use crate::position::LogStart;

/// The rows of a group in one partition, and what it resumes with. The log is short, so that a
/// filter does not need much memory.
#[derive(Deserialize)]
struct Restart {
    order: DeliveryOrder,
    has_filter: bool,
    log: Range<u16>,
    committed: u16,
    row: UnsettledRow,
    waiting: Vec<(u64, WaitingRow)>,
}

/// Decodes `bytes` as each part of the file format. This is not part of the public API.
#[doc(hidden)]
pub fn decode_for_fuzzing(bytes: &[u8]) {
    database::decode_for_fuzzing(bytes);

    _ = Key::group_name_in(bytes);
    _ = parse::<Option<TopicRow>>(bytes);
    _ = parse::<Option<GroupRow>>(bytes);
    _ = parse::<PartitionRow>(bytes);
    _ = parse::<DeadLetterRow>(bytes);
    _ = parse::<DelaySummary>(bytes);
    _ = DelayKey::parse(bytes);
    _ = DelayedRow::parse(bytes);
    _ = parse::<Vec<Range<u64>>>(bytes);

    if let Ok(records) = Chunk::parse(bytes).and_then(|chunk| chunk.records()) {
        _ = records.parse();
    }

    if let Ok(restart) = parse::<Restart>(bytes) {
        resume(restart);
    }
}

/// Resumes a group from arbitrary rows, and checks that its state is consistent.
fn resume(restart: Restart) {
    let log_end = u64::from(restart.log.end);
    let log_start = u64::from(restart.log.start).min(log_end);
    let committed = u64::from(restart.committed).min(log_end);

    let mut decoder = Decoder::new(ClockReading::default());
    let rows = restart.waiting.into_iter();
    let waiting = Vec::from_iter(rows.map(|(offset, row)| (offset, decoder.waiting(row))));
    let resumed = Resumed {
        withheld: Withheld::new(0),
        unsettled: decoder.unsettled(restart.row, waiting, log_end),
    };

    let config = WindowConfig {
        order: restart.order,
        overflow: None,
        lease: None,
        retry: RetryPolicy::immediate(3),
        halts_on_failure: false,
        max_in_flight: 4,
        max_waiting: 4,
        copies_retries: false,
        tracks_unsaved: true,
        has_filter: restart.has_filter,
        history: u64::MAX,
    };
    let start = LogStart {
        offset: log_start,
        expired_end: 0,
    };

    ResumedPartition::new(0, Arc::new(config), committed, resumed, start)
        .assert_consistent(log_end);
}
