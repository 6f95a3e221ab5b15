//! ringlog and its peers behind one interface, each through its public API.
//!
//! Every receiver runs on a thread of the benchmark, so that all of them are placed alike.
//! ringlog's handlers run there through `Task::run`, as they do with the default executor, and the
//! disruptor is read through its event poller.

use std::ops::Range;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{hint, thread};

use crossbeam_utils::{Backoff, CachePadded};
use ringlog_benches::workload::Receive;
use ringlog_benches::{Payload, WATCHDOG, payload};

use crate::runner::chain::{ChainSender, EarlierStage, Locked};
use crate::runner::handlers::{Handler, InOrder, order_key, spin_for};
use crate::runner::harness::{Receiver, Receivers, Sample, Sender, Setup};
use crate::runner::message::Message;
use crate::runner::slow_journal;

/// How a thread waits for a record or for free capacity, in a queue that cannot block.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    Spin,
    /// Spins with exponential backoff, and then yields.
    Backoff,
    /// Yields at once.
    Yield,
}

impl Wait {
    /// Calls `attempt` until it returns a result.
    #[inline(always)]
    pub(crate) fn until<R>(self, mut attempt: impl FnMut() -> Option<R>) -> R {
        let backoff = Backoff::new();
        loop {
            if let Some(result) = attempt() {
                return result;
            }

            match self {
                Self::Spin => hint::spin_loop(),
                Self::Backoff => backoff.snooze(),
                Self::Yield => thread::yield_now(),
            }
        }
    }
}

/// One end of a queue that cannot block, and how to wait for it.
struct Waiting<Q>(Q, Wait);

/// Tells the receiver of a queue that cannot be closed that its sender has been dropped.
struct CloseFlag(Arc<CachePadded<AtomicBool>>);

impl Drop for CloseFlag {
    fn drop(&mut self) {
        self.0.store(true, Release);
    }
}

pub(crate) mod ringlog {
    use ::ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
    use ::ringlog::{
        Batch, Broker, DeliveryOrder, Group, GroupConfig, Producer, Topic, TopicConfig,
    };

    use super::*;

    #[derive(Clone, Copy)]
    pub(crate) struct Options {
        pub(crate) publish: Publish,
        pub(crate) driver: Receive,
        pub(crate) wait: WaitStrategy,
        pub(crate) drop_oldest: bool,
        pub(crate) retention: Option<RetentionPolicy>,
    }

    impl Options {
        /// `Topic::publish`, a per-record handler, and the default settings.
        pub(crate) const TOPIC: Self = Self {
            publish: Publish::Topic,
            driver: Receive::Handler,
            wait: WaitStrategy::Adaptive,
            drop_oldest: false,
            retention: None,
        };
        pub(crate) const PRODUCER: Self = Self {
            publish: Publish::Producer,
            ..Self::TOPIC
        };
        pub(crate) const SPINNING: Self = Self {
            wait: WaitStrategy::BusySpin,
            ..Self::PRODUCER
        };
    }

    #[derive(Clone, Copy)]
    pub(crate) enum Publish {
        Topic,
        Producer,
        /// `Producer::reserve` or `reserve_batch`.
        InPlace,
    }

    pub(crate) fn run(setup: &Setup, options: Options) -> Sample {
        match options.publish {
            Publish::Topic => through_topic::<Payload>(setup, options),
            Publish::Producer => by_producer::<Payload>(setup, options),
            Publish::InPlace => through_producer(setup, options, InPlace),
        }
    }

    /// Runs [`Options::PRODUCER`] with the [`Prices`](crate::runner::handlers::Prices) handler.
    pub(crate) fn prices(setup: &Setup) -> Sample {
        let (broker, config) = broker::<Payload>(setup, Options::PRODUCER);
        let (topic, producer) = broker.0.create_single_producer("topic", config).unwrap();

        let members = members(&topic, setup, Options::PRODUCER);
        let publisher = Publisher::new(producer, &members, broker);
        setup.prices((vec![publisher], members))
    }

    /// Runs a [chain](crate::runner::chain) of groups. All but the last use the default executor.
    pub(crate) fn chain(setup: &Setup, stages: u64) -> Sample {
        setup.run(|| {
            let (broker, config) = broker::<Locked>(setup, Options::PRODUCER);
            let (topic, producer) = broker.0.create_single_producer("topic", config).unwrap();

            let mut settings = GroupConfig::earliest();
            for index in 1..stages {
                let name = format!("stage{index}");
                let group = topic.group(&name, settings).unwrap();

                let mut stage = CachePadded::new(EarlierStage::default());
                let subscription = group.subscribe(MemberConfig::new("member"), move |record| {
                    stage.change(&mut record.value().0.lock().unwrap());
                    Ok(())
                });
                subscription.unwrap();

                settings = GroupConfig::earliest().after([name.as_str()]);
            }

            let members = vec![Member {
                group: topic.group("last", settings).unwrap(),
                config: MemberConfig::new("member"),
                driver: Receive::Handler,
            }];
            let publisher = Publisher::new(producer, &members, broker);
            (vec![ChainSender::new(publisher, stages)], members)
        })
    }

    /// Runs the pipeline with a [slow journal](crate::runner::slow_journal).
    pub(crate) fn slow_journal(setup: &Setup, period: Duration) -> Sample {
        let (broker, config) = broker::<Payload>(setup, Options::PRODUCER);
        let (topic, producer) = broker.0.create_single_producer("topic", config).unwrap();

        let journal = topic.group("journal", GroupConfig::stage()).unwrap();
        let pricer = Member {
            group: topic.group("pricer", GroupConfig::stage()).unwrap(),
            config: MemberConfig::new("member"),
            driver: Receive::Handler,
        };
        let after_both = GroupConfig::stage().after(["journal", "pricer"]);
        let engine = topic.group("engine", after_both).unwrap();

        let (output, journal_output) = mpsc::channel();
        let mut state = CachePadded::new(Reporting {
            handler: InOrder::default(),
            output,
        });
        let subscription = journal.subscribe_batch("member", move |batch| {
            let values = batch.iter().map(|record| *record.value());
            slow_journal::write_batch(&mut state.handler, values);
            Ok(())
        });
        subscription.unwrap();

        let consumer = engine.consumer("member").unwrap();
        let run_engine = move |handler: &mut InOrder| {
            let result = consumer.for_each(|record| {
                handler.handle(record.value());
                Ok(())
            });
            result.unwrap();
        };

        let feed = Publisher {
            handle: producer,
            batch: Vec::new(),
            groups: vec![engine],
            _broker: broker,
        };

        thread::scope(|scope| {
            let engine = scope.spawn(|| slow_journal::measure_engine(setup, run_engine));
            let sample = setup.one_way((feed, pricer), period);

            slow_journal::verify(setup, &journal_output.recv().unwrap());
            Sample {
                cpu: engine.join().unwrap(),
                ..sample
            }
        })
    }

    pub(crate) fn through_topic<M: Message>(setup: &Setup, options: Options) -> Sample {
        setup.run(|| {
            let (broker, config) = broker::<M>(setup, options);
            let topic = broker.0.create_topic("topic", config).unwrap();
            let members = members(&topic, setup, options);
            let publisher = Publisher::new(topic, &members, broker);
            (vec![publisher; setup.senders], members)
        })
    }

    pub(crate) fn by_producer<M: Message>(setup: &Setup, options: Options) -> Sample {
        through_producer(setup, options, |producer: Producer<M>| producer)
    }

    fn through_producer<M: Message, P>(
        setup: &Setup,
        options: Options,
        handle: fn(Producer<M>) -> P,
    ) -> Sample
    where
        Publisher<P, M>: Sender,
    {
        setup.run(|| {
            let (broker, config) = broker::<M>(setup, options);
            let config = match options.publish {
                Publish::InPlace => config.factory(|| M::new(Payload::default())),
                Publish::Topic | Publish::Producer => config,
            };

            let (topic, producer) = broker.0.create_single_producer("topic", config).unwrap();
            let members = members(&topic, setup, options);
            let publisher = Publisher::new(handle(producer), &members, broker);
            (vec![publisher], members)
        })
    }

    fn broker<M: Message>(setup: &Setup, options: Options) -> (Arc<CloseOnDrop>, TopicConfig<M>) {
        let config = BrokerConfig::new()
            .wait_strategy(options.wait)
            .close_idle_timeout(WATCHDOG);
        let capacity = setup.capacity / setup.partitions as usize;
        let mut topic = TopicConfig::new()
            .capacity(capacity)
            .block_when_full(WATCHDOG);
        if let Some(retention) = options.retention {
            topic = topic.retention(retention);
        }
        if setup.partitions > 1 {
            topic = topic
                .partitions(setup.partitions)
                .key_with(|message: &M| message.read(|value| value.key));
        }
        if let Receivers::ByKey { keys, .. } = setup.receivers {
            topic = topic.key_with(move |message: &M| message.read(|value| order_key(value, keys)));
        }
        if options.drop_oldest {
            topic = topic.overwrite_oldest();
        }
        (Arc::new(CloseOnDrop(Broker::with_config(config))), topic)
    }

    fn members<M: Message>(topic: &Topic<M>, setup: &Setup, options: Options) -> Vec<Member<M>> {
        let member = |index| {
            let own_group = format!("group{index}");
            let settings = GroupConfig::earliest();
            let (name, settings) = match setup.receivers {
                Receivers::Diamond if index == 2 => {
                    (own_group, settings.after(["group0", "group1"]))
                }
                Receivers::FanOut(_) | Receivers::Diamond => (own_group, settings),
                Receivers::Competing(_) => ("group".into(), settings.order(DeliveryOrder::Shared)),
                Receivers::ByKey { .. } => ("group".into(), settings.order(DeliveryOrder::Key)),
            };

            let config = MemberConfig::new(format!("member{index}"));
            let group = topic.group(&name, settings).unwrap();
            Member {
                group,
                config,
                driver: options.driver,
            }
        };
        (0..setup.receivers.count()).map(member).collect()
    }

    struct CloseOnDrop(Broker);

    impl Drop for CloseOnDrop {
        fn drop(&mut self) {
            // In a round trip a handler drops the sender, and closing waits for a handler.
            // The report is not needed, because the harness verifies what was received.
            let broker = self.0.clone();
            thread::spawn(move || drop(broker.close()));
        }
    }

    #[derive(Clone)]
    struct Publisher<P, M> {
        handle: P,
        batch: Vec<M>,
        groups: Vec<Group<M>>,
        _broker: Arc<CloseOnDrop>,
    }

    impl<P, M: Message> Publisher<P, M> {
        fn new(handle: P, members: &[Member<M>], broker: Arc<CloseOnDrop>) -> Self {
            Self {
                handle,
                batch: Vec::new(),
                groups: members.iter().map(|member| member.group.clone()).collect(),
                _broker: broker,
            }
        }

        /// Dropping the publisher ends the topic and closes the broker. Every ack wakes a close
        /// that is waiting, which a running program does not pay for.
        fn wait_for_groups(&self) {
            for group in &self.groups {
                while group.lag().unwrap() > 0 {
                    thread::sleep(Duration::from_micros(200));
                }
            }
        }
    }

    macro_rules! impl_sender {
        ($handle:ty) => {
            impl<M: Message> Sender for Publisher<$handle, M> {
                #[inline(always)]
                fn send(&mut self, value: Payload) {
                    assert!(self.handle.publish(M::new(value)).is_ok());
                }

                fn send_batch(&mut self, numbers: Range<u64>) {
                    self.batch.extend(numbers.map(payload).map(M::new));
                    self.handle.publish_batch(&mut self.batch).unwrap();
                }

                fn wait_until_handled(&self) {
                    self.wait_for_groups();
                }
            }
        };
    }

    impl_sender!(Topic<M>);
    impl_sender!(Producer<M>);

    struct InPlace(Producer<Payload>);

    impl Sender for Publisher<InPlace, Payload> {
        fn prepare_thread(&self) {
            ::ringlog::executor::prepare_thread();
        }

        #[inline(always)]
        fn send(&mut self, value: Payload) {
            let mut slot = self.handle.0.reserve().unwrap();
            *slot = value;
            assert!(slot.publish().is_ok());
        }

        fn send_batch(&mut self, numbers: Range<u64>) {
            let len = (numbers.end - numbers.start) as usize;
            let mut batch = self.handle.0.reserve_batch(len).unwrap();

            for (slot, n) in batch.iter_mut().zip(numbers) {
                *slot = payload(n);
            }
            assert!(batch.publish().is_ok());
        }

        fn wait_until_handled(&self) {
            self.wait_for_groups();
        }
    }

    struct Member<M> {
        group: Group<M>,
        config: MemberConfig,
        driver: Receive,
    }

    /// Sends a handler's output back when the member that owns it stops.
    struct Reporting<H: Handler> {
        handler: H,
        output: mpsc::Sender<H::Output>,
    }

    impl<H: Handler> Drop for Reporting<H> {
        fn drop(&mut self) {
            let _ = self.output.send(self.handler.finish());
        }
    }

    /// As a parameter, `handler` cannot alias the records, so its state can stay in registers as it
    /// does in the peers' loops.
    #[inline(never)]
    fn handle_batch(handler: &mut impl Handler, batch: &Batch<'_, impl Message>) {
        for record in batch.iter() {
            record.value().read(|value| handler.handle(value));
        }
    }

    impl<M: Message> Receiver for Member<M> {
        fn run<H: Handler>(self, handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
            let Self {
                group,
                config,
                driver,
            } = self;
            let (executor, tasks) = mpsc::channel();
            let (output, outputs) = mpsc::channel();

            // The member moves its handler to the heap, where another thread's data may be next.
            let mut state = CachePadded::new(Reporting { handler, output });

            match driver {
                Receive::Handler => {
                    let subscription = group.subscribe(config.executor(executor), move |record| {
                        record.value().read(|value| state.handler.handle(value));
                        Ok(())
                    });
                    subscription.unwrap();
                    ready();
                    tasks.recv().unwrap().run();
                }
                Receive::BatchHandler => {
                    let subscription =
                        group.subscribe_batch(config.executor(executor), move |batch| {
                            handle_batch(&mut state.handler, batch);
                            Ok(())
                        });
                    subscription.unwrap();
                    ready();
                    tasks.recv().unwrap().run();
                }
                Receive::Pull => {
                    let mut consumer = group.consumer(config).unwrap();
                    ready();
                    while let Ok(batch) = consumer.recv(usize::MAX) {
                        for record in batch.iter() {
                            record.value().read(|value| state.handler.handle(value));
                        }
                        batch.ack().unwrap();
                    }
                    drop(state);
                }
            }

            (outputs.recv().unwrap(), group.stats().counters.skipped)
        }
    }
}

pub(crate) mod disruptor {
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

    /// Runs a [chain](crate::runner::chain) of two stages.
    pub(crate) fn chain_of_2(setup: &Setup, options: Options) -> Sample {
        thread::scope(|scope| {
            setup.run(|| {
                let builder = build_single_producer(setup.capacity, Locked::default, BusySpin);
                let (first, builder) = builder.new_event_poller();
                let (last, builder) = builder.and_then().new_event_poller();
                let publisher = LockedPublisher(builder.build(), options.wait);

                scope.spawn(move || {
                    let mut stage = EarlierStage::default();
                    Reader(first, options)
                        .for_each(|event| stage.change(&mut event.0.lock().unwrap()));
                });

                (
                    vec![ChainSender::new(publisher, 2)],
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
}

pub(crate) mod rtrb {
    use ::rtrb::{Consumer, Producer, RingBuffer};

    use super::*;

    pub(crate) fn run(setup: &Setup, wait: Wait) -> Sample {
        setup.run(|| {
            let (producer, consumer) = RingBuffer::new(setup.capacity);
            (vec![Waiting(producer, wait)], vec![Waiting(consumer, wait)])
        })
    }

    impl Sender for Waiting<Producer<Payload>> {
        #[inline(always)]
        fn send(&mut self, value: Payload) {
            self.1.until(|| self.0.push(value).ok());
        }

        fn send_batch(&mut self, numbers: Range<u64>) {
            let len = (numbers.end - numbers.start) as usize;
            self.1.until(|| {
                let chunk = self.0.write_chunk_uninit(len).ok()?;
                Some(chunk.fill_from_iter(numbers.clone().map(payload)))
            });
        }
    }

    impl Receiver for Waiting<Consumer<Payload>> {
        fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
            let Self(mut consumer, wait) = self;
            ready();
            loop {
                let len = wait.until(|| match consumer.slots() {
                    0 => consumer.is_abandoned().then(|| {
                        std::sync::atomic::fence(Acquire);
                        consumer.slots()
                    }),
                    len => Some(len),
                });
                if len == 0 {
                    return (handler.finish(), 0);
                }
                let chunk = consumer.read_chunk(len).unwrap();
                let (first, second) = chunk.as_slices();
                first
                    .iter()
                    .chain(second)
                    .for_each(|value| handler.handle(value));
                chunk.commit_all();
            }
        }
    }
}

pub(crate) mod photon_ring {
    use ::photon_ring::{Publisher, Subscriber, TryRecvError, channel, channel_bounded};

    use super::*;

    /// photon-ring carries a struct only if it implements an unsafe trait.
    type Words = [u64; 4];

    pub(crate) fn run(setup: &Setup, wait: Wait, drop_oldest: bool) -> Sample {
        setup.run(|| {
            let (publisher, source) = match drop_oldest {
                true => channel(setup.capacity),
                false => channel_bounded(setup.capacity, 0),
            };
            let closed = Arc::default();
            let receiver = Waiting((source.subscribe(), Arc::clone(&closed)), wait);
            (
                vec![Waiting((publisher, CloseFlag(closed)), wait)],
                vec![receiver],
            )
        })
    }

    impl Sender for Waiting<(Publisher<Words>, CloseFlag)> {
        #[inline(always)]
        fn send(&mut self, value: Payload) {
            self.1.until(|| self.0.0.try_publish(value.to_words()).ok());
        }
    }

    impl Receiver for Waiting<(Subscriber<Words>, Arc<CachePadded<AtomicBool>>)> {
        fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
            let Self((mut subscriber, closed), wait) = self;
            ready();
            while wait.until(|| match subscriber.try_recv() {
                Ok(value) => {
                    handler.handle(&Payload::from_words(value));
                    Some(true)
                }
                Err(TryRecvError::Lagged { .. }) => Some(true),
                Err(TryRecvError::Empty) => closed.load(Acquire).then(|| subscriber.pending() > 0),
            }) {}
            (handler.finish(), subscriber.total_lagged())
        }
    }
}

pub(crate) mod crossbeam {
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
}

pub(crate) mod tokio {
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
}

/// The least that any queue must do: one thread stores a count, and another spins on it. The
/// receiver computes the payloads itself. What this measures is the machine.
pub(crate) mod noise_floor {
    use super::*;

    const CLOSED: u64 = 1 << 63;

    pub(crate) fn run(setup: &Setup) -> Sample {
        setup.run(|| {
            let count = Arc::<CachePadded<AtomicU64>>::default();
            (vec![Counter(count.clone())], vec![count])
        })
    }

    struct Counter(Arc<CachePadded<AtomicU64>>);

    impl Sender for Counter {
        #[inline(always)]
        fn send(&mut self, value: Payload) {
            self.0.store(value.sequence + 1, Release);
        }
    }

    impl Drop for Counter {
        fn drop(&mut self) {
            self.0.fetch_or(CLOSED, Release);
        }
    }

    impl Receiver for Arc<CachePadded<AtomicU64>> {
        fn run<H: Handler>(self, mut handler: H, ready: impl FnOnce()) -> (H::Output, u64) {
            ready();
            let mut seen = 0;
            while seen & CLOSED == 0 {
                let count = Wait::Spin.until(|| Some(self.load(Acquire)).filter(|&n| n != seen));
                (seen..count & !CLOSED).for_each(|n| handler.handle(&payload(n)));
                seen = count;
            }
            (handler.finish(), 0)
        }
    }
}
