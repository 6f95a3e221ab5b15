//! The entry point through which the fuzzer reaches the decoders of what any NATS client can write.

use std::time::{Duration, Instant};

use async_nats::jetstream::stream::Config;

use super::headers::{self, Headers};
use super::layout::Layout;
use super::partition::Entry;
use super::permissions::PublishPermissions;
use super::sessions::{Observations, Sessions};
use super::stored_message::StoredMessage;
use super::{checkpoint, dead_letters, stream_config};
use crate::backend::dead_letter::decode_dead_letter;
use crate::codec::{Json, erase};
use crate::message::Message;
use crate::time::Timestamp;

const PARTITIONS: u32 = 5;

/// Decodes `bytes` as a block of headers and a body, and uses the results as a broker would. This is
/// not part of the public API.
#[doc(hidden)]
pub fn decode_for_fuzzing(bytes: &[u8]) {
    let (block, body) = bytes.split_at(headers::block_len(bytes));
    let (headers, _defect) = headers::parse(block);

    decode_entries(body);
    decode_metadata(headers.clone());
    decode_record(headers.clone(), body);
    decode_dead_letters(&headers, body);

    if let Some(permissions) = PublishPermissions::parse(body) {
        permissions.allows("ringlog.t.0");
    }
}

fn decode_entries(json: &[u8]) {
    if let Ok(entry) = serde_json::from_slice::<Entry>(json) {
        assert!(entry.backlog(1..1000).unsettled_below(1000) < 1000);

        if let Some(stored) = entry.checkpoint() {
            checkpoint::check_round_trip(stored, entry.committed);
        }
    }

    let Ok(mut sessions) = serde_json::from_slice::<Sessions>(json) else {
        return;
    };

    let now = Instant::now();
    sessions.renew("a", Duration::from_secs(1));
    sessions.expire(&mut Observations::new(), now, now);
    sessions.rebalance(PARTITIONS);

    assert!(sessions.partitions("a").iter().all(|&p| p < PARTITIONS));
}

fn decode_metadata(metadata: Headers) {
    let mut config = Config {
        metadata: metadata.into_iter().collect(),
        ..Config::default()
    };
    let Ok(settings) = stream_config::read_settings(&config) else {
        return;
    };

    _ = stream_config::check(&config, &stream_config::partition("t", 0, &settings));
    stream_config::write_settings(&mut config, &settings);
    assert!(stream_config::read_settings(&config).is_ok_and(|read| read == settings));
}

fn decode_record(mut headers: Headers, body: &[u8]) {
    let layout = Layout::HeadersAndBody;
    layout.add_missing_fields(&mut headers, "t", Timestamp::ZERO, || "id".into());
    let payload = layout.to_payload(headers, body);

    // No header can end the block early, and thus become a part of the body.
    assert_eq!(&payload[headers::block_len(&payload)..], body);

    // A dead letter sends either the payload itself, or the value after it has been encoded again.
    layout.to_message(payload.to_vec().into());

    let codec = Layout::codec::<Message<u8>>(erase::<Message<u8>>(Json).into());
    if let Ok(value) = codec.decode(&payload) {
        let result = codec.encode(&*value, &mut Vec::new());
        result.expect("a message that has been received can be sent");
    }
}

fn decode_dead_letters(headers: &Headers, body: &[u8]) {
    let bodies = erase::<u8>(Json).into();
    let messages = Layout::codec::<Message<u8>>(erase::<Message<u8>>(Json).into());

    for (layout, codec) in [(Layout::Body, bodies), (Layout::HeadersAndBody, messages)] {
        let message = StoredMessage {
            sequence: 1,
            timestamp: Timestamp::ZERO,
            headers: headers.clone(),
            defect: None,
            body: body.to_vec(),
        };

        let row = dead_letters::to_row(message, layout);
        decode_dead_letter(1, row, &*codec, &"t".into(), &"g".into());
    }
}
