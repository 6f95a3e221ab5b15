//! tokio's `broadcast` channel.

use ::tokio::runtime::Builder;
use ::tokio::sync::broadcast::{self, error::RecvError};

use super::*;

pub(crate) fn broadcast(setup: &Setup) -> Sample {
    setup.run(|| {
        let (sender, receiver) = broadcast::channel(setup.capacity);
        (vec![sender], vec![receiver])
    })
}

impl Sender for broadcast::Sender<Payload> {
    #[inline(always)]
    fn send(&mut self, value: Payload) {
        Self::send(self, value).unwrap();
    }
}

impl Receiver for broadcast::Receiver<Payload> {
    fn run<H: Handler>(mut self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
        let (runtime, mut dropped) = (Builder::new_current_thread().build().unwrap(), 0);
        ready();
        runtime.block_on(async {
            loop {
                match self.recv().await {
                    Ok(value) => handler.handle(&value),
                    Err(RecvError::Lagged(count)) => dropped += count,
                    Err(RecvError::Closed) => return (handler.finish(), dropped),
                }
            }
        })
    }
}
