//! Runs operations on a real broker, and records them in the history.
//!
//! The world has no thread of its own. Members, futures and the broker's tasks run only when an
//! operation polls them. It checks only what a history cannot show, such as what is stored at the time
//! of a delivery, and leaves all other rules to the oracle.

mod background;
mod clock;
mod config;
mod ending;
mod groups;
mod members;
mod publishing;
mod receipts;
mod settling;
mod stopped;
mod table;
mod waiter;
mod waits;
mod wake_ups;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use ringlog::durable::MemoryStore;
use ringlog::{Broker, CancellationToken, Error, Group, Producer, Topic};

use self::background::{Background, Spawned};
use self::clock::ModelClock;
pub(crate) use self::ending::{Ending, Stored};
use self::members::Member;
use self::receipts::Receipts;
use self::table::RunningTable;
use self::waits::Waiting;
use crate::history::{self, Call, Seen};
use crate::payload::Payload;
use crate::scenario::{
    GroupOp, Job, MEMBERS, MemberId, MemberOp, Op, Records, Settings, TableOp, TopicKind, Wait,
};

const TOPIC: &str = "topic";

/// The fields are dropped in this order: members and futures, then the broker's tasks, for which a
/// drop of the broker would wait, and then the broker.
pub(crate) struct World {
    pub(crate) settings: Settings,
    receipts: Receipts,
    members: Vec<[RefCell<Option<Member>>; MEMBERS]>,
    /// The number of members that have joined so far.
    joins: Cell<usize>,
    waits: [RefCell<Option<Waiting>>; Wait::ALL.len()],
    table: RefCell<Option<Rc<RunningTable>>>,
    groups: Vec<RefCell<Option<Group<Payload>>>>,
    producer: Option<RefCell<Producer<Payload>>>,
    topic: Topic<Payload>,
    /// The place, the number and the token of each pull consumer that has joined. The tokens end the
    /// blocking receives once the race is over.
    tokens: RefCell<Vec<(MemberId, usize, CancellationToken)>>,
    is_released: Cell<bool>,
    publish_token: CancellationToken,
    background: Background,
    broker: Broker,
    environment: Arc<Environment>,
}

// SAFETY: Both schedulers run all of their threads on one thread of the system.
unsafe impl Send for World {}
// SAFETY: As above.
unsafe impl Sync for World {}

/// What the world shares with its handlers and futures.
struct Environment {
    records: Records,
    clock: ModelClock,
    /// Present if the topic is durable.
    store: Option<MemoryStore>,
    /// Once this is set, handlers acknowledge every record at once.
    is_ending: AtomicBool,
}

impl World {
    /// Creates the topic, and the groups and members that are not late. Fails if the library refuses
    /// the settings.
    pub(crate) fn new(settings: &Settings) -> Result<Self, Error> {
        let world = Self::without_groups(settings)?;
        world.run_background(Job::Writer);

        for (group, settings) in settings.groups.iter().enumerate() {
            if settings.is_late {
                continue;
            }

            world.create_group(group)?;
            for index in 0..settings.members {
                world.run(Op::Member(MemberId { group, index }, MemberOp::Join));
            }
        }

        if settings.table.as_ref().is_some_and(|table| !table.is_late) {
            world.create_table()?;
        }
        Ok(world)
    }

    fn without_groups(settings: &Settings) -> Result<Self, Error> {
        let environment = Arc::new(Environment {
            records: settings.records,
            clock: ModelClock::default(),
            store: (settings.kind == TopicKind::Durable).then(MemoryStore::default),
            is_ending: AtomicBool::new(false),
        });

        let spawned = Spawned::default();
        let config = config::broker(environment.clock.clone(), spawned.clone());
        let broker = match &environment.store {
            Some(store) => {
                Broker::open_with_config(store.config().save_interval(Duration::ZERO), config)?
            }
            None => Broker::with_config(config),
        };
        let background = Background::new(spawned);

        let config = config::topic(settings);
        let (topic, producer) = if settings.is_single_producer {
            let (topic, producer) = broker.create_single_producer(TOPIC, config)?;
            let producer = producer.with_cancellation(publishing::cancelled());
            (topic, Some(RefCell::new(producer)))
        } else {
            (broker.create_topic(TOPIC, config)?, None)
        };

        Ok(Self {
            settings: settings.clone(),
            receipts: Receipts::default(),
            members: Vec::from_iter(settings.groups.iter().map(|_| Default::default())),
            joins: Cell::new(0),
            waits: Default::default(),
            table: RefCell::default(),
            groups: Vec::from_iter(settings.groups.iter().map(|_| RefCell::default())),
            producer,
            topic,
            tokens: RefCell::default(),
            is_released: Cell::new(false),
            publish_token: CancellationToken::new(),
            background,
            broker,
            environment,
        })
    }

    /// Runs an operation on the main thread; see [`run_as`](Self::run_as).
    pub(crate) fn run(&self, op: Op) -> bool {
        self.run_as(None, op)
    }

    /// Runs and records an operation. Returns `false` if it has failed, or has to wait.
    pub(crate) fn run_as(&self, actor: Option<usize>, op: Op) -> bool {
        let call = Call {
            span: history::begin(),
            actor,
            op,
            result: Seen::Pending,
        };
        let index = history::write(|history| {
            history.calls.push(call);
            history.calls.len() - 1
        });

        let result = self.dispatch(op);
        let has_progressed = !matches!(result, Seen::Nothing | Seen::Pending);

        let end = history::now();
        history::write(|history| {
            history.calls[index].span.end = end;
            history.calls[index].result = result;
        });
        has_progressed
    }

    fn dispatch(&self, op: Op) -> Seen {
        match op {
            Op::Publish(1) => self.publish_one(),
            Op::Publish(count) => self.publish_batch(count),
            Op::PublishDelayed(due) => self.publish_delayed(due),
            Op::TakeDelayed => self.take_delayed(),
            Op::Poll(wait) => self.poll_wait(wait),
            Op::Cancel(wait) => self.cancel_wait(wait),
            Op::CancelToken => {
                self.publish_token.cancel();
                Seen::Done
            }
            Op::TopicStats => self.check_topic_stats(),
            Op::Receipt(index, settlement) => self.settle_receipt(index, settlement),
            Op::Member(member, op) => self.run_member(member, op),
            Op::Select { members, blocks } => self.select(members, blocks),
            Op::Group(group, GroupOp::Create) => {
                Seen::done_if(!self.has_group(group) && self.create_group(group).is_ok())
            }
            Op::Group(group, op) => self.run_group(group, op),
            Op::Table(TableOp::Create) => {
                Seen::done_if(!self.has_table() && self.create_table().is_ok())
            }
            Op::Table(op) => self.run_table(op),
            Op::Advance => {
                self.environment.clock.advance();
                Seen::Done
            }
            Op::Background(job) => self.run_background(job),
            Op::Step(job) => self.poll_job(job),
            Op::Finish => {
                self.topic.finish();
                Seen::Done
            }
            Op::Close => waits::seen_by_close(self.broker.close_timeout(Duration::ZERO)),
        }
    }
}
