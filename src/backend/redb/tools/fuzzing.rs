//! The entry point through which the fuzzer reaches the decoders behind the checksums.

use std::ops::Range;

use crate::backend::dead_letter::DeadLetterRow;
use crate::backend::redb::database;
use crate::backend::redb::format::{
    Chunk, DelayKey, DelaySummary, DelayedRow, GroupRow, Key, PartitionRow, TopicRow, parse,
};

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
}
