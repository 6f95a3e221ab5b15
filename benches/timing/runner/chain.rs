//! The parts of a chain, in which each stage but the last changes every record.
//!
//! The last stage is the harness's receiver, and its check covers the whole chain: the sender
//! subtracts the number of earlier stages from a field, and each of them adds one if it gets the
//! record in order.

use std::sync::Mutex;

use ringlog_benches::Payload;

use crate::runner::harness::Sender;
use crate::runner::message::Message;

/// A payload that a stage can change while it is in a ring.
#[derive(Default)]
pub(crate) struct Locked(pub(crate) Mutex<Payload>);

impl Clone for Locked {
    fn clone(&self) -> Self {
        self.read(|value| Self::new(*value))
    }
}

impl Message for Locked {
    #[inline]
    fn new(value: Payload) -> Self {
        Self(Mutex::new(value))
    }

    #[inline]
    fn read<R>(&self, reader: impl FnOnce(&Payload) -> R) -> R {
        reader(&self.0.lock().unwrap())
    }
}

/// Sends payloads that are valid only after every [`EarlierStage`] has changed them.
pub(crate) struct ChainSender<S> {
    sender: S,
    earlier_stages: u64,
}

impl<S> ChainSender<S> {
    pub(crate) fn new(sender: S, stages: u64) -> Self {
        Self {
            sender,
            earlier_stages: stages - 1,
        }
    }
}

impl<S: Sender> Sender for ChainSender<S> {
    #[inline(always)]
    fn send(&mut self, mut value: Payload) {
        value.hash = value.hash.wrapping_sub(self.earlier_stages);
        self.sender.send(value);
    }

    fn wait_until_handled(&self) {
        self.sender.wait_until_handled();
    }
}

/// A stage before the last.
#[derive(Default)]
pub(crate) struct EarlierStage {
    next: u64,
}

impl EarlierStage {
    #[inline]
    pub(crate) fn change(&mut self, value: &mut Payload) {
        if value.sequence == self.next {
            value.hash = value.hash.wrapping_add(1);
        }
        self.next += 1;
    }
}
