//! Random operations on random graphs of stages, on one thread.
//!
//! Each group has one consumer, which sleeps once `poll_ready` is pending. After every operation, a
//! consumer that has not been woken must have nothing to receive and no end to report. The check
//! uses `try_recv`, because another poll would repair an entry that is in the wrong wait list.
//!
//! A receive could itself overlook a halt, so the test also requires that no consumer sleeps while the
//! statistics show that it has reached one.
//!
//! `RINGLOG_GRAPHS` sets the number of seeds, and `RINGLOG_GRAPH_SEED` the first one.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use std::{env, io, thread};

use fastrand::Rng;
use ringlog::config::BrokerConfig;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, Receipt, RecvError,
    RetryPolicy, StartAt, Topic, TopicConfig,
};

use crate::support::{CountingWaker, secs};

const GRAPHS: u64 = 320;

/// The most operations after the ending of a graph.
const FINAL_OPERATIONS: usize = 40;

/// The number of polls of each member from which the members are taken to be spinning.
const SPIN_LIMIT: usize = 100;

#[test]
fn sleeping_member_has_nothing_to_receive_and_no_end_to_report() {
    let setting = |name, default| env::var(name).map_or(default, |value| value.parse().unwrap());
    let first = setting("RINGLOG_GRAPH_SEED", 0);
    let count = setting("RINGLOG_GRAPHS", GRAPHS);

    let mut outcomes = HashSet::new();
    for seed in first..first + count {
        let mut graph = Graph::new(seed);
        graph.run();
        outcomes.extend(graph.outcomes.drain());
    }

    // A shorter run serves to repeat a failure.
    if count >= GRAPHS {
        for outcome in Outcome::ALL {
            assert!(outcomes.contains(&outcome), "no stage woke to {outcome:?}");
        }
    }
}

/// What a sleeping stage has found after a wake-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Outcome {
    Records,
    Gap,
    UpstreamHalt,
    End,
    EndWithBacklog,
    StorageFailure,
}

impl Outcome {
    const ALL: [Self; 6] = [
        Self::Records,
        Self::Gap,
        Self::UpstreamHalt,
        Self::End,
        Self::EndWithBacklog,
        Self::StorageFailure,
    ];
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    Publish(u64),
    Advance(Duration),
    OnGroup(usize, GroupOperation),
    FailDisk,
    Finish,
    Close,
    DropBroker,
}

#[derive(Clone, Copy, Debug)]
enum GroupOperation {
    Consume { max: usize },
    Detach { max: usize },
    Settle { receipt: usize, how: Settlement },
    Seek(StartAt),
    Pause,
    Resume,
    Leave,
    Join,
    Delete,
}

#[derive(Clone, Copy, Debug)]
enum Settlement {
    Ack,
    AckFirst,
    AckLast,
    Nack,
    Reject,
    Release,
}

/// A group and its only member.
struct Node {
    group: Group<u64>,
    /// The indices of the upstream groups, which are lower than that of this group.
    upstream: Vec<usize>,
    consumer: Option<Consumer<u64>>,
    receipts: Vec<Receipt>,
    waker: Arc<CountingWaker>,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Running,
    Sleeping,
    /// The member has been woken, and has not received since.
    Woken,
}

impl Node {
    fn is_sleeping(&mut self) -> bool {
        if self.waker.take() && self.state == State::Sleeping {
            self.state = State::Woken;
        }
        self.state == State::Sleeping
    }

    /// Lets the member sleep if it has nothing to do. Returns `true` if it has begun to.
    fn try_sleep(&mut self) -> bool {
        if self.is_sleeping() {
            return false;
        }
        let Some(consumer) = &mut self.consumer else {
            return false;
        };

        let is_pending = self.waker.poll(consumer).is_pending();
        if is_pending {
            self.state = State::Sleeping;
        }
        is_pending
    }

    /// Returns the outcome of a receive that follows a wake-up.
    fn apply(&mut self, operation: GroupOperation) -> Option<Outcome> {
        match operation {
            GroupOperation::Consume { max } => return self.receive(max, false),
            GroupOperation::Detach { max } => return self.receive(max, true),
            GroupOperation::Settle { receipt, how } => self.settle(receipt, how),
            GroupOperation::Seek(start) => drop(self.group.seek(0, start)),
            GroupOperation::Pause => self.group.pause(),
            GroupOperation::Resume => self.group.resume(),
            GroupOperation::Leave => {
                self.consumer = None;
                self.state = State::Running;
            }
            GroupOperation::Join => self.consumer = self.group.consumer("member").ok(),
            GroupOperation::Delete => drop(self.group.delete()),
        }
        None
    }

    fn receive(&mut self, max: usize, detaches: bool) -> Option<Outcome> {
        let was_woken = self.state == State::Woken;
        self.state = State::Running;

        let outcome = match self.consumer.as_mut()?.try_recv(max) {
            Ok(batch) => {
                let gap = batch.gap();
                if detaches {
                    self.receipts.push(batch.detach());
                } else {
                    let _ = batch.ack();
                }

                if gap > 0 {
                    Outcome::Gap
                } else {
                    Outcome::Records
                }
            }
            Err(RecvError::Halted(halt)) if halt.group != self.group.name() => {
                Outcome::UpstreamHalt
            }
            Err(RecvError::Incomplete { .. }) => Outcome::EndWithBacklog,
            Err(RecvError::Closed) => Outcome::End,
            Err(RecvError::Storage(_)) => Outcome::StorageFailure,
            Err(_) => return None,
        };

        was_woken.then_some(outcome)
    }

    fn settle(&mut self, index: usize, how: Settlement) {
        let receipts = &mut self.receipts;
        let offsets = receipts[index].offsets();

        // A seek, an expired lease or an ending may have made the receipt stale.
        let _ = match how {
            Settlement::Ack => receipts.remove(index).ack(),
            Settlement::AckFirst => receipts[index].ack_through(offsets.start),
            Settlement::AckLast => receipts[index].settle(offsets.end - 1, Ok(())),
            Settlement::Nack => receipts.remove(index).nack("failed"),
            Settlement::Reject => receipts.remove(index).nack(Failure::reject("rejected")),
            Settlement::Release => receipts.remove(index).release(),
        };
    }
}

struct Graph {
    rng: Rng,
    nodes: Vec<Node>,
    topic: Topic<u64>,
    /// `None` once the broker has been dropped.
    simulator: Option<Simulator>,
    disk: Option<SimulatedDisk>,
    outcomes: HashSet<Outcome>,
    /// The settings and the operations, which are printed after a failure.
    history: Vec<String>,
}

/// Creating a graph.
impl Graph {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);

        let capacity = pick(&mut rng, [1, 2, 3, 64, 64]);
        let mut config = TopicConfig::<u64>::new()
            .capacity(capacity)
            .key_with(|value| *value);
        let mut disk = None;
        match rng.u8(..10) {
            0 => config = config.max_age(secs(5)),
            1 => config = config.overwrite_oldest(),
            2 => {
                config = config.durable();
                disk = Some(SimulatedDisk::new(seed));
            }
            _ => {}
        }

        let simulator = match &disk {
            Some(disk) => Simulator::open(seed, disk.storage(), BrokerConfig::new()).unwrap(),
            None => Simulator::new(seed),
        };

        let size = rng.usize(2..=5);
        let mut graph = Self {
            rng,
            nodes: Vec::new(),
            history: vec![format!("seed {seed}: {config:?}")],
            topic: simulator.broker().create_topic("topic", config).unwrap(),
            simulator: Some(simulator),
            disk,
            outcomes: HashSet::new(),
        };

        while graph.nodes.len() < size {
            graph.try_add_group();
        }
        graph
    }

    /// Adds a random group, unless the library refuses that combination of settings.
    fn try_add_group(&mut self) {
        let index = self.nodes.len();
        let upstream: Vec<_> = (0..index).filter(|_| self.rng.u8(..3) > 0).collect();

        let names = upstream.iter().map(usize::to_string);
        let mut config = random_group_config(&mut self.rng).after(names).order_only();

        // Only an ephemeral stage keeps running when the disk has stopped its upstream groups.
        if self.disk.is_some() && !upstream.is_empty() && self.rng.bool() {
            config = config.ephemeral();
        }

        let description = format!("group {index}: {config:?}");
        let group = match self.topic.group(&index.to_string(), config) {
            Ok(group) => group,
            Err(Error::InvalidConfig { .. }) => return,
            Err(error) => panic!("{description}: {error}"),
        };

        self.history.push(description);
        self.nodes.push(Node {
            consumer: Some(group.consumer("member").unwrap()),
            group,
            upstream,
            receipts: Vec::new(),
            waker: Arc::default(),
            state: State::Running,
        });
    }
}

fn random_group_config(rng: &mut Rng) -> GroupConfig<u64> {
    use DeliveryOrder::{Key, Partition, Shared};

    let mut config = GroupConfig::earliest().order(pick(rng, [Partition, Partition, Shared, Key]));

    if rng.bool() {
        config = config.halt_on_failure();
    } else {
        config = config.retry(RetryPolicy::fixed(rng.u32(1..=2), secs(rng.u64(..2))));
    }
    if rng.u8(..4) == 0 {
        config = config.lease(secs(3));
    }
    if rng.u8(..6) == 0 {
        config = config.max_in_flight(rng.usize(1..=3));
    }
    if rng.u8(..6) == 0 {
        config = config.filter(|value| *value > 0);
    }
    if rng.u8(..5) == 0 {
        let policy = pick(
            rng,
            [Overflow::Block, Overflow::DropOldest, Overflow::DropNewest],
        );
        config = config.overflow(policy(rng.usize(1..=3)));
    }
    config
}

fn pick<T, const N: usize>(rng: &mut Rng, choices: [T; N]) -> T {
    rng.choice(choices).unwrap()
}

/// Choosing and applying operations.
impl Graph {
    fn run(&mut self) {
        use Operation::{Close, DropBroker, FailDisk, Finish};

        self.let_members_sleep();
        let count = self.rng.usize(5..60);
        self.random_steps(count);

        let endings = match self.disk {
            Some(_) => pick(
                &mut self.rng,
                [[Finish, FailDisk], [FailDisk, Finish], [Finish, Close]],
            ),
            None => pick(
                &mut self.rng,
                [
                    [Finish, Close],
                    [Finish, DropBroker],
                    [DropBroker, Finish],
                    [Close, DropBroker],
                ],
            ),
        };

        self.step(endings[0]);
        let count = pick(&mut self.rng, [0, 3, 20]);
        self.random_steps(count);

        self.step(endings[1]);
        self.random_steps(FINAL_OPERATIONS);
    }

    fn random_steps(&mut self, count: usize) {
        for _ in 0..count {
            if let Some(operation) = (0..5).find_map(|_| self.random_operation()) {
                self.step(operation);
            }
        }
    }

    /// Returns `None` if the operation that was drawn is not possible now.
    fn random_operation(&mut self) -> Option<Operation> {
        use Settlement::{Ack, AckFirst, AckLast, Nack, Reject, Release};

        let rng = &mut self.rng;
        let index = rng.usize(..self.nodes.len());
        let node = &self.nodes[index];
        let has_member = node.consumer.is_some();
        let can_receive = has_member && node.state != State::Sleeping;
        let max = pick(rng, [1, 1, 2, 8]);

        let operation = match rng.u8(..200) {
            0..20 => return Some(Operation::Publish(rng.u64(..3))),
            20..25 => return Some(Operation::Advance(secs(rng.u64(1..=3)))),
            25..55 if can_receive => GroupOperation::Consume { max },
            55..115 if can_receive => GroupOperation::Detach { max },
            115..165 if !node.receipts.is_empty() => GroupOperation::Settle {
                receipt: rng.usize(..node.receipts.len()),
                how: pick(
                    rng,
                    [Ack, Ack, Ack, Ack, AckFirst, AckLast, Nack, Reject, Release],
                ),
            },
            165..170 => {
                let starts = [StartAt::Earliest, StartAt::Latest, StartAt::LastN(1)];
                GroupOperation::Seek(pick(rng, starts))
            }
            170..172 => GroupOperation::Pause,
            172..178 => GroupOperation::Resume,
            178..183 if has_member => GroupOperation::Leave,
            183..199 if !has_member => GroupOperation::Join,
            199 if rng.bool() => GroupOperation::Delete,
            _ => return None,
        };
        Some(Operation::OnGroup(index, operation))
    }

    fn step(&mut self, operation: Operation) {
        self.history.push(format!("{operation:?}"));
        self.apply(operation);
        self.check_sleepers();
        self.let_members_sleep();
    }

    /// Ignores errors, because an operation that is refused must not lose a wake-up either.
    fn apply(&mut self, operation: Operation) {
        match (operation, &self.simulator) {
            (Operation::Publish(value), _) => drop(self.topic.try_publish(value)),
            (Operation::OnGroup(index, operation), _) => {
                let node = &mut self.nodes[index];
                let outcome = node.apply(operation);

                if !node.upstream.is_empty() {
                    self.outcomes.extend(outcome);
                }
            }
            (Operation::FailDisk, _) => self.disk.as_ref().unwrap().fail_with(io::ErrorKind::Other),
            (Operation::Finish, _) => self.topic.finish(),
            (Operation::DropBroker, _) => self.simulator = None,
            (Operation::Advance(time), Some(simulator)) => simulator.advance(time),
            (Operation::Close, Some(simulator)) => drop(simulator.broker().close_timeout(secs(1))),
            (Operation::Advance(_) | Operation::Close, None) => {}
        }
    }

    /// Polls the members until each is sleeping or has something to receive.
    fn let_members_sleep(&mut self) {
        for _ in 0..SPIN_LIMIT {
            let mut is_stable = true;

            for index in 0..self.nodes.len() {
                if self.nodes[index].try_sleep() {
                    is_stable = false;
                }
            }
            if is_stable {
                return;
            }

            // A poll can commit, by skipping records that are filtered or withheld.
            self.check_sleepers();
        }

        // A dropped simulator cannot start a timer, so a member that waits for a time wakes itself.
        assert!(self.simulator.is_none(), "idle members keep being woken");
    }
}

/// Checking the members.
impl Graph {
    fn check_sleepers(&mut self) {
        if let Some(simulator) = &self.simulator {
            simulator.run_until_idle();
        }

        // A receive can wake later stages, so those are checked first.
        for index in (0..self.nodes.len()).rev() {
            if self.nodes[index].state == State::Sleeping {
                self.check_sleeper(index);
            }
        }
    }

    fn check_sleeper(&mut self, index: usize) {
        let is_at_halt = self.is_at_halt(index);
        let node = &mut self.nodes[index];

        if node.is_sleeping() {
            let received = node.consumer.as_mut().unwrap().try_recv(1);
            let received = received.map(|batch| batch.offsets());

            assert_eq!(
                received,
                Err(RecvError::Empty),
                "group {index} was not woken"
            );
            assert!(!is_at_halt, "group {index} was not woken at a halt");
        }
    }

    /// Returns `true` if the member of the group must end at an upstream halt.
    fn is_at_halt(&self, index: usize) -> bool {
        let node = &self.nodes[index];
        if node.upstream.is_empty() {
            return false;
        }

        let stats = node.group.stats();
        let partition = &stats.partitions[0];
        let is_idle =
            !stats.paused && stats.halts.is_empty() && partition.next == partition.committed;

        is_idle && self.has_halt_upstream(node, partition.committed)
    }

    /// Returns `true` if `node`, at `offset`, has caught up with a halted group at any depth.
    fn has_halt_upstream(&self, node: &Node, offset: u64) -> bool {
        node.upstream.iter().any(|&index| {
            let upstream = &self.nodes[index];
            let stats = upstream.group.stats();
            let committed = stats.partitions[0].committed;

            let halt = stats.halts.first().map(|halt| halt.position.offset);
            let is_halted = !stats.paused && halt == Some(committed);

            offset >= committed && (is_halted || self.has_halt_upstream(upstream, committed))
        })
    }
}

impl Drop for Graph {
    fn drop(&mut self) {
        if thread::panicking() {
            println!("{}", self.history.join("\n"));
        }
    }
}
