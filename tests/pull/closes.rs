//! A close in the middle of a poll, or of a claim: at each look at the clock in turn.

use super::SECOND;
use ringlog::{
    Broker, BrokerConfig, Clock, Failure, Futex, Group, GroupConfig, Manual, ManualClock, Order, Retry, Time,
    TopicConfig, Woken,
};
use std::fmt;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::{Duration, SystemTime};

const LONG: Duration = Duration::from_secs(20);

/// Halts a thread, once: says so, and waits until the other end is dropped.
#[derive(Debug)]
struct Halt(Sender<()>, Mutex<Receiver<()>>);

fn halt() -> (Halt, Receiver<()>, Sender<()>) {
    let ((tell, halted), (go, gone)) = (channel(), channel());
    (Halt(tell, Mutex::new(gone)), halted, go)
}

impl Drop for Halt {
    fn drop(&mut self) {
        let _ = self.0.send(());
        let _ = self.1.lock().unwrap().recv();
    }
}

impl fmt::Display for Halt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("halts who drops it")
    }
}

impl std::error::Error for Halt {}

/// Halts whoever looks at it after so many others have.
#[derive(Debug, Default)]
struct Halting(ManualClock, Mutex<Vec<Option<Halt>>>);

impl Halting {
    /// Runs `work` on a thread of its own up to that look, or its end; it goes on when the sender is dropped.
    fn run<R: Send + 'static>(
        self: &Arc<Self>,
        looks: usize,
        work: impl FnOnce() -> R + Send + 'static,
    ) -> (thread::JoinHandle<R>, Sender<()>) {
        let ((halt, halted, go), clock) = (halt(), self.clone());
        *self.1.lock().unwrap() = [Some(halt)].into_iter().chain((0..looks).map(|_| None)).collect();
        let works = thread::spawn(move || {
            let result = work();
            let unused = std::mem::take(&mut *clock.1.lock().unwrap());
            drop(unused);
            result
        });
        halted.recv().unwrap();
        (works, go)
    }
}

impl Clock for Halting {
    fn now(&self) -> Time {
        let halt = self.1.lock().unwrap().pop();
        drop(halt);
        self.0.now()
    }

    fn wall(&self, at: Time) -> SystemTime {
        self.0.wall(at)
    }

    fn sleep(&self, word: &Arc<Futex>, expected: u32, until: Option<Time>) -> Woken {
        self.0.sleep(word, expected, until)
    }

    fn on_move(&self, act: Weak<dyn Fn() + Send + Sync>) -> bool {
        self.0.on_move(act)
    }

    fn look_again(&self) -> Option<Duration> {
        None
    }
}

fn filled(order: Order, len: u64) -> (Arc<Halting>, Broker, Group<u64>) {
    let clock = Arc::new(Halting::default());
    let broker = Broker::with(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().key(|_| "k")).unwrap();
    let group = topic.group("g", GroupConfig::earliest().order(order).retry(Retry::never()).lease(SECOND)).unwrap();
    topic.publish_batch(0..len).unwrap();
    (clock, broker, group)
}

fn cases() -> impl Iterator<Item = (Order, usize)> {
    [Order::Partition, Order::Shared, Order::Key].into_iter().flat_map(|order| (0..8).map(move |looks| (order, looks)))
}

// X36
#[test]
fn a_consumer_acknowledges_nothing_after_the_account() {
    for (order, looks) in cases() {
        let (clock, broker, group) = filled(order, 1);
        let mut consumer = group.consumer("c").unwrap();
        let (polls, go) = clock.run(looks, move || consumer.try_poll(1).is_ok_and(|batch| batch.ack().is_ok()));
        let account = broker.close(Some(Duration::ZERO));
        drop(go);
        polls.join().unwrap();
        assert_eq!((group.lag(), group.stats().in_flight()), (account.left(), 0), "{order:?}, look {looks}");
    }
}

// X36
#[test]
fn a_handler_acknowledges_nothing_after_the_account() {
    for (order, looks) in cases() {
        let ((clock, broker, group), manual) = (filled(order, 1), Manual::new(1));
        group.member("h").run(&manual).subscribe(|_| ()).unwrap();
        let (steps, go) = clock.run(looks, move || (manual.run(100), manual));
        let account = broker.close(Some(Duration::ZERO));
        drop(go);
        steps.join().unwrap();
        assert_eq!(group.lag(), account.left(), "{order:?}, look {looks}");
    }
}

// X36
#[test]
fn a_partition_that_is_fenced_and_not_let_go_yet_hands_out_nothing() {
    let (clock, broker, group) = filled(Order::Partition, 2);
    let mut consumer = group.consumer("c").unwrap();
    consumer.try_poll(1).unwrap().detach().leave_in_flight();
    let (failure, fenced, close_on) = halt();
    consumer.try_poll(1).unwrap().nack(Failure::new(failure)).unwrap(); // kept until the first is done
    let (polls, poll_on) = clock.run(0, move || consumer.try_poll(1).map_or(0, |batch| batch.len()));
    let closes = thread::spawn(move || broker.close(Some(Duration::ZERO)));
    fenced.recv().unwrap();
    drop(poll_on);
    assert_eq!(polls.join().unwrap(), 0);
    drop(close_on);
    assert_eq!(closes.join().unwrap().left(), 2);
}

#[test]
fn a_close_that_waits_for_a_poll_goes_on_when_that_has_found_nothing() {
    for order in [Order::Shared, Order::Key] {
        let (clock, broker, group) = filled(order, 1);
        let (mut slow, mut quick) = (group.consumer("slow").unwrap(), group.consumer("quick").unwrap());
        let (polls, go) = clock.run(0, move || (slow.try_poll(1).map_or(0, |batch| batch.len()), slow));
        quick.try_poll(1).unwrap().ack().unwrap();
        let (tell, closed) = channel();
        thread::spawn(move || tell.send(broker.close(None).stopped));
        clock.0.wait_for_sleepers(1);
        drop(go);
        let (found, _stays) = polls.join().unwrap();
        assert_eq!((found, closed.recv_timeout(LONG)), (0, Ok(true)), "{order:?}");
    }
}
