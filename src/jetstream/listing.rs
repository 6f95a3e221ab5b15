//! The sequence numbers of some of a subject's messages, and which of them are safe to request.

use async_nats::jetstream::Message;

/// The most messages that one consumer lists.
pub(super) const MAX_LISTED: usize = 256;

/// In a message that a consumer delivers without its body, the length of that body.
const BODY_LEN: &str = "Nats-Msg-Size";

#[derive(Clone, Copy)]
pub(super) struct Listed {
    pub(super) sequence: u64,
    pub(super) fits_reply: bool,
}

impl Listed {
    /// Describes a message that a consumer has delivered without its body.
    pub(super) fn new(message: &Message, max_payload: usize) -> Option<Self> {
        // The server adds its header after those of the publisher.
        let headers = message.headers.as_ref();
        let body_len = headers.and_then(|headers| headers.get_last(BODY_LEN));
        let body_len = body_len.and_then(|len| len.as_str().parse::<usize>().ok());

        // The other half is for the encoding and for the reply's other fields.
        let max_len = max_payload / 2;
        let fits_reply = body_len.is_some_and(|len| len.saturating_add(message.length) <= max_len);

        Some(Self {
            sequence: message.info().ok()?.stream_sequence,
            fits_reply,
        })
    }
}

/// The subject's first messages from a sequence number on, as they were at some time.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) from: u64,
    pub(super) messages: Vec<Listed>,
}

impl Listing {
    /// Returns the first message from a sequence number on, if this listing covers that.
    pub(super) fn first_from(&self, sequence: u64) -> Option<Listed> {
        if sequence < self.from {
            return None;
        }

        let mut messages = self.messages.iter().copied();
        messages.find(|listed| listed.sequence >= sequence)
    }

    pub(super) fn covers(&self, sequence: u64) -> bool {
        self.first_from(sequence).is_some()
    }
}

/// Splits ascending sequence numbers into runs, each of which is short enough for one listing.
pub(super) fn runs(mut sequences: &[u64]) -> Vec<&[u64]> {
    let mut runs = Vec::new();

    while let Some(&first) = sequences.first() {
        let len = sequences.partition_point(|&sequence| sequence - first < MAX_LISTED as u64);
        let (run, rest) = sequences.split_at(len);

        runs.push(run);
        sequences = rest;
    }
    runs
}
