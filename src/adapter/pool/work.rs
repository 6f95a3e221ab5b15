//! What a pool's thread does.
#![forbid(unsafe_code)]

use super::hand::{Hand, Rest};
use super::source::{Source, arm};
use super::{Item, Shared};
use crate::sync::ahead::Address;
use crate::sync::{Arc, StdArc};
use crate::wait::{Spin, WaitPolicy};

/// So many sources that have run dry are armed at once, if there has been no better time before.
const DRY: usize = 64;
/// So many items may be done before what has run dry is armed, once there is nothing else.
const DONE: u32 = 64;
/// What has run dry is armed in any case after what was queued then and so many items more.
const OVERDUE: usize = 256;
/// So many lanes may be looked at to arm them, for each item that is done.
const LANES: usize = 16;
/// So many turns come between two looks at the clock.
const TURNS: u32 = 16;

/// Works until the crew ends.
pub(super) fn until_the_end(pool: &Arc<Shared>, mut hand: Hand<Item>) {
    let mut spin = Spin::new(WaitPolicy::Balanced);
    let (mut turn, mut done, mut long, mut fetched) = (0_u32, 0, false, false);
    let mut arming = Arming::default();
    loop {
        turn = turn.wrapping_add(1);
        if turn % TURNS == 0 {
            pool.queue_due(&hand);
        }
        match hand.take(long) {
            Some(item) => {
                // Hints change nothing that a model could see, and their locks would multiply its schedules.
                fetched = !cfg!(ringlog_loom) && fetches(&item, fetched, &hand);
                long = step(item, &mut hand);
                if arming.is_due(long, &hand) {
                    arming = arms(&mut hand);
                }
                done = DONE.min(done + 1);
                spin.reset();
            }
            None if pool.queue_due(&hand) => {}
            None if hand.has_later() > 0 => {
                if done >= DONE || !hand.may_spin() || !spin.turn() || !peeks(&hand) {
                    arming = arms(&mut hand);
                    done = 0;
                }
            }
            None if hand.may_spin() && spin.turn() => {}
            None => {
                if hand.rests(|| pool.timers.next()) == Rest::Ends {
                    return;
                }
                spin.reset();
            }
        }
    }
}

/// Asks for the memory of what comes behind `item`, which arrives while that is done; and for its own, unless that was
/// `fetched` in the same way. Whether anything comes.
fn fetches(item: &Item, fetched: bool, hand: &Hand<Item>) -> bool {
    if let (Item::Source(source), false) = (item, fetched) {
        source.fetch();
    }
    hand.looks_ahead(|next, then| {
        match then {
            Some(Item::Source(source)) => Address::of(&**source).fetch(0, 4),
            Some(Item::Cell(cell)) => Address::of(&**cell).fetch(0, 2),
            None => {}
        }
        if let Item::Source(source) = next {
            source.fetch();
        }
    })
}

/// Does it; whether it took a whole turn, and more is left.
fn step(item: Item, hand: &mut Hand<Item>) -> bool {
    let (cell, own) = match item {
        Item::Cell(cell) => (Some(cell), 0),
        Item::Source(source) => {
            let cell = source.visit(hand);
            hand.put_later(Item::Source(source));
            (cell, 1)
        }
    };
    cell.is_some_and(|cell| cell.run(hand, own))
}

/// When a thread that has other things to do arms what has run dry, in items from now.
#[derive(Default)]
struct Arming {
    /// To arm looks at every lane, and so does the next visit: while those are queued it is not done for each of them anew.
    earliest: usize,
    /// Once something has.
    latest: Option<usize>,
}

impl Arming {
    /// An item is done. What runs dry behind somebody who is `busy` is armed after his turn.
    fn is_due(&mut self, busy: bool, hand: &Hand<Item>) -> bool {
        let dry = hand.has_later();
        self.latest = (dry > 0).then(|| self.latest.map_or_else(|| hand.has() + OVERDUE, |left| left - 1));
        self.earliest = self.earliest.saturating_sub(1);
        self.latest == Some(0) || (self.earliest == 0 && dry >= if busy { 1 } else { DRY })
    }
}

fn arms(hand: &mut Hand<Item>) -> Arming {
    let dry = hand.later().into_iter().filter_map(|item| match item {
        Item::Source(source) => Some(source),
        Item::Cell(_) => None,
    });
    let lanes = arm(dry.collect::<Vec<StdArc<Source>>>(), hand);
    Arming { earliest: hand.has().min(lanes / LANES), latest: None }
}

/// Looks at what has run dry, without arming it: what comes while this thread is awake costs its publisher nothing, and to arm
/// interrupts everybody. False: some of it has too many lanes for that.
fn peeks(hand: &Hand<Item>) -> bool {
    let mut all = true;
    hand.looks_at_later(|item| {
        if let Item::Source(source) = item {
            all &= source.peeks(hand);
        }
    });
    all
}

impl Shared {
    /// Queues those whose time has come, and says whether there were any.
    fn queue_due(&self, hand: &Hand<Item>) -> bool {
        if self.timers.next().is_none() {
            return false;
        }
        let due = self.timers.due(hand.clock().now());
        let any = !due.is_empty();
        // Those who have left are dropped after that, under no lock.
        let (wanted, _left): (Vec<_>, Vec<_>) =
            due.into_iter().partition(|((at, (_, lane)), cell)| cell.is_due(*lane, *at));
        hand.put_all(wanted.into_iter().map(|(_, cell)| Item::Cell(cell)));
        any
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use crate::{Broker, BrokerConfig, GroupConfig, ManualClock, Overflow, Pool, PoolConfig, Record, TopicConfig};
    use std::sync::{Arc, mpsc};

    // C-1, C-30
    #[test]
    #[cfg_attr(miri, ignore = "a thousand subscriptions")]
    fn a_partition_is_not_armed_anew_behind_each_of_many_members_that_fail_while_records_come() {
        const MANY: usize = 1_000;
        let clock = Arc::new(ManualClock::new());
        let broker = Broker::with(BrokerConfig::new().clock(clock.clone()));
        let pool = Pool::with(PoolConfig::new().threads(1).most(2)).unwrap();
        let topic = broker.create_topic("t", TopicConfig::<u64>::mailbox()).unwrap();
        let (tell, armed) = mpsc::channel();
        for _ in 0..MANY {
            let (own, tell) = (topic.clone(), tell.clone());
            let fails = move |_: &Record<'_, u64>| {
                let armed = own.0.logs[0].not_empty().waiting();
                own.publish(1).unwrap();
                tell.send(armed).unwrap();
                Err::<(), _>("down")
            };
            topic.subscribe_on(&pool, GroupConfig::mailbox(Overflow::latest()), fails).unwrap();
        }
        clock.wait_for_sleepers(2);
        topic.publish(0).unwrap();
        let times: usize = armed.iter().take(MANY).sum();
        assert!(times < MANY / 20, "all lanes were looked at {times} times");
    }
}
