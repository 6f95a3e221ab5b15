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
use ringlog::{DeliveryOrder, Error};

use self::pull::Pull;
use self::push::Push;
use self::recorder::Recorder;
use self::run::Run;
use self::stream::Stream;
use super::World;
use super::waiter::{Status, Waiter};
use crate::history::Seen;
use crate::scenario::{Driver, MEMBERS, MemberId, MemberOp, Then};

pub(super) struct Member {
    receiver: Receiver,
    recorder: Arc<Recorder>,
    waiter: Waiter,
    has_ended: bool,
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
        let member = self.member(id).borrow();

        member.as_ref().is_some_and(|member| member.has_ended)
    }

    pub(super) fn status_of_member(&self, id: MemberId) -> Status {
        // A thread that is blocked in a receive has borrowed its member.
        match self.member(id).try_borrow().as_deref() {
            Ok(Some(member)) if !member.has_ended => {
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
                Seen::done_if(slot.is_some())
            }
            (MemberOp::Join, Some(_)) | (_, None) => Seen::Nothing,
            (MemberOp::Leave, Some(_)) => slot.take().map_or(Seen::Nothing, Member::leave),
            (_, Some(member)) if member.has_ended && !member.is_pull() => Seen::Nothing,
            (_, Some(member)) => {
                let seen = member.run(self, op);
                member.has_ended |= seen == Seen::Ended;
                seen
            }
        }
    }

    fn join(&self, id: MemberId) -> Result<Member, Error> {
        let group = self.group(id.group).ok_or(Error::Closed)?;
        let settings = &self.settings.groups[id.group];

        let number = self.joins.replace(self.joins.get() + 1);
        let config = MemberConfig::new(number.to_string());
        let recorder = Arc::new(Recorder::new(
            self.environment.clone(),
            id.group,
            number,
            settings.order == DeliveryOrder::Partition,
        ));

        let receiver = match self.settings.driver(id) {
            Driver::Pull => {
                let consumer = group.consumer(config)?;
                Receiver::Pull(Pull::new(consumer.with_cancellation(self.release.clone())))
            }
            driver @ (Driver::Handler | Driver::BatchHandler) => {
                // Not every group allows a prefetch.
                let subscribe = |config| Push::subscribe(&group, config, driver, &recorder);
                let prefetching = settings.prefetch.map(|max| config.clone().prefetch(max));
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
            has_ended: false,
        })
    }
}

impl Member {
    fn is_pull(&self) -> bool {
        matches!(self.receiver, Receiver::Pull(_))
    }

    fn run(&mut self, world: &World, op: MemberOp) -> Seen {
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
                pull.work(max, then, recorder, &world.receipts)
            }
            (Receiver::Pull(pull), MemberOp::Recv) => {
                waiter.stop_sleeping();
                pull.recv(recorder, world)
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
