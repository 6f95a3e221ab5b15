//! The `disruptor` crate.

use ::disruptor::{
    BusySpin, EventPoller, MultiConsumerBarrier, MultiProducerBarrier, Polling, Producer,
    SingleConsumerBarrier, SingleProducerBarrier, build_multi_producer, build_single_producer,
};

use super::*;

#[derive(Clone, Copy)]
pub(crate) struct Options {
    pub(crate) wait: Wait,
    /// How long a reader pauses after a short batch, as ringlog's do. The disruptor has no such
    /// setting, but its users can write the same loop.
    pub(crate) pause: Option<Duration>,
}

/// A reader that finds a single event is keeping up with a slow publisher, and does not pause.
const SHORT_BATCHES: Range<usize> = 2..512;

pub(crate) fn single(setup: &Setup, options: Options) -> Sample {
    setup.run(|| {
        let builder = build_single_producer(setup.capacity, Payload::default, BusySpin);
        let (poller, builder) = builder.new_event_poller();
        (
            vec![Publisher(builder.build(), options.wait)],
            vec![Reader(poller, options)],
        )
    })
}

/// Runs a single producer with the [`Prices`](crate::runner::handlers::Prices) handler.
pub(crate) fn prices(setup: &Setup, options: Options) -> Sample {
    let builder = build_single_producer(setup.capacity, Payload::default, BusySpin);
    let (poller, builder) = builder.new_event_poller();

    let publisher = Publisher(builder.build(), options.wait);
    setup.prices((vec![publisher], vec![Reader(poller, options)]))
}

/// The number of pollers is part of the builder's type.
pub(crate) fn fan_out_to_3(setup: &Setup, options: Options) -> Sample {
    setup.run(|| {
        let builder = build_single_producer(setup.capacity, Payload::default, BusySpin);
        let (first, builder) = builder.new_event_poller();
        let (second, builder) = builder.new_event_poller();
        let (third, builder) = builder.new_event_poller();
        let readers = [first, second, third].map(|poller| Reader(poller, options));
        (
            vec![Publisher(builder.build(), options.wait)],
            readers.into(),
        )
    })
}

pub(crate) fn diamond(setup: &Setup, options: Options) -> Sample {
    setup.run(|| {
        let builder = build_single_producer(setup.capacity, Payload::default, BusySpin);
        let (left, builder) = builder.new_event_poller();
        let (right, builder) = builder.new_event_poller();
        let (join, builder) = builder.and_then().new_event_poller();
        let [left, right] = [left, right].map(|poller| Stage::First(Reader(poller, options)));
        let stages = vec![left, right, Stage::Join(Reader(join, options))];
        (vec![Publisher(builder.build(), options.wait)], stages)
    })
}

enum Stage {
    First(Reader<SingleProducerBarrier>),
    Join(Reader<MultiConsumerBarrier>),
}

impl Receiver for Stage {
    fn run<H: Handler>(self, handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
        match self {
            Self::First(stage) => stage.run(handler, ready),
            Self::Join(stage) => stage.run(handler, ready),
        }
    }
}

/// Runs a [chain](crate::runner::chain) of at least two stages.
pub(crate) fn chain(setup: &Setup, stages: u64, options: Options) -> Sample {
    // This is a macro for the same reason as `impl_receiver`.
    macro_rules! earlier_stage {
        ($poller:ident) => {
            move || {
                setup.pin_earlier_stage();

                let mut stage = EarlierStage::default();
                Reader($poller, options)
                    .for_each(|event| stage.change(&mut event.0.lock().unwrap()));
            }
        };
    }

    thread::scope(|scope| {
        setup.run(|| {
            let builder = build_single_producer(setup.capacity, Locked::default, BusySpin);
            let (first, builder) = builder.new_event_poller();
            scope.spawn(earlier_stage!(first));

            let (mut last, mut builder) = builder.and_then().new_event_poller();
            for _ in 2..stages {
                scope.spawn(earlier_stage!(last));
                (last, builder) = builder.and_then().new_event_poller();
            }

            let publisher = LockedPublisher(builder.build(), options.wait);
            (
                vec![ChainSender::new(publisher, stages)],
                vec![Reader(last, options)],
            )
        })
    })
}

struct LockedPublisher<P>(P, Wait);

impl<P: Producer<Locked> + Send + 'static> Sender for LockedPublisher<P> {
    #[inline]
    fn send(&mut self, value: Payload) {
        let Self(producer, wait) = self;
        wait.until(|| producer.try_publish(|slot| *slot = Locked::new(value)).ok());
    }
}

pub(crate) fn multi(setup: &Setup, options: Options) -> Sample {
    setup.run(|| {
        let builder = build_multi_producer(setup.capacity, Payload::default, BusySpin);
        let (poller, builder) = builder.new_event_poller();
        (
            vec![Publisher(builder.build(), options.wait); setup.senders],
            vec![Reader(poller, options)],
        )
    })
}

#[derive(Clone)]
struct Publisher<P>(P, Wait);

impl<P: Producer<Payload> + Send + 'static> Sender for Publisher<P> {
    #[inline(always)]
    fn send(&mut self, value: Payload) {
        self.1
            .until(|| self.0.try_publish(|slot| *slot = value).ok());
    }

    fn send_batch(&mut self, numbers: Range<u64>) {
        let len = (numbers.end - numbers.start) as usize;
        self.1.until(|| {
            let result = self.0.try_batch_publish(len, |slots| {
                slots
                    .zip(numbers.clone())
                    .for_each(|(slot, n)| *slot = payload(n));
            });
            result.ok()
        });
    }
}

struct Reader<B, M = Payload>(EventPoller<M, B>, Options);

// The disruptor does not export the trait that its barrier types share.
macro_rules! impl_receiver {
    ($barrier:ty) => {
        impl<M: Message> Receiver for Reader<$barrier, M> {
            fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
                ready();
                self.for_each(|event| event.read(|value| handler.handle(value)));
                (handler.finish(), 0)
            }
        }

        impl<M: Message> Reader<$barrier, M> {
            /// Passes each event to `handle`, until the producer has been dropped.
            #[inline]
            fn for_each(self, mut handle: impl FnMut(&M)) {
                let Self(mut poller, Options { wait, pause }) = self;

                loop {
                    let len = wait.until(|| match poller.poll() {
                        Ok(mut events) => {
                            let len = (&mut events).len();
                            for event in &mut events {
                                handle(event);
                            }
                            Some(len)
                        }
                        Err(Polling::NoEvents) => None,
                        Err(Polling::Shutdown) => Some(0),
                    });
                    if len == 0 {
                        return;
                    }

                    if let Some(pause) = pause
                        && SHORT_BATCHES.contains(&len)
                    {
                        spin_for(pause);
                    }
                }
            }
        }
    };
}

impl_receiver!(SingleProducerBarrier);
impl_receiver!(MultiProducerBarrier);
impl_receiver!(SingleConsumerBarrier);
impl_receiver!(MultiConsumerBarrier);
