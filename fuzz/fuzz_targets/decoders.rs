//! Gives arbitrary bytes to the decoders of the file format, the codecs and the admin API.
//!
//! Run it with `cargo fuzz run -s none decoders -- -max_total_time=60`.
#![no_main]

use std::collections::BTreeMap;

use ringlog::admin::Payload;
use ringlog::codec::{Codec, Json, MessagePack, Postcard};
use ringlog::durable::decode_for_fuzzing;
use ringlog::message::Message;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A type that recurses in each way that serde offers. The names are short for the fuzzer's sake.
#[derive(Serialize, Deserialize)]
enum Tree {
    A(i64, String),
    B(Option<Box<Tree>>),
    C(Vec<Tree>),
    D(BTreeMap<String, Tree>),
    E { e: Box<Tree> },
}

/// A type whose input serde buffers before it chooses a variant.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Number(f64),
    List(Vec<Untagged>),
}

fn decode<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    _ = Codec::<T>::decode(&MessagePack, bytes);
    _ = Codec::<T>::decode(&Json, bytes);
    _ = Codec::<T>::decode(&Postcard, bytes);
}

fn show(codec: &str, bytes: &[u8]) {
    match Payload::from_stored(codec, bytes) {
        Payload::Truncated(text) | Payload::Bytes { hex: text, .. } => {
            assert!(text.len() <= Payload::MAX_LEN);
        }
        Payload::Json(_) => {}
        other => panic!("stored bytes can always be shown: {other:?}"),
    }
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    decode_for_fuzzing(bytes);

    decode::<Tree>(bytes);
    decode::<Untagged>(bytes);
    decode::<Message<String>>(bytes);

    for codec in ["msgpack", "json", "raw"] {
        show(codec, bytes);
    }
});
