//! The `crossbeam-channel` crate.

use super::*;

pub(crate) fn run<M: Message>(setup: &Setup) -> Sample {
    setup.run(|| {
        let (sender, receiver) = crossbeam_channel::bounded::<M>(setup.capacity);
        (
            vec![sender; setup.senders],
            vec![receiver; setup.receivers.count()],
        )
    })
}

/// Runs a [chain](crate::runner::chain) with a channel before each stage. The channels move the
/// payload, so it needs no lock.
pub(crate) fn chain(setup: &Setup, stages: u64) -> Sample {
    thread::scope(|scope| {
        setup.run(|| {
            let (sender, mut receiver) = crossbeam_channel::bounded::<Payload>(setup.capacity);

            for _ in 1..stages {
                let (output, next_receiver) = crossbeam_channel::bounded(setup.capacity);
                scope.spawn(move || {
                    let mut stage = EarlierStage::default();
                    for mut value in receiver {
                        stage.change(&mut value);
                        output.send(value).unwrap();
                    }
                });
                receiver = next_receiver;
            }

            (vec![ChainSender::new(sender, stages)], vec![receiver])
        })
    })
}

/// Runs the pipeline with a [slow journal](crate::runner::slow_journal), with a channel into
/// and out of both the journal and the pricer.
pub(crate) fn slow_journal(setup: &Setup, period: Duration) -> Sample {
    let channel = || crossbeam_channel::bounded::<Payload>(setup.capacity);
    let (to_journal, journal_input) = channel();
    let (to_pricer, pricer_input) = channel();
    let (journal_output, from_journal) = channel();
    let (pricer_output, from_pricer) = channel();

    let feed = Broadcast([to_pricer, to_journal]);
    let pricer = Forwarding {
        input: pricer_input,
        output: pricer_output,
    };

    let run_journal = move || {
        let mut journal = InOrder::default();
        let mut batch = Vec::with_capacity(setup.capacity);

        for first in &journal_input {
            batch.push(first);
            batch.extend(journal_input.try_iter());
            slow_journal::write_batch(&mut journal, batch.iter().copied());

            for value in batch.drain(..) {
                journal_output.send(value).unwrap();
            }
        }
        slow_journal::verify(setup, &journal);
    };

    let run_engine = move |handler: &mut InOrder| {
        for value in from_journal {
            assert_eq!(from_pricer.recv(), Ok(value));
            handler.handle(&value);
        }
    };

    thread::scope(|scope| {
        scope.spawn(run_journal);
        let engine = scope.spawn(|| slow_journal::measure_engine(setup, run_engine));
        let sample = setup.one_way((feed, pricer), period);

        Sample {
            cpu: engine.join().unwrap(),
            ..sample
        }
    })
}

/// Sends each payload to both channels.
struct Broadcast([crossbeam_channel::Sender<Payload>; 2]);

impl Sender for Broadcast {
    fn send(&mut self, value: Payload) {
        for channel in &self.0 {
            channel.send(value).unwrap();
        }
    }
}

/// A stage that passes each payload on after it has handled it.
struct Forwarding {
    input: crossbeam_channel::Receiver<Payload>,
    output: crossbeam_channel::Sender<Payload>,
}

impl Receiver for Forwarding {
    fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
        ready();
        for value in self.input {
            handler.handle(&value);
            self.output.send(value).unwrap();
        }
        (handler.finish(), 0)
    }
}

/// Keeps the order of each key by sending it to the same thread every time.
pub(crate) fn channel_for_each_thread(setup: &Setup) -> Sample {
    let Receivers::ByKey { count, keys } = setup.receivers else {
        unreachable!("only key order has this peer");
    };
    assert!(
        keys.is_multiple_of(count as u32),
        "a key would have two threads"
    );

    setup.run(|| {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..count)
            .map(|_| crossbeam_channel::bounded(setup.capacity))
            .unzip();
        (vec![Router(senders)], receivers)
    })
}

struct Router(Vec<crossbeam_channel::Sender<Payload>>);

impl Sender for Router {
    #[inline(always)]
    fn send(&mut self, value: Payload) {
        // Each thread gets an equal range of the keys, which needs no division.
        let thread = order_key(&value, self.0.len() as u32);
        self.0[thread as usize].send(value).unwrap();
    }
}

impl<M: Message> Sender for crossbeam_channel::Sender<M> {
    #[inline(always)]
    fn send(&mut self, value: Payload) {
        Self::send(self, M::new(value)).unwrap();
    }
}

impl<M: Message> Receiver for crossbeam_channel::Receiver<M> {
    fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
        ready();
        for message in self {
            message.read(|value| handler.handle(value));
        }
        (handler.finish(), 0)
    }
}
