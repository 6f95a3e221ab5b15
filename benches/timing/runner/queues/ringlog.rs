//! ringlog, with each way of publishing and receiving.

use ::ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ::ringlog::executor::Task;
use ::ringlog::{Batch, Broker, DeliveryOrder, Group, GroupConfig, Producer, Topic, TopicConfig};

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

/// Runs a [chain](crate::runner::chain) of groups behind a `Producer`.
pub(crate) fn chain(setup: &Setup, stages: u64, options: Options) -> Sample {
    thread::scope(|scope| {
        setup.run(|| {
            let (broker, config) = broker::<Locked>(setup, options);
            let (topic, producer) = broker.0.create_single_producer("topic", config).unwrap();

            let mut settings = GroupConfig::earliest();
            for index in 1..stages {
                let name = format!("stage{index}");
                let task = earlier_stage(&topic.group(&name, settings).unwrap());
                scope.spawn(|| {
                    setup.pin_earlier_stage();
                    task.run();
                });

                settings = GroupConfig::earliest().after([name.as_str()]);
            }

            let members = vec![Member {
                group: topic.group("last", settings).unwrap(),
                config: MemberConfig::new("member"),
                driver: options.driver,
            }];
            let publisher = Publisher::new(producer, &members, broker);
            (vec![ChainSender::new(publisher, stages)], members)
        })
    })
}

fn earlier_stage(group: &Group<Locked>) -> Task {
    let (executor, tasks) = mpsc::channel();
    let member = MemberConfig::new("member").executor(executor);

    let mut stage = CachePadded::new(EarlierStage::default());
    let subscription = group.subscribe(member, move |record| {
        stage.change(&mut record.value().0.lock().unwrap());
        Ok(())
    });
    subscription.unwrap();

    tasks.recv().unwrap()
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
            Receivers::Diamond if index == 2 => (own_group, settings.after(["group0", "group1"])),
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
                let subscription = group.subscribe_batch(config.executor(executor), move |batch| {
                    handle_batch(&mut state.handler, batch);
                    Ok(())
                });
                subscription.unwrap();
                ready();
                tasks.recv().unwrap().run();
            }
            Receive::ForEach => {
                let consumer = group.consumer(config).unwrap();
                ready();
                let result = consumer.for_each(move |record| {
                    record.value().read(|value| state.handler.handle(value));
                    Ok(())
                });
                result.unwrap();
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
