//! A lane in a pool, idle, queued or running, against a publish and an order: a pause and its end, a move to another member, a stop,
//! a delete. It never runs twice at once, each record is handed over once and in order, and neither a record nor an order is left
//! unseen. Nothing times out here, so what nobody sees is a deadlock, which loom reports.
//!
//! The pool (cells, sources, threads), the events and the lane word are the code itself. `Group` and `Member` stand in for
//! `group::Group` and `MemberTask`, which loom's pointers cannot build: they follow the functions of the same names, without the
//! cursor (see `lane_word`) and without the roster, whose lock would order more. The log is a Relaxed counter, as in `pool_source`.
//!
//! Three threads with one preemption, or two with two: seconds each. A pool has one thread here, since two are too many schedules;
//! that one member is not run by two of them is for `pool_turn` and `pool_source`.
#![cfg(ringlog_loom)]

mod clock;

use clock::handle;
use loom::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use loom::sync::atomic::{AtomicBool, AtomicU64};
use loom::sync::{Arc, Mutex};
use loom::thread;
use loom_tests::{Model, Tally, must_fail};
use ringlog::internals::group::word::{LaneWord, MemberId, PauseReason, Word};
use ringlog::internals::group::{Origin, Place, Seat, Step, Task, Turn};
use ringlog::internals::pool::{Pool, crew::Size};
use ringlog::internals::sync::{explore, no_points, passed, points};
use ringlog::internals::time::{Clock, ManualClock};
use ringlog::internals::wait::{Event, WaitPolicy, Wake};
use std::sync::{Arc as StdArc, OnceLock, atomic::AtomicU32 as Unseen};

/// So many records are published.
const ALL: u64 = 1;

const IDLE: &str = "rung while idle";
const QUEUED: &str = "rung before its first step";
const RUNNING: &str = "rung in a step";
/// A pool contains the panics of its tasks, so they say this instead.
const TWICE: &str = "two members had the lane at once, or a record came twice";

/// Why a member is rung. A twin leaves one of them out.
#[derive(Clone, Copy, PartialEq)]
enum Ring {
    Resume,
    Deal,
    HandOver,
    Stop,
}

fn member(n: u32) -> MemberId {
    MemberId::new(n).unwrap()
}

/// Some records, of which only the number matters.
struct Log {
    end: AtomicU64,
    event: Event,
}

impl Log {
    fn publish(&self) {
        self.end.fetch_add(ALL, Relaxed);
        self.event.notify();
    }
}

/// The pool's handle of it.
struct Of(StdArc<Log>);

impl Origin for Of {
    fn event(&self) -> &Event {
        &self.0.event
    }
}

/// A group of one lane, whose state is the next offset.
struct Group {
    log: StdArc<Log>,
    word: LaneWord,
    parked: Mutex<Option<u64>>,
    left: AtomicBool,
    seats: OnceLock<Vec<Box<dyn Seat>>>,
    /// What handlers keep. Relaxed: one that does not come after the one before may find it stale.
    handled: AtomicU64,
    /// How often each has begun or ended a step; for the outcomes alone, and loom does not see it.
    steps: [Unseen; 2],
    omits: Option<Ring>,
}

impl Group {
    fn ring(&self, id: MemberId, why: Ring) {
        let Some(at) = (id.get() as usize).checked_sub(1).filter(|_| self.omits != Some(why)) else { return };
        match self.steps[at].load(Relaxed) {
            0 => passed(QUEUED),
            steps if steps % 2 == 1 => passed(RUNNING),
            _ => {}
        }
        self.seats.get().unwrap()[at].ring();
    }

    fn resume(&self) {
        self.word.resume(PauseReason::Group);
        self.ring(self.word.load().owner(), Ring::Resume);
    }

    /// Returns whom to ring.
    fn give(&self, target: MemberId) -> MemberId {
        let before = self.word.retarget(target).unwrap();
        passed(if before.is_held() { "dealt in hand" } else { "dealt free" });
        if before.is_held() { before.owner() } else { target }
    }

    /// The group rings a holder twice, for the deal and as a member; once has to do.
    fn stop(&self) {
        self.give(MemberId::NOBODY);
        self.left.store(true, Release);
        self.ring(member(1), Ring::Stop);
    }

    fn delete(&self) {
        self.stop();
        assert!(self.word.end());
        if self.word.load().is_held() {
            passed("ended in hand");
        } else {
            passed("ended free");
            self.parked.lock().unwrap().take();
        }
    }

    fn take(&self, me: MemberId) -> Option<(Word, u64)> {
        let word = self.word.take(me).ok()?;
        let held = self.parked.lock().unwrap().take();
        if held.is_none() {
            passed(TWICE);
        }
        Some((word, held.unwrap_or(0)))
    }

    fn let_go(&self, me: MemberId, held: u64) -> Option<MemberId> {
        let mut parked = self.parked.lock().unwrap();
        let word = self.word.let_go(me).ok()?;
        *parked = (!word.is_ended()).then_some(held);
        Some(word.owner())
    }

    fn handle(&self, offset: u64) {
        if self.handled.load(Relaxed) != offset {
            passed(TWICE);
        }
        explore();
        self.handled.store(offset + 1, Relaxed);
    }
}

/// When a member goes. The pool ends with its last one, so this is what has to come about.
#[derive(Clone, Copy)]
enum Goes {
    /// It has the lane, and all records are done.
    Done,
    /// It has seen that the lane is another's.
    Relieved,
    /// It was told to, and holds nothing.
    Told,
}

struct Member {
    group: StdArc<Group>,
    id: MemberId,
    held: Option<u64>,
    seen: Word,
    goes: Goes,
    relieved: bool,
    clock: Arc<dyn Clock>,
}

impl Member {
    fn obey(&mut self) -> Option<Step> {
        let word = self.group.word.load();
        self.seen = word;
        let (mine, seized) = (word.is_of(self.id), !word.is_held_by(self.id));
        if let Some(held) = self.held.take_if(|_| !mine || seized || word.is_ended()) {
            let next = self.group.let_go(self.id, held);
            self.seen = self.group.word.load();
            next.into_iter().for_each(|next| self.group.ring(next, Ring::HandOver));
        }
        if word.is_ended() {
            return Some(Step::Ended);
        }
        if !mine {
            return Some(Step::Elsewhere);
        }
        if word.paused() != 0 {
            passed(if self.held.is_some() { "paused in hand" } else { "paused free" });
            return Some(Step::Paused);
        }
        if self.held.is_none() {
            let Some((word, held)) = self.group.take(self.id) else { return Some(Step::Elsewhere) };
            (self.seen, self.held) = (word, Some(held));
        }
        let word = self.group.word.load();
        if word.is_ended() || !word.is_of(self.id) { self.obey() } else { None }
    }

    fn runs(&mut self) -> Step {
        let end = self.group.log.end.load(Relaxed);
        let Some(next) = self.held.filter(|next| *next < end) else { return Step::Waits };
        self.group.handle(next);
        passed(if self.id == member(1) { "done by the first" } else { "done by the second" });
        self.held = Some(next + 1);
        Step::Worked { handled: 1, more: self.group.word.differs(self.seen) || next + 1 < end }
    }
}

impl Task for Member {
    fn lanes(&self) -> usize {
        1
    }

    fn place(&self, _: usize) -> Place {
        unreachable!("nobody asks for it")
    }

    fn step(&mut self, _: usize, _: Turn<'_>) -> Step {
        let at = self.id.get() as usize - 1;
        self.group.steps[at].fetch_add(1, Relaxed);
        let looks = self.held.is_none() || !self.seen.is_plain() || self.group.word.differs(self.seen);
        let step = if looks { self.obey() } else { None }.unwrap_or_else(|| self.runs());
        self.relieved = step == Step::Elsewhere;
        self.group.steps[at].fetch_add(1, Relaxed);
        step
    }

    fn ready(&self, _: usize) -> bool {
        let word = self.group.word.load();
        let (mine, runs) = (word.is_of(self.id), word.paused() == 0);
        let Some(next) = self.held.filter(|_| word.is_held_by(self.id)) else {
            return self.held.is_some() || (mine && runs && !word.is_ended());
        };
        !mine || word.is_ended() || (runs && next < self.group.log.end.load(Relaxed))
    }

    fn event(&self, lane: usize) -> Option<&Event> {
        let takes_data = self.held.is_some() && self.seen.is_plain();
        if !takes_data {
            passed("wanted no data");
        }
        takes_data.then(|| self.source(lane))
    }

    fn source(&self, _: usize) -> &Event {
        &self.group.log.event
    }

    fn origin(&self, _: usize) -> Arc<dyn Origin> {
        unreachable!("its partition is given with it")
    }

    fn next(&self, _: usize) -> Option<u64> {
        self.held
    }

    fn wait(&self) -> WaitPolicy {
        WaitPolicy::Park
    }

    fn clock(&self) -> &Arc<dyn Clock> {
        &self.clock
    }

    fn finished(&self) -> bool {
        let finished = match self.goes {
            Goes::Done => self.held == Some(ALL),
            Goes::Relieved => self.relieved,
            Goes::Told => self.group.left.load(Acquire) && self.held.is_none(),
        };
        if finished {
            passed("went");
        }
        finished
    }
}

/// Who there is.
#[derive(Clone, Copy, PartialEq)]
enum Shape {
    /// A thread of the pool, one that gives the orders, and one that publishes.
    Beside,
    /// So many pools of a thread each, and one that gives the orders and publishes then.
    Behind(usize),
}

/// Members of which the first is given the lane, against a publish and `orders`; until all have gone.
fn race(shape: Shape, members: &[Goes], omits: Option<Ring>, orders: fn(&Group)) -> StdArc<Group> {
    let pools = if let Shape::Behind(pools) = shape { pools } else { 1 };
    let pools: Vec<_> = (0..pools).map(|_| Pool::new(Size { threads: 1, most: 2 })).collect();
    let log = StdArc::new(Log { end: AtomicU64::new(0), event: Event::new(Wake::All) });
    let group = StdArc::new(Group {
        log: log.clone(),
        word: LaneWord::default(),
        parked: Mutex::new(Some(0)),
        left: AtomicBool::new(false),
        seats: OnceLock::new(),
        handled: AtomicU64::new(0),
        steps: Default::default(),
        omits,
    });
    let seen = group.word.retarget(member(1)).unwrap();
    let origin = || Arc::from_std(StdArc::new(Of(log.clone())) as StdArc<dyn Origin>);
    let places: Vec<_> = pools.iter().map(|pool| (pool, pool.partition(origin()))).collect();
    let clock = || handle(&Arc::new(ManualClock::new()));
    let seats = members.iter().zip(1..).zip(places.iter().cycle()).map(|((&goes, n), (pool, partition))| {
        let (group, id, clock) = (group.clone(), member(n), clock());
        pool.seats(Box::new(Member { group, id, held: None, seen, goes, relieved: false, clock }), &[partition])
    });
    group.seats.set(seats.collect()).unwrap();
    no_points();
    let works = |pool: &Pool| {
        let (pool, clock) = (pool.clone(), clock());
        thread::spawn(move || pool.works(clock))
    };
    let (mut actors, ordered): (Vec<_>, _) = (pools.iter().map(works).collect(), group.clone());
    if shape == Shape::Beside {
        actors.push(thread::spawn(move || orders(&ordered)));
        actors.push(thread::spawn(move || log.publish()));
    } else {
        actors.push(thread::spawn(move || {
            orders(&ordered);
            log.publish();
        }));
    }
    actors.into_iter().for_each(|actor| actor.join().unwrap());
    assert!(!points().contains(&TWICE), "{TWICE}");
    assert_eq!(points().iter().filter(|point| **point == "went").count(), members.len(), "a member panicked");
    group
}

fn pauses(shape: Shape, omits: Option<Ring>) {
    let group = race(shape, &[Goes::Done], omits, |group| {
        group.word.pause(PauseReason::Group);
        group.resume();
    });
    assert_eq!(group.handled.load(Relaxed), ALL);
}

fn moves(shape: Shape, omits: Option<Ring>) {
    let deals = |group: &Group| group.ring(group.give(member(2)), Ring::Deal);
    let group = race(shape, &[Goes::Relieved, Goes::Done], omits, deals);
    assert_eq!(group.handled.load(Relaxed), ALL);
    assert!(group.word.load().is_held_by(member(2)));
}

fn ends(shape: Shape, omits: Option<Ring>, how: fn(&Group)) {
    let group = race(shape, &[Goes::Told], omits, how);
    let (word, handled) = (group.word.load(), group.handled.load(Relaxed));
    assert!(!word.is_held() && word.is_of(MemberId::NOBODY));
    assert_eq!(*group.parked.lock().unwrap(), (!word.is_ended()).then_some(handled), "the state goes with the lane");
    if handled < ALL {
        passed("left undone");
    }
}

/// Each of `outcomes` is a point that some execution has to pass.
fn model(name: &'static str, preemptions: usize, outcomes: &'static [&'static str], body: fn()) {
    Model::new(name).preemptions(preemptions).at_least(100).run(outcomes, move |tally: &Tally| {
        body();
        let points = points();
        outcomes.iter().filter(|point| points.contains(point)).for_each(|point| tally.saw(point));
    });
}

const PAUSED: &[&str] = &[IDLE, QUEUED, RUNNING, "paused in hand", "paused free", "wanted no data", "woken"];
const RESUMED: &[&str] = &[IDLE, QUEUED, RUNNING, "paused free", "wanted no data", "woken"];
const MOVED: &[&str] =
    &[IDLE, QUEUED, RUNNING, "dealt in hand", "dealt free", "done by the first", "done by the second", "woken"];
const STOPPED: &[&str] = &[IDLE, QUEUED, RUNNING, "dealt in hand", "dealt free", "done by the first", "left undone"];
const DELETED: &[&str] = &[IDLE, QUEUED, RUNNING, "ended in hand", "ended free", "done by the first", "left undone"];

// C-30
#[test]
fn what_is_published_around_a_pause_is_handed_over() {
    model("pooled lane pauses", 1, PAUSED, || pauses(Shape::Beside, None));
}

// C-30
#[test]
fn what_is_published_around_a_move_is_handed_over_once() {
    model("pooled lane moves", 1, MOVED, || moves(Shape::Beside, None));
}

// C-30
#[test]
fn a_lane_moves_from_one_pool_to_another() {
    model("pooled lane moves, two pools", 1, MOVED, || moves(Shape::Behind(2), None));
}

// C-30
#[test]
fn what_is_published_behind_a_resume_is_handed_over() {
    model("pooled lane resumes", 2, RESUMED, || pauses(Shape::Behind(1), None));
}

#[test]
fn a_stop_is_seen_and_the_lane_let_go() {
    model("pooled lane stops", 1, STOPPED, || ends(Shape::Beside, None, Group::stop));
}

#[test]
fn a_delete_is_seen_and_the_state_dropped() {
    model("pooled lane is deleted", 1, DELETED, || ends(Shape::Beside, None, Group::delete));
}

#[test]
fn twin_a_resume_that_does_not_ring() {
    must_fail("twin_a_resume_that_does_not_ring", 1, "deadlock", |_| pauses(Shape::Beside, Some(Ring::Resume)));
}

#[test]
fn twin_a_deal_that_does_not_ring() {
    must_fail("twin_a_deal_that_does_not_ring", 1, "deadlock", |_| moves(Shape::Beside, Some(Ring::Deal)));
}

#[test]
fn twin_a_hand_over_that_does_not_ring() {
    must_fail("twin_a_hand_over_that_does_not_ring", 1, "deadlock", |_| moves(Shape::Beside, Some(Ring::HandOver)));
}

#[test]
fn twin_a_stop_that_does_not_ring() {
    must_fail("twin_a_stop_that_does_not_ring", 1, "deadlock", |_| ends(Shape::Beside, Some(Ring::Stop), Group::stop));
}
