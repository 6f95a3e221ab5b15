//! Publishers and pull consumers that wait.
//!
//! The harness keeps their futures and polls them itself, so the model knows the time of each
//! attempt. Each poll has a new waker that only sets a flag. After every step, a future whose flag
//! is not set must have no way to complete, which the model tries on a copy of itself.
//!
//! Conversely, a consumer that has nothing to do must stop being woken, and an operation on another
//! group must not wake it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;

use futures::FutureExt;
use futures::future::BoxFuture;
use ringlog::stats::PartitionStatus;
use ringlog::{
    Consumer, DeliveryOrder, Position, Producer, PublishError, PublishErrorKind, RecvError, Topic,
};
use self_cell::{MutBorrow, self_cell};

use super::super::model::{BatchSize, Event, Refusal, Stored};
use super::super::scenario::Operation;
use super::{Handle, Harness, Member, Payload, Received, Seen, refusal};

/// The most polls of woken futures after one step.
pub(super) const MAX_POLLS: usize = 4;

/// The number of further polls after one step from which the consumers are taken to be spinning.
pub(super) const SPIN_LIMIT: usize = 100;

/// The most publishers that wait at once. A further one replaces the oldest.
const MAX_PUBLISHERS: usize = 3;

/// Whether a future has been woken since its last poll.
#[derive(Default)]
struct Woken(AtomicBool);

impl Woken {
    fn is_set(&self) -> bool {
        self.0.load(SeqCst)
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, SeqCst);
    }
}

/// Polls a future with a new flag, so that waking an earlier waker has no effect.
fn poll<T>(future: &mut BoxFuture<'_, T>, woken: &mut Arc<Woken>) -> Poll<T> {
    let mut poll_once = || {
        *woken = Arc::default();
        let polled = future.poll_unpin(&mut Context::from_waker(&Waker::from(woken.clone())));
        (polled, woken.is_set())
    };

    match poll_once() {
        // A future sometimes yields to its executor before it makes an attempt.
        (Poll::Pending, true) => poll_once().0,
        (polled, _) => polled,
    }
}

type Handles = (Arc<Topic<Payload>>, Option<Producer<Payload>>);
type PublishFuture<'a> = BoxFuture<'a, Result<Position, PublishError<Payload>>>;
type ReceiveFuture<'a> = BoxFuture<'a, Received<'a>>;

self_cell! {
    struct PendingPublish {
        owner: MutBorrow<Handles>,
        #[not_covariant]
        dependent: PublishFuture,
    }
}

self_cell! {
    struct PendingReceive {
        owner: MutBorrow<Consumer<Payload>>,
        #[not_covariant]
        dependent: ReceiveFuture,
    }
}

pub(super) struct WaitingPublisher {
    future: PendingPublish,
    woken: Arc<Woken>,
    partition: usize,
    record: Stored,
    pub(super) deadline: u64,
    has_waited: bool,
}

impl WaitingPublisher {
    /// Drops the future, and returns the producer that it has borrowed, if any.
    fn into_producer(self) -> Option<Producer<Payload>> {
        let (_, producer) = self.future.into_owner().into_inner();
        producer
    }
}

pub(super) struct WaitingConsumer {
    future: PendingReceive,
    woken: Arc<Woken>,
    max: usize,
    has_waited: bool,
}

impl Harness {
    /// Begins a publish that may wait. Returns `true` if it has succeeded at once.
    pub(super) fn start_publish(&mut self, partition: usize, payload: Payload) -> bool {
        let record = Stored {
            payload: payload.id,
            time: self.model.now,
            key: payload.script.key,
        };

        let spec = self.model.spec;
        let max_publishers = if spec.single_producer {
            1
        } else {
            MAX_PUBLISHERS
        };
        if self.publishers.len() == max_publishers {
            self.cancel_publisher(0);
        }

        let handles = MutBorrow::new((self.topic.clone(), self.producer.take()));
        let future = PendingPublish::new(handles, |handles| match handles.borrow_mut() {
            (_, Some(producer)) => producer.publish_to_async(partition as u32, payload).boxed(),
            (topic, None) => topic.publish_to_async(partition as u32, payload).boxed(),
        });
        let deadline = self.model.now + spec.max_wait.expect("the topic lets publishers wait");

        self.poll_publisher(WaitingPublisher {
            future,
            woken: Arc::default(),
            partition,
            record,
            deadline,
            has_waited: false,
        })
    }

    /// Publishes values one at a time, and drops those after the first that waits or fails.
    pub(super) fn publish_until_waiting(&mut self, values: Vec<Payload>) {
        for value in values {
            let partition = self.partition_of(&value);
            if self.model.is_publish_ambiguous(partition) || !self.start_publish(partition, value) {
                break;
            }
        }
    }

    /// Polls a publisher, and keeps it if it is pending. Returns `true` if it has succeeded.
    fn poll_publisher(&mut self, mut publisher: WaitingPublisher) -> bool {
        let WaitingPublisher {
            partition,
            record,
            deadline,
            has_waited,
            ..
        } = publisher;

        let woken = &mut publisher.woken;
        let actual = publisher.future.with_dependent_mut(|_, future| {
            if self.running.is_empty() {
                return poll(future, woken);
            }

            // Inside a push handler, the publish would get `WouldDeadlock` instead of waiting.
            thread::scope(|scope| scope.spawn(|| poll(future, woken)).join().unwrap())
        });

        // The publishers of a partition take turns, so one may wait behind another although there is room.
        let has_others = self.publishers.iter().any(|it| it.partition == partition);
        let waits_its_turn = has_others
            && actual.is_pending()
            && self.model.clone().append(partition, record).is_ok();

        let mut expected = if self.model.now >= deadline {
            Poll::Ready(self.model.publish(partition, record))
        } else if waits_its_turn {
            Poll::Pending
        } else {
            match self.model.append(partition, record) {
                Err(Refusal::Full) => Poll::Pending,
                result => Poll::Ready(result),
            }
        };

        if expected.is_pending() {
            self.model.logs[partition].blocked += u64::from(!has_waited);

            let is_behind_halt = self.model.is_behind_halt(partition);
            if is_behind_halt.unwrap_or(actual.is_ready()) {
                self.check_refusal_behind_halt(partition, &actual, has_waited);
                expected = Poll::Ready(Err(Refusal::Full));
            }
        }
        assert_eq!(
            actual.map_ok(|position| position.offset).map_err(refusal),
            expected
        );

        let Poll::Ready(result) = expected else {
            self.publishers.push(WaitingPublisher {
                has_waited: true,
                ..publisher
            });
            return false;
        };

        self.producer = publisher.into_producer();
        if has_waited {
            self.model
                .note(result.map_or_else(Event::PublisherFailed, |_| Event::PublisherWoken));
        }
        result.is_ok()
    }

    /// Checks that a publish has failed with an error that names a halted group, and counts it.
    fn check_refusal_behind_halt(
        &mut self,
        partition: usize,
        actual: &Poll<Result<Position, PublishError<Payload>>>,
        has_waited: bool,
    ) {
        let Poll::Ready(Err(PublishError { kind, .. })) = actual else {
            panic!("a publish behind a halt must fail");
        };
        let PublishErrorKind::Full {
            reason: Some(PartitionStatus::Halted),
            gating_group: Some(name),
            ..
        } = kind
        else {
            panic!("the error does not name a halt: {kind}");
        };
        assert!(self.model.is_halted(name[1..].parse().unwrap(), partition));

        self.model.logs[partition].rejected += 1;
        self.model.note(if has_waited {
            Event::WokenByHalt
        } else {
            Event::RefusedBehindHalt
        });
    }

    fn cancel_publisher(&mut self, index: usize) {
        self.producer = self.publishers.remove(index).into_producer();
    }

    /// Polls a publisher that has been woken, unless the model cannot predict the effect.
    fn resume_publisher(&mut self, index: usize) {
        let WaitingPublisher {
            partition, record, ..
        } = self.publishers[index];

        // A record has the time at which its publish began. The model does not know when the broker
        // notices the age of one that is too old already, or is older than the one before it.
        if let Some(max_age) = self.model.spec.max_age {
            let last = self.model.logs[partition].records.last();
            let is_overtaken = last.is_some_and(|last| last.time > record.time);
            if is_overtaken || self.model.now - record.time > max_age {
                return self.cancel_publisher(index);
            }
        }

        if !self.model.is_publish_ambiguous(partition) {
            let publisher = self.publishers.remove(index);
            self.poll_publisher(publisher);
        }
    }

    /// Makes an idle consumer call `recv_async`.
    pub(super) fn start_receive(&mut self, member: usize, max: usize) {
        // Such a consumer loses its partitions one lease after any wake-up, even a spurious one.
        // The async members cover these groups, because they are polled as soon as they are woken.
        let spec = self.model.groups[self.members[member].group].spec;
        if spec.order == DeliveryOrder::Partition && spec.lease.is_some() {
            return;
        }

        let Member { group, id, handle } = self.members.remove(member);
        let Handle::Idle(consumer) = handle else {
            unreachable!()
        };

        let future = PendingReceive::new(MutBorrow::new(consumer), |consumer| {
            consumer.borrow_mut().recv_async(max).boxed()
        });
        let waiting = WaitingConsumer {
            future,
            woken: Arc::default(),
            max,
            has_waited: false,
        };
        let handle = self.poll_consumer(group, id, waiting);

        self.members.insert(member, Member { group, id, handle });
    }

    /// Polls a consumer, and returns its new handle. A batch that it receives becomes a receipt.
    fn poll_consumer(&mut self, group: usize, id: usize, mut consumer: WaitingConsumer) -> Handle {
        let woken = &mut consumer.woken;
        let polled = consumer.future.with_dependent_mut(|_, future| {
            let polled = poll(future, woken);
            polled.map_ok(|batch| (Vec::from_iter(batch.iter().map(Seen::new)), batch.detach()))
        });

        let halt = match &polled {
            Poll::Ready(Err(RecvError::Halted(halt))) => Some(halt.clone()),
            _ => None,
        };
        let (actual, receipt) = match polled {
            Poll::Ready(Ok((records, receipt))) => (Ok(records), Some(receipt)),
            Poll::Ready(Err(error)) => (Err(refusal(error)), None),
            Poll::Pending => (Err(Refusal::Empty), None),
        };
        let size = BatchSize {
            max: consumer.max,
            actual: actual.as_ref().map_or(0, Vec::len),
        };
        let expected = self.receive_in_model(group, id, size);
        assert_eq!(actual, expected.map(|delivery| self.records(delivery)));
        if let Some(halt) = halt {
            self.check_told_halt(group, &halt);
        }

        if expected == Err(Refusal::Empty) {
            return Handle::Waiting(WaitingConsumer {
                has_waited: true,
                ..consumer
            });
        }

        if let Some((receipt, delivery)) = receipt.zip(expected.ok()) {
            self.model.deliveries[delivery].is_borrowed = false;
            self.receipts.push((receipt, delivery));
            if consumer.has_waited {
                self.model.groups[group].events.insert(Event::ConsumerWoken);
            }
        }
        Handle::Idle(consumer.future.into_owner().into_inner())
    }

    /// Polls or cancels the waiting consumer that has this index among the members.
    fn resume_consumer(&mut self, member: usize, cancels: bool) {
        let Member { group, id, handle } = self.members.remove(member);
        let Handle::Waiting(consumer) = handle else {
            unreachable!()
        };

        let handle = if cancels {
            Handle::Idle(consumer.future.into_owner().into_inner())
        } else {
            self.poll_consumer(group, id, consumer)
        };
        self.members.insert(member, Member { group, id, handle });
    }

    pub(super) fn cancel_waiter(&mut self, choice: usize) {
        let consumers = self.select_members(|handle| matches!(handle, Handle::Waiting(_)));
        let Some(index) = choice.checked_rem(consumers.len() + self.publishers.len()) else {
            return;
        };

        match consumers.get(index) {
            Some(&member) => self.resume_consumer(member, true),
            None => self.cancel_publisher(index - consumers.len()),
        }
    }

    /// Polls one of the futures that have been woken. Returns `false` if there is none.
    pub(super) fn poll_woken_waiter(&mut self, choice: usize) -> bool {
        let consumers = self.woken_consumers();
        let publishers = 0..self.publishers.len();
        let publishers = Vec::from_iter(publishers.filter(|&i| self.publishers[i].woken.is_set()));
        let Some(index) = choice.checked_rem(consumers.len() + publishers.len()) else {
            return false;
        };

        match consumers.get(index) {
            Some(&member) => self.resume_consumer(member, false),
            None => self.resume_publisher(publishers[index - consumers.len()]),
        }
        true
    }

    /// Polls one of the consumers that have been woken. Returns `false` if there is none.
    pub(super) fn poll_woken_consumer(&mut self) -> bool {
        let Some(&member) = self.woken_consumers().first() else {
            return false;
        };

        self.resume_consumer(member, false);
        true
    }

    fn woken_consumers(&self) -> Vec<usize> {
        self.select_members(|handle| match handle {
            Handle::Waiting(consumer) => consumer.woken.is_set(),
            _ => false,
        })
    }

    /// Applies an operation, and checks that it wakes no consumer to which it cannot give work.
    pub(super) fn apply_and_check_sleepers(&mut self, operation: Operation) {
        let unaffected = match self.only_group_of(&operation) {
            Some(group) => self.sleepers_outside(group),
            None => Vec::new(),
        };

        self.apply(operation);

        for (id, woken) in unaffected {
            assert!(!woken.is_set(), "consumer {id} was woken by another group");
        }
    }

    /// Returns the group that an operation acts on, if it acts on nothing else.
    fn only_group_of(&self, operation: &Operation) -> Option<usize> {
        match *operation {
            Operation::Seek { group, .. }
            | Operation::Commit { group, .. }
            | Operation::SetPaused { group, .. } => group.checked_rem(self.groups.len()),
            Operation::Receive { member, .. }
            | Operation::Wait { member, .. }
            | Operation::AckThrough { member, .. } => {
                Some(self.members[self.idle_consumer(member)?].group)
            }
            _ => None,
        }
    }

    /// Returns the id and the flag of each sleeping consumer of a group other than `except`.
    ///
    /// Stages and the consumers that watch for halts are left out, because the commits of other groups can
    /// wake them.
    fn sleepers_outside(&self, except: usize) -> Vec<(usize, Arc<Woken>)> {
        let mut sleepers = Vec::new();

        for Member { group, id, handle } in &self.members {
            let Handle::Waiting(consumer) = handle else {
                continue;
            };

            let is_stage = self.model.groups[*group].spec.after != 0;
            let may_be_woken = is_stage || self.model.may_watch_for_halts(*group);
            if *group != except && !may_be_woken && !consumer.woken.is_set() {
                sleepers.push((*id, consumer.woken.clone()));
            }
        }
        sleepers
    }

    /// Checks that each future that could complete has been woken.
    pub(super) fn check_waiters(&self) {
        for publisher in self
            .publishers
            .iter()
            .filter(|publisher| !publisher.woken.is_set())
        {
            let WaitingPublisher {
                partition,
                record,
                deadline,
                ..
            } = *publisher;
            assert!(
                self.model.now < deadline,
                "the publisher of {record:?} misses its timeout"
            );

            let has_room = self.model.has_room(partition, record);
            assert!(
                !has_room,
                "the publisher of {record:?} can proceed, but was not woken"
            );

            let must_fail = self.model.is_behind_halt(partition) == Some(true);
            assert!(
                !must_fail || self.model.is_publish_ambiguous(partition),
                "the publisher of {record:?} is behind a halt, but was not woken"
            );
        }

        for Member { group, id, handle } in &self.members {
            let Handle::Waiting(consumer) = handle else {
                continue;
            };
            if !consumer.woken.is_set() {
                let size = BatchSize {
                    max: consumer.max,
                    actual: 0,
                };
                let received = self.model.clone().try_recv(*group, *id, size);
                assert_eq!(received, Err(Refusal::Empty), "consumer {id} was not woken");
            }
        }
    }
}
