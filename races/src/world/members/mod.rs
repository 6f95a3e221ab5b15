//! The members of the groups, with a file for each way of receiving.

mod pull;
mod push;
mod recorder;
mod run;
mod select;
mod stream;

use std::cell::RefCell;
use std::sync::Arc;

use ringlog::config::MemberConfig;
use ringlog::time::Clock;
use ringlog::{CancellationToken, DeliveryOrder, Error, RecvError};

use self::pull::Pull;
use self::push::Push;
use self::recorder::Recorder;
use self::run::Run;
use self::stream::Stream;
use super::World;
use super::config::GROUP_NAMES;
use super::waiter::{Status, Waiter};
use crate::history::{End, Seen};
use crate::scenario::{Driver, MEMBERS, MemberId, MemberOp, Then};

pub(super) struct Member {
    receiver: Receiver,
    recorder: Arc<Recorder>,
    waiter: Waiter,
    /// The end that the member has been told, until it has continued after a repair.
    end: Option<End>,
}

enum Receiver {
    Pull(Pull),
    Push(Push),
    Stream(Stream),
    Run(Run),
}

impl World {
    pub(crate) fn has_member(&self, id: MemberId) -> bool {
        self.member(id).borrow().is_some()
    }

    /// Returns every place for a member, with those of upstream groups first.
    pub(crate) fn member_ids(&self) -> impl Iterator<Item = MemberId> + use<> {
        let of_group = |group| (0..MEMBERS).map(move |index| MemberId { group, index });

        (0..self.members.len()).flat_map(of_group)
    }

    pub(crate) fn has_member_ended(&self, id: MemberId) -> bool {
        self.end_of_member(id).is_some()
    }

    pub(super) fn end_of_member(&self, id: MemberId) -> Option<End> {
        self.member(id).borrow().as_ref()?.end
    }

    /// Returns the number of the member that has this place, which is also its name.
    pub(super) fn number_of_member(&self, id: MemberId) -> Option<usize> {
        Some(self.member(id).borrow().as_ref()?.recorder.member())
    }

    /// Returns `true` if a thread is blocked in a receive of the member, and so has borrowed it.
    pub(super) fn is_blocked(&self, id: MemberId) -> bool {
        self.member(id).try_borrow().is_err()
    }

    pub(super) fn status_of_member(&self, id: MemberId) -> Status {
        // A thread that is blocked in a receive has borrowed its member.
        match self.member(id).try_borrow().as_deref() {
            Ok(Some(member)) if member.end.is_none() => {
                member.waiter.status(self.environment.clock.now())
            }
            _ => Status::Busy,
        }
    }

    fn member(&self, id: MemberId) -> &RefCell<Option<Member>> {
        &self.members[id.group][id.index]
    }

    pub(super) fn run_member(&self, id: MemberId, op: MemberOp) -> Seen {
        let mut slot = self.member(id).borrow_mut();

        match (op, &mut *slot) {
            (MemberOp::Join, None) => {
                *slot = self.join(id).ok();
                let number = slot.as_ref().map(|member| member.recorder.member());
                number.map_or(Seen::Nothing, Seen::Joined)
            }
            (MemberOp::Join, Some(_)) | (_, None) => Seen::Nothing,
            (MemberOp::Leave, Some(_)) => slot.take().map_or(Seen::Nothing, Member::leave),
            (_, Some(member)) if member.end.is_some() && !member.is_pull() => Seen::Nothing,
            (_, Some(member)) => {
                let seen = member.run(self, id, op);
                member.note_end(op, &seen);
                seen
            }
        }
    }

    fn join(&self, id: MemberId) -> Result<Member, Error> {
        let group = self.group(id.group).ok_or(Error::Closed)?;
        let settings = &self.settings.groups[id.group];

        let number = self.joins.replace(self.joins.get() + 1);
        let config = self.member_config(id, number);
        let recorder = Arc::new(Recorder::new(
            self.environment.clone(),
            id.group,
            number,
            settings.order == DeliveryOrder::Partition,
        ));

        let receiver = match self.settings.driver(id) {
            Driver::Pull => {
                let token = CancellationToken::new();
                let consumer = group.consumer(config)?.with_cancellation(token.clone());

                self.tokens.borrow_mut().push((id, number, token));
                Receiver::Pull(Pull::new(consumer))
            }
            driver @ (Driver::Handler | Driver::BatchHandler) => {
                // Not every group allows a prefetch.
                let subscribe = |config| Push::subscribe(&group, config, driver, &recorder);
                let batch = self.settings.linger(id).map(|linger| linger.batch);
                let prefetch = batch.or(settings.prefetch);
                let prefetching = prefetch.map(|max| config.clone().prefetch(max));
                match prefetching.map(subscribe) {
                    Some(Ok(push)) => Receiver::Push(push),
                    _ => Receiver::Push(subscribe(config)?),
                }
            }
            Driver::Stream => Receiver::Stream(Stream::new(group.consumer(config)?)),
            Driver::Run => {
                let concurrency = settings.prefetch.unwrap_or(4);
                Receiver::Run(Run::new(group.consumer(config)?, concurrency, &recorder))
            }
        };

        Ok(Member {
            receiver,
            recorder,
            waiter: Waiter::default(),
            end: None,
        })
    }

    fn member_config(&self, id: MemberId, number: usize) -> MemberConfig {
        let mut config = MemberConfig::new(number.to_string());

        if let Some(linger) = self.settings.linger(id) {
            config = config.linger(linger.limit);
        }
        if let Some(period) = self.settings.tick(id) {
            config = config.tick(period);
        }
        config
    }
}

impl Member {
    fn is_pull(&self) -> bool {
        matches!(self.receiver, Receiver::Pull(_))
    }

    /// Remembers the end that an operation has reported, or forgets one that no longer holds.
    fn note_end(&mut self, op: MemberOp, seen: &Seen) {
        match (op, seen) {
            (_, &Seen::Ended(end)) => self.end = Some(end),
            (MemberOp::Work(..) | MemberOp::Recv, _) => self.end = None,
            _ => {}
        }
    }

    fn run(&mut self, world: &World, id: MemberId, op: MemberOp) -> Seen {
        let Self {
            receiver,
            recorder,
            waiter,
            ..
        } = self;

        match (receiver, op) {
            (Receiver::Pull(pull), MemberOp::Wait) => pull.poll_ready(waiter),
            (Receiver::Pull(pull), MemberOp::AckThrough) => pull.ack_through(recorder),
            (Receiver::Pull(pull), MemberOp::Work(max, then)) => {
                waiter.stop_sleeping();

                let max = world.settings.linger(id).map_or(max, |linger| linger.batch);
                pull.work(max, then, recorder, &world.receipts)
            }
            (Receiver::Pull(pull), MemberOp::Recv) => {
                waiter.stop_sleeping();
                pull.recv(id, recorder, world)
            }

            (Receiver::Stream(stream), MemberOp::Work(_, then)) => {
                stream.poll(then, waiter, recorder, &world.receipts)
            }
            (Receiver::Stream(stream), _) => {
                stream.poll(Then::ACK, waiter, recorder, &world.receipts)
            }

            (Receiver::Run(run), MemberOp::Work(_, Then::Settle(settlement))) => {
                run.end_calls(settlement);
                run.poll(waiter, recorder)
            }
            (Receiver::Run(run), _) => run.poll(waiter, recorder),

            (Receiver::Push(push), _) => push.poll(waiter, recorder),
            (Receiver::Pull(_), MemberOp::Join | MemberOp::Leave) => {
                unreachable!("`run_member` adds and removes members")
            }
        }
    }

    fn leave(mut self) -> Seen {
        match self.receiver {
            Receiver::Pull(pull) if self.end.is_some() => {
                // Receipts outlive a consumer that has been told an end.
                pull.leave();
                return Seen::Done;
            }
            Receiver::Pull(pull) => pull.leave(),
            Receiver::Push(push) => push.leave(&mut self.waiter, &self.recorder),
            Receiver::Run(run) => drop(run),
            Receiver::Stream(stream) => {
                // The member stays until its deliveries are settled, so this fences none.
                drop(stream);
                return Seen::Done;
            }
        }
        Seen::Left(self.recorder.member())
    }
}

/// Returns the end of a consumer that has failed with `error`.
fn end_after(error: Error) -> End {
    match error {
        Error::Halted(halt) => End::Halted {
            group: GROUP_NAMES
                .iter()
                .position(|&name| name == halt.group)
                .expect("it is a group"),
            position: halt.position,
        },
        Error::Incomplete { unacked, .. } => End::Incomplete { unacked },
        Error::Storage(_) | Error::Recv(RecvError::Storage(_)) => End::Storage,
        error => panic!("a consumer has failed with an unexpected error: {error}"),
    }
}
