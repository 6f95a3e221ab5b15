//! What the threads of a scenario do, and how they are measured. Every run verifies the count, the
//! order and the contents of what was received.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Barrier, OnceLock};
use std::time::{Duration, Instant};
use std::{hint, thread};

use core_affinity::CoreId;
use cpu_time::ProcessTime;
use crossbeam_utils::CachePadded;
use hdrhistogram::Histogram;
use ringlog_benches::{KEYS, Payload, Verifier, payload, payloads, verify};

use crate::runner::handlers::{
    ArrivalLog, Counting, Handler, InOrder, KeyOrder, Prices, Timed, WithWork,
};
use crate::runner::round_trip::{Client, Echo};

/// The sending side of a queue. Dropping the last sender closes the queue.
pub(crate) trait Sender: Send + 'static {
    /// Prepares the calling thread to send its first payload.
    fn prepare_thread(&self) {}

    /// Sends one payload, and waits while the queue is full.
    fn send(&mut self, value: Payload);

    /// Sends the payloads with these sequence numbers, in one call if the queue has one.
    fn send_batch(&mut self, numbers: Range<u64>) {
        numbers.for_each(|n| self.send(payload(n)));
    }

    /// Waits until the receivers have handled every payload, if closing the queue earlier would
    /// change what they do.
    fn wait_until_handled(&self) {}
}

/// The receiving side of a queue.
pub(crate) trait Receiver: Send {
    /// Calls `ready`, and then passes each payload to `handler` on the calling thread until the
    /// queue is closed. Returns the handler's output and the number of dropped payloads.
    fn run<H: Handler>(self, handler: H, ready: impl FnOnce()) -> (H::Output, u64);
}

#[derive(Clone, Copy)]
pub(crate) struct Setup {
    pub(crate) traffic: Traffic,
    /// The number of records or round trips that one run measures.
    pub(crate) records: u64,
    /// The number of records that the queue holds, in all of its partitions together.
    pub(crate) capacity: usize,
    pub(crate) senders: usize,
    pub(crate) receivers: Receivers,
    /// The number of records in each send. In a round trip, it is the number of single sends that get
    /// one reply.
    pub(crate) batch: u64,
    /// The number of dependent multiplications that the sender does for each record.
    pub(crate) work: u32,
    /// How long a receiver keeps its thread busy for each record.
    pub(crate) handler_work: Duration,
    /// With more than one, ringlog routes records by key, and order holds for each key.
    pub(crate) partitions: u32,
    pub(crate) placement: Placement,
    /// Whether the queue may drop records instead of making the sender wait.
    pub(crate) is_lossy: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Traffic {
    /// The senders send as fast as they can.
    Throughput,
    /// The senders send every record before the receivers and the measurement start. The queue must
    /// hold all of them, and the receivers must compete.
    Backlog,
    /// One record travels to another thread, and back through a second queue.
    RoundTrip,
    /// One record travels through the stages of a [chain](crate::runner::chain), whose last stage has
    /// sent it.
    ThroughStages,
    /// A round trip with [delays](crate::runner::delays) on both threads.
    DelayedRoundTrip,
    /// The sender spins until each record is due. Latency counts from that intended time, so a
    /// stall counts against every record that it delays.
    Paced(Duration),
    /// The sender sleeps until each record is due. Latency counts from when it has woken up.
    Sleeping(Duration),
    /// The sender sleeps for this long before each record, so all receivers are asleep when it
    /// arrives. Only the CPU time is meaningful.
    Sparse(Duration),
    /// Each record is the first of a new queue, whose threads have had a millisecond to start.
    FirstRecord,
}

#[derive(Clone, Copy)]
pub(crate) enum Receivers {
    /// Each receiver gets every record.
    FanOut(usize),
    /// Two receivers get every record, and a third gets it after both of them.
    Diamond,
    /// Each record goes to one of the receivers.
    Competing(usize),
    /// Each record goes to one of the receivers, after the earlier records of its
    /// [key](crate::runner::handlers::order_key).
    ByKey { count: usize, keys: u32 },
}

impl Receivers {
    pub(crate) fn count(self) -> usize {
        match self {
            Self::FanOut(count) | Self::Competing(count) | Self::ByKey { count, .. } => count,
            Self::Diamond => 3,
        }
    }

    /// Returns the number of receivers that together get each record once.
    pub(crate) fn group_size(self) -> usize {
        match self {
            Self::Competing(count) | Self::ByKey { count, .. } => count,
            Self::FanOut(_) | Self::Diamond => 1,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Placement {
    /// The sender and the receiver are pinned to a core each.
    TwoCores,
    OneCore,
    /// Each receiver is pinned to a core of its own, and the senders are not pinned.
    CoreForEachReceiver,
    Unpinned,
    /// No thread is pinned, and another thread spins for each core.
    BusyMachine,
}

/// The result of one run. Times are in nanoseconds.
#[derive(Clone)]
pub(crate) struct Sample {
    /// The elapsed time for each record that was sent.
    pub(crate) time: f64,
    /// The CPU time for each record that was sent. It is that of the whole process, except with a
    /// [slow journal](crate::runner::slow_journal).
    pub(crate) cpu: f64,
    /// The fraction of the records that was not dropped.
    pub(crate) delivered: f64,
    pub(crate) latencies: Histogram<u64>,
}

/// Measures the elapsed and the CPU time of a run.
pub(crate) struct Stopwatch(Instant, ProcessTime);

impl Stopwatch {
    pub(crate) fn start() -> Self {
        Self(Instant::now(), ProcessTime::now())
    }

    pub(crate) fn stop(&self, records: u64) -> Sample {
        let [time, cpu] = [self.0.elapsed(), self.1.elapsed()]
            .map(|total| total.as_nanos() as f64 / records as f64);
        Sample {
            time,
            cpu,
            delivered: 1.0,
            latencies: Histogram::new(3).unwrap(),
        }
    }
}

/// A barrier that starts a stopwatch. The first thread to leave does that, because any other may
/// have to wait a time slice for a core.
struct Start(Barrier, OnceLock<Stopwatch>);

impl Start {
    fn wait(&self) {
        self.0.wait();
        self.1.get_or_init(Stopwatch::start);
    }
}

impl Sample {
    pub(crate) fn with_latencies(mut self, latencies: impl Iterator<Item = Duration>) -> Self {
        for latency in latencies {
            self.latencies += latency.as_nanos() as u64;
        }
        self
    }
}

/// Returns the cores that the process may use.
pub(crate) fn cores() -> &'static [CoreId] {
    static CORES: OnceLock<Vec<CoreId>> = OnceLock::new();
    CORES.get_or_init(|| core_affinity::get_core_ids().unwrap_or_default())
}

impl Setup {
    /// Runs the workload. `queue` creates a queue and returns its senders and receivers.
    pub(crate) fn run<S: Sender, R: Receiver>(
        &self,
        queue: impl Fn() -> (Vec<S>, Vec<R>),
    ) -> Sample {
        let pair = || {
            let (mut senders, mut receivers) = queue();
            (senders.remove(0), receivers.remove(0))
        };
        match self.traffic {
            Traffic::Throughput | Traffic::Backlog | Traffic::Sparse(_) => self.throughput(queue()),
            Traffic::RoundTrip | Traffic::DelayedRoundTrip => self.round_trip(pair(), pair()),
            Traffic::ThroughStages => self.through_stages(pair()),
            Traffic::Paced(period) | Traffic::Sleeping(period) => self.one_way(pair(), period),
            Traffic::FirstRecord => self.first_records(pair),
        }
    }

    /// Returns the number of records that precede the measured ones.
    pub(crate) fn warm_up(&self) -> u64 {
        // A ring allocates and first touches its memory during the first lap and a few more pages.
        let first_lap = self.capacity as u64 + 4096;

        match self.traffic {
            Traffic::FirstRecord => 0,
            // A lap would take too long at these rates.
            Traffic::Sleeping(_) | Traffic::Sparse(_) => self.records.div_ceil(20),
            // The limit keeps the brief runs of `cargo test` brief.
            _ => first_lap.min(2 * self.records),
        }
    }

    /// Chooses the handler. Each has a type of its own, so that the empty one pays for no other.
    fn throughput(&self, queue: (Vec<impl Sender>, Vec<impl Receiver>)) -> Sample {
        let streams = if self.partitions > 1 {
            KEYS
        } else {
            self.senders as u64
        };
        let verifier = Verifier::new(streams);

        match self.receivers {
            Receivers::ByKey { keys, .. } => {
                self.whole_run(queue, KeyOrder::new(keys, self.handler_work))
            }
            _ if !self.handler_work.is_zero() => {
                self.whole_run(queue, WithWork(verifier, self.handler_work))
            }
            Receivers::Competing(_) => self.whole_run(queue, verifier),
            _ if self.is_lossy => self.whole_run(queue, verifier),
            _ if streams == 1 => self.steady_state(queue, InOrder::default(), InOrder::verify),
            _ => self.steady_state(queue, verifier, |verifier, records| {
                verify(std::slice::from_ref(verifier), records, 0);
            }),
        }
    }

    /// Measures the throughput with the [`Prices`] handler. This is not a part of
    /// [`run`](Self::run), so that it is compiled only for the queues that need it.
    pub(crate) fn prices(&self, queue: (Vec<impl Sender>, Vec<impl Receiver>)) -> Sample {
        self.steady_state(queue, Prices::new(), Prices::verify)
    }

    /// Measures the middle of a run in which each receiver gets every record. This leaves out
    /// starting the threads, allocating the ring and closing it.
    fn steady_state<H: Counting + Clone>(
        &self,
        queue: (Vec<impl Sender>, Vec<impl Receiver>),
        handler: H,
        verify: fn(&H::Output, u64),
    ) -> Sample {
        // More records follow than the queue holds, so it stays open during the measured ones.
        let measured = self.warm_up()..self.warm_up() + self.records;
        let total = measured.end + self.warm_up();
        let (sample, received) = self.send_all(queue, Timed::new(handler, measured), total);

        for ((output, _), dropped) in &received {
            assert_eq!(*dropped, 0, "records were dropped");
            verify(output, total);
        }

        // A record is finished when its last receiver has handled it.
        let [start, end] = [0, 1].map(|index| {
            let readings = received.iter().map(|((_, readings), _)| readings[index]);
            readings.max().unwrap()
        });
        Sample {
            time: (end - start).as_nanos() as f64 / self.records as f64,
            ..sample
        }
    }

    /// Measures a run from start to finish, for receivers that cannot know which records they get.
    fn whole_run(
        &self,
        queue: (Vec<impl Sender>, Vec<impl Receiver>),
        handler: impl Handler<Output = Verifier> + Clone,
    ) -> Sample {
        let (sample, received) = self.send_all(queue, handler, self.records);

        let (verifiers, dropped): (Vec<_>, Vec<_>) = received.into_iter().unzip();
        assert!(
            self.is_lossy || dropped.iter().all(|&count| count == 0),
            "records were dropped"
        );
        for group in verifiers.chunks(self.receivers.group_size()) {
            verify(group, self.records, dropped[0]);
        }

        Sample {
            delivered: 1.0 - dropped[0] as f64 / self.records as f64,
            ..sample
        }
    }

    /// Sends records to receivers that each have a clone of `handler`, and returns their results.
    fn send_all<H: Handler + Clone>(
        &self,
        (senders, receivers): (Vec<impl Sender>, Vec<impl Receiver>),
        handler: H,
        records: u64,
    ) -> (Sample, Vec<(H::Output, u64)>) {
        // A closure's state can stay where `spawn` has allocated it, next to another thread's.
        let senders = (0..).zip(senders).map(|(index, sender)| {
            let mut sender = CachePadded::new(sender);
            move |start: &Start| {
                if let Traffic::Backlog = self.traffic {
                    self.send_share(&mut *sender, index, records);
                    start.wait();
                } else {
                    start.wait();
                    self.send_share(&mut *sender, index, records);
                }

                sender.wait_until_handled();
            }
        });
        let receivers = receivers.into_iter().map(|receiver| {
            let state = CachePadded::new((receiver, handler.clone()));
            move |start: &Start| {
                let (receiver, handler) = state.into_inner();
                receiver.run(handler, || start.wait())
            }
        });

        let (sample, _, received) = self.run_threads(records, senders, receivers);
        (sample, received)
    }

    /// Sends the share of `0..records` that belongs to the sender with this index.
    fn send_share(&self, sender: &mut impl Sender, index: u64, records: u64) {
        let values = payloads(index, self.senders as u64, records);

        if let Traffic::Sparse(pause) = self.traffic {
            for value in values {
                thread::sleep(pause);
                sender.send(value);
            }
        } else if self.batch > 1 {
            send_batches(sender, records, self.batch);
        } else if self.senders == 1 && self.work == 0 {
            send_each(sender, records);
        } else {
            let mut state = 1_u64;
            for value in values {
                state = (0..self.work).fold(state, |state, _| state.wrapping_mul(state) | 3);
                sender.send(value);
            }
            hint::black_box(state);
        }
    }

    fn round_trip<S: Sender, R: Receiver>(&self, requests: (S, R), replies: (S, R)) -> Sample {
        let ((request, requests), (reply, replies)) = (requests, replies);
        let total = self.warm_up() + self.records;

        let client = |start: &Start| replies.run(Client::new(request, self), || start.wait()).0;
        let server = |start: &Start| requests.run(Echo::new(reply, self), || start.wait()).0;
        let (sample, mut trips, served) = self.run_threads(total, [client], [server]);
        served[0].verify(total * self.batch);

        sample.with_latencies(trips.remove(0).into_iter().skip(self.warm_up() as usize))
    }

    fn through_stages(&self, (sender, last_stage): (impl Sender, impl Receiver)) -> Sample {
        let total = self.warm_up() + self.records;

        let client = |start: &Start| last_stage.run(Client::new(sender, self), || start.wait()).0;
        let (sample, mut trips, _) = self.run_threads(total, [client], None::<fn(&Start)>);

        sample.with_latencies(trips.remove(0).into_iter().skip(self.warm_up() as usize))
    }

    /// Places the calling thread, which runs a stage of a chain before the last.
    pub(crate) fn pin_earlier_stage(&self) {
        if let (Placement::TwoCores, Some(&core)) = (self.placement, cores().get(1)) {
            core_affinity::set_for_current(core);
        }
    }

    fn first_records<S: Sender, R: Receiver>(&self, queue: impl Fn() -> (S, R)) -> Sample {
        let one_record = Self {
            records: 1,
            ..*self
        };
        let measure = || one_record.one_way(queue(), Duration::ZERO);

        let mut sample = measure();
        for _ in 1..self.records {
            sample.latencies += measure().latencies;
        }
        sample
    }

    /// Sends a record in each period, and measures its latency.
    pub(crate) fn one_way(&self, queue: (impl Sender, impl Receiver), period: Duration) -> Sample {
        let (mut sender, receiver) = queue;
        let total = self.warm_up() + self.records;

        let send = move |start: &Start| {
            let mut sent = vec![Instant::now(); total as usize];
            sender.prepare_thread();
            start.wait();
            // Leaving the barrier takes the receiver a while.
            let mut due = Instant::now() + Duration::from_millis(1);
            for (n, sent) in (0..).zip(&mut sent) {
                due += period;
                *sent = if let Traffic::Sleeping(_) = self.traffic {
                    thread::sleep(due.saturating_duration_since(Instant::now()));
                    Instant::now()
                } else {
                    while Instant::now() < due {}
                    due
                };
                sender.send(payload(n));
            }

            // Dropping the sender ends the queue, which must not delay the last record.
            thread::sleep(Duration::from_millis(1));
            sender.wait_until_handled();
            sent
        };
        let receive = |start: &Start| receiver.run(ArrivalLog::new(total), || start.wait()).0;
        let (sample, sent, mut logs) = self.run_threads(total, [send], [receive]);

        let arrivals = logs.remove(0).verified();
        let latencies = arrivals
            .iter()
            .zip(&sent[0])
            .map(|(end, start)| *end - *start);
        sample.with_latencies(latencies.skip(self.warm_up() as usize))
    }

    /// Runs each closure on a thread of its own, and returns their results. The measurement starts
    /// when all of them have reached the barrier, and stops when all have returned.
    fn run_threads<A: Send, B: Send>(
        &self,
        records: u64,
        senders: impl IntoIterator<Item = impl FnOnce(&Start) -> A + Send>,
        receivers: impl IntoIterator<Item = impl FnOnce(&Start) -> B + Send>,
    ) -> (Sample, Vec<A>, Vec<B>) {
        let (senders, receivers) = (Vec::from_iter(senders), Vec::from_iter(receivers));
        let start = &Start(
            Barrier::new(senders.len() + receivers.len()),
            OnceLock::new(),
        );
        let (cores, is_finished) = (cores(), AtomicBool::new(false));
        let (sender_core, receiver_core) = match self.placement {
            Placement::TwoCores => (cores.first(), cores.get(1)),
            Placement::OneCore => (cores.first(), cores.first()),
            _ => (None, None),
        };
        let core_of_receiver = |index: usize| match self.placement {
            Placement::CoreForEachReceiver => cores.get(index),
            _ => receiver_core,
        };
        let pin = |core: Option<&CoreId>| {
            core.map(|&core| core_affinity::set_for_current(core));
            start
        };

        thread::scope(|scope| {
            for _ in cores
                .iter()
                .filter(|_| self.placement == Placement::BusyMachine)
            {
                scope.spawn(|| {
                    while !is_finished.load(Relaxed) {
                        hint::black_box(());
                    }
                });
            }
            let senders = Vec::from_iter(
                senders
                    .into_iter()
                    .map(|f| scope.spawn(|| f(pin(sender_core)))),
            );
            let receivers = Vec::from_iter(
                receivers
                    .into_iter()
                    .enumerate()
                    .map(|(index, f)| scope.spawn(move || f(pin(core_of_receiver(index))))),
            );
            let sent: Result<_, _> = senders.into_iter().map(|thread| thread.join()).collect();
            let received: Result<_, _> = receivers.into_iter().map(|t| t.join()).collect();
            is_finished.store(true, Relaxed);
            (
                start.1.get().unwrap().stop(records),
                sent.unwrap(),
                received.unwrap(),
            )
        })
    }
}

/// Each of the two fastest loops is a function of its own, so that the registers it gets do not
/// depend on the rest of the harness.
#[inline(never)]
fn send_each(sender: &mut impl Sender, records: u64) {
    for n in 0..records {
        sender.send(payload(n));
    }
}

#[inline(never)]
fn send_batches(sender: &mut impl Sender, records: u64, batch: u64) {
    for first in (0..records).step_by(batch as usize) {
        sender.send_batch(first..records.min(first + batch));
    }
}
