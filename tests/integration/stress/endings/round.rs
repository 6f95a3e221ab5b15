//! The threads of a round: the feed, the operator, and those that finish and close.

use std::collections::VecDeque;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use std::{fmt, panic, thread};

use futures::executor::block_on;
use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::stats::{GroupStats, PartitionStatus};
#[cfg(feature = "local")]
use ringlog::testing::SimulatedDisk;
use ringlog::{Broker, Error, Group, Position, Producer, PublishError, PublishErrorKind, Topic};

use super::ledger::{Close, GroupLedger, Ledger};
use super::members::{Handler, Member, maybe_yield};
use super::plan::{Action, CloseCall, CloseTime, Feed, Id, MemberKind, Plan, Step, group_name};
use crate::support::{CloseResult, CloseResultExt, TestResult, WATCHDOG};

const TOPIC: &str = "t";

pub(super) struct Round {
    plan: Plan,
    storage: Storage,
    broker: Broker,
    topic: Topic<Id>,
    groups: Vec<Group<Id>>,
    ledger: Arc<Mutex<Ledger>>,
}

/// The members of each group, oldest first.
type Members = Vec<VecDeque<Member>>;

impl Round {
    pub(super) fn new(plan: Plan) -> Result<(Self, Option<Producer<Id>>), Error> {
        let storage = Storage::new(&plan);
        let broker = storage.open()?;

        let (topic, producer) = if plan.feed == Feed::TwoPublishers {
            (broker.create_topic(TOPIC, plan.topic_config())?, None)
        } else {
            let (topic, producer) = broker.create_single_producer(TOPIC, plan.topic_config())?;
            (topic, Some(producer))
        };

        let mut groups = Vec::new();
        let mut ledger = Ledger::default();
        for (index, group) in plan.groups.iter().enumerate() {
            groups.push(topic.group(&group_name(index), group.config())?);
            ledger.groups.push(GroupLedger::default());
        }

        let round = Self {
            plan,
            storage,
            broker,
            topic,
            groups,
            ledger: Arc::new(Mutex::new(ledger)),
        };
        Ok((round, producer))
    }

    /// Carries out the plan, and returns when the broker has closed and all members have ended.
    pub(super) fn run(&self, producer: Option<Producer<Id>>) -> Close {
        let plan = &self.plan;
        let members = self.start_members();

        let mut triggers = Triggers::default();
        let steps = Vec::from_iter(plan.steps.iter().map(|&step| (triggers.add(step.at), step)));
        let finish_trigger = plan.finish_at.map(|at| triggers.add(at));
        let close_trigger = match plan.close_time {
            CloseTime::At(at) => Some(triggers.add(at)),
            _ => None,
        };

        thread::scope(|scope| {
            let operator = scope.spawn(|| self.operate(members, steps));
            let finisher = finish_trigger.map(|trigger| {
                scope.spawn(|| {
                    trigger.wait();
                    self.end_topic(|| self.topic.finish());
                })
            });
            let feed = scope.spawn(|| match producer {
                Some(producer) => self.feed_from_producer(producer, triggers),
                None => self.feed_from_two_threads(triggers),
            });

            match close_trigger {
                Some(trigger) => trigger.wait(),
                None => finisher.unwrap_or(feed).join().unwrap(),
            }
            if plan.close_time == CloseTime::AfterMembersEnd {
                operator.join().unwrap();
            }

            self.close()
        })
    }

    /// Opens the disk again, and lets each stored group handle what is left for it.
    pub(super) fn restart(&self) -> TestResult {
        let broker = self.storage.open()?;
        let topic = broker.create_topic(TOPIC, self.plan.topic_config())?;

        let mut consumers = Vec::new();
        for (index, plan) in self.plan.groups.iter().enumerate() {
            if self.plan.is_stored(index) {
                self.lock_ledger().groups[index].is_repaired = true;

                let group = topic.group(&group_name(index), plan.config())?;
                consumers.push((group.consumer("restarted")?, self.handler(index)));
            }
        }

        topic.finish();
        for (consumer, handler) in consumers {
            consumer.for_each(|record| handler.handle(record))?;
        }
        broker.close()?;
        Ok(())
    }

    pub(super) fn stats(&self) -> Vec<GroupStats> {
        self.groups.iter().map(Group::stats).collect()
    }

    /// Returns a copy of the ledger.
    pub(super) fn ledger(&self) -> Ledger {
        self.lock_ledger().clone()
    }

    fn lock_ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }

    fn handler(&self, group: usize) -> Handler {
        Handler {
            group,
            plan: self.plan.groups[group].clone(),
            ledger: self.ledger.clone(),
        }
    }
}

/// The feed and the endings.
impl Round {
    fn feed_from_two_threads(&self, triggers: Triggers) {
        let ids_from = |first| (first..self.plan.records).step_by(2);
        let publish = |id| self.topic.publish(id);
        let publish_async = |id| block_on(self.topic.publish_async(id));

        thread::scope(|scope| {
            scope.spawn(|| self.publish_all(ids_from(0), &triggers, publish));
            self.publish_all(ids_from(1), &triggers, publish_async);
        });
    }

    fn feed_from_producer(&self, mut producer: Producer<Id>, triggers: Triggers) {
        self.publish_all(0..self.plan.records, &triggers, |id| producer.publish(id));

        // The remaining events race with the drop of the producer.
        drop(triggers);
        maybe_yield();

        self.end_topic(|| match self.plan.feed {
            Feed::PanickingProducer => drop_in_panic(producer),
            _ => drop(producer),
        });
    }

    /// Tries to publish every record, even after a refusal, because a halt may be repaired.
    fn publish_all(
        &self,
        ids: impl Iterator<Item = Id>,
        triggers: &Triggers,
        mut publish: impl FnMut(Id) -> Result<Position, PublishError<Id>>,
    ) {
        for id in ids {
            triggers.fire(id);
            maybe_yield();

            let Err(error) = publish(id) else {
                self.lock_ledger().accepted.insert(id);
                continue;
            };

            let ledger = self.ledger();
            let has_cause = match error.kind {
                PublishErrorKind::Closed { .. } => ledger.is_ending || ledger.is_closing,
                PublishErrorKind::Full { reason, .. } => {
                    reason == Some(PartitionStatus::Halted) && ledger.has_halted()
                }
                _ => false,
            };
            assert!(has_cause, "record {id} was refused without cause: {error}");
        }
    }

    fn end_topic(&self, end: impl FnOnce()) {
        self.lock_ledger().is_ending = true;
        end();

        let mut ledger = self.lock_ledger();
        ledger.has_ended_before_close |= !ledger.is_closing;
    }

    fn close(&self) -> Close {
        self.lock_ledger().is_closing = true;

        thread::scope(|scope| {
            let second_call = self.plan.second_close_call;
            let second = second_call.map(|call| scope.spawn(move || self.call_close(call)));
            maybe_yield();

            let result = self.call_close(self.plan.close_call);
            let ledger = self.ledger();

            if let Some(second) = second {
                let second = second.join().unwrap();
                assert_eq!(format!("{second:?}"), format!("{result:?}"));
            }
            Close { result, ledger }
        })
    }

    /// Makes the call, and returns the final result of the close.
    fn call_close(&self, call: CloseCall) -> CloseResult {
        match call {
            CloseCall::Blocking => self.broker.close(),
            CloseCall::Async => block_on(self.broker.close_async()),
            CloseCall::ZeroTimeout => {
                let result = self.broker.close_timeout(Duration::ZERO);
                if !result.report().in_progress {
                    return result;
                }

                assert!(self.plan.second_close_call.is_some());
                self.broker.close()
            }
        }
    }
}

fn drop_in_panic(producer: Producer<Id>) {
    // Unlike `panic!`, this prints nothing.
    let _ = panic::catch_unwind(panic::AssertUnwindSafe(|| {
        let _producer = producer;
        panic::resume_unwind(Box::new(()));
    }));
}

/// The operator. No step leaves a group paused, or without a member if it can still get one, so
/// every wait in a round must end.
impl Round {
    fn start_members(&self) -> Members {
        let mut members = Members::new();
        for (group, plan) in self.plan.groups.iter().enumerate() {
            let join = |&kind| self.join(group, kind).unwrap();
            members.push(plan.members.iter().map(join).collect());
        }
        members
    }

    /// Takes the steps, and then waits until all members have ended.
    fn operate(&self, mut members: Members, steps: Vec<(Trigger, Step)>) {
        for (trigger, step) in steps {
            trigger.wait();

            match step.action {
                Action::PauseAndResume => {
                    self.groups[step.group].pause();
                    thread::yield_now();
                    self.groups[step.group].resume();
                }
                Action::Join => members[step.group].extend(self.join(step.group, step.kind)),
                Action::Leave | Action::Replace => {
                    self.remove_oldest(&mut members[step.group], step)
                }
                Action::Repair => self.repair(&mut members, step),
            }
        }

        members.into_iter().flatten().for_each(Member::wait);
    }

    /// Starts a member, unless the group accepts no more.
    fn join(&self, group: usize, kind: MemberKind) -> Option<Member> {
        let name = {
            let joins = &mut self.lock_ledger().groups[group].joins;
            *joins += 1;
            format!("{kind:?}-{joins}")
        };

        let may_refuse = || self.plan.groups[group].is_ephemeral || self.lock_ledger().is_closing;
        match Member::start(&self.groups[group], &name, kind, self.handler(group)) {
            Ok(member) => Some(member),
            Err(Error::Closed) if may_refuse() => None,
            Err(error) => panic!("{name} cannot join: {error}"),
        }
    }

    fn remove_oldest(&self, members: &mut VecDeque<Member>, step: Step) {
        let Some(oldest) = members.pop_front() else {
            return;
        };
        oldest.stop();
        maybe_yield();

        // After an end or a close, the other members may have left already.
        let ledger = self.ledger();
        let may_be_last = members.is_empty() || ledger.is_ending || ledger.is_closing;

        if may_be_last || step.action == Action::Replace {
            members.extend(self.replace(step.group, step.kind));
        }
    }

    /// Starts a member in place of one that has left.
    fn replace(&self, group: usize, kind: MemberKind) -> Option<Member> {
        let member = self.join(group, kind);

        // A close does not wait for a group that it finds without a member.
        let ledger = &mut *self.lock_ledger();
        ledger.groups[group].may_lack_member |= member.is_none() || ledger.is_closing;

        member
    }

    fn repair(&self, members: &mut Members, step: Step) {
        self.lock_ledger().groups[step.group].is_repaired = true;

        let group = &self.groups[step.group];
        for halt in group.stats().halts {
            let result = group.retry_now(halt.position);
            assert!(matches!(result, Ok(_) | Err(Error::Closed)), "{result:?}");
        }

        // The halt may have ended members of this group, and of any later one. They must leave
        // first, or a replacement could reach the end of the topic without having a partition.
        for (group, members) in members.iter_mut().enumerate().skip(step.group) {
            members.drain(..).for_each(Member::stop);
            members.extend(self.replace(group, step.kind));
        }
    }
}

/// Shows what each group is waiting for, and the ledger.
impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}", self.broker)?;

        for group in &self.groups {
            let stats = group.stats();
            writeln!(
                f,
                "{}: {:?}, {:?}",
                stats.name, stats.members, stats.counters
            )?;

            for partition in 0..self.plan.partitions {
                writeln!(f, "  {}", group.diagnose(partition).unwrap())?;
            }
        }

        write!(f, "{:?}", self.ledger())
    }
}

/// Lets the feed start the events of other threads. Dropping this starts all that remain.
#[derive(Default)]
struct Triggers(Vec<(Id, SyncSender<()>)>);

struct Trigger(Receiver<()>);

impl Triggers {
    fn add(&mut self, at: Id) -> Trigger {
        // Without a buffer, the feed waits until the other thread is ready for the event.
        let (sender, receiver) = mpsc::sync_channel(0);
        self.0.push((at, sender));

        Trigger(receiver)
    }

    fn fire(&self, id: Id) {
        for (_, sender) in self.0.iter().filter(|&&(at, _)| at == id) {
            sender.send(()).unwrap();
        }
    }
}

impl Trigger {
    fn wait(self) {
        // An error means that the feed has stopped.
        let _ = self.0.recv();
    }
}

enum Storage {
    Memory,
    #[cfg(feature = "local")]
    Disk(SimulatedDisk),
}

impl Storage {
    fn new(plan: &Plan) -> Self {
        match plan.is_durable {
            #[cfg(feature = "local")]
            true => Self::Disk(SimulatedDisk::new(0)),
            _ => Self::Memory,
        }
    }

    fn open(&self) -> Result<Broker, Error> {
        // A close that makes no progress must be reported as a hang, instead of giving up.
        let config = BrokerConfig::new()
            .wait_strategy(WaitStrategy::Park)
            .close_idle_timeout(WATCHDOG * 10);

        match self {
            Self::Memory => Ok(Broker::with_config(config)),
            #[cfg(feature = "local")]
            Self::Disk(disk) => Broker::open_with_config(disk.storage(), config),
        }
    }
}
