//! Runs the pipeline of `examples/market`, and the same one on the disruptor.
//!
//! Both sides use the example's messages, order books and histograms. An order is finished when the
//! engine has matched it. The journal discards its bytes, and no screen reads the quotes. The
//! disruptor has no timers, so on both sides the journal flushes at once and writes no heartbeat.

use std::io::{self, BufWriter, Write};
use std::sync::{Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use disruptor::{
    BusySpin, EventPoller, Polling, Producer, SingleProducerBarrier, build_single_producer,
};
use market::book::{Book, Order, Quote, SYMBOLS};
use market::{CAPACITY, Latency, Market, Placement, STAGES, Timers, wire};
use ringlog::config::WaitStrategy;
use ringlog_benches::WATCHDOG;

use crate::runner::harness::{Sample, Setup, Stopwatch, Traffic};
use crate::runner::queues::Wait;

/// The number of orders that precede the measured ones, which is one lap of the rings.
const WARM_UP: usize = CAPACITY;

/// How long a thread sleeps if it has no way to be woken.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

type Quotes = [Quote; SYMBOLS.len()];

/// The input of a run, which is the same every time.
struct Orders {
    /// Each order, and the length of its message.
    orders: Vec<(Order, usize)>,
    traffic: Traffic,
}

impl Orders {
    fn new(setup: &Setup) -> Self {
        let mut rng = fastrand::Rng::with_seed(1);
        let random = |_| {
            let len = rng.usize(wire::MIN_LEN..=wire::MAX_LEN);
            (Order::random(&mut rng), len)
        };

        Self {
            orders: (0..WARM_UP + setup.records as usize).map(random).collect(),
            traffic: setup.traffic,
        }
    }

    /// Passes each order to `send`, and returns when the engine has matched the last one.
    fn measure(&self, matched: &Latency, mut send: impl FnMut(&Order, usize, Instant)) -> Sample {
        let (warm_up, measured) = self.orders.split_at(WARM_UP);

        for (order, len) in warm_up {
            send(order, *len, Instant::now());
        }
        wait_for_count(matched, warm_up.len());
        matched.take();

        let stopwatch = Stopwatch::start();
        let mut due = Instant::now();
        for (order, len) in measured {
            if let Traffic::Paced(period) = self.traffic {
                // The feed may share its core with a stage, so it must not spin.
                due += period;
                Wait::Yield.until(|| (Instant::now() >= due).then_some(()));
            }
            send(order, *len, due);
        }
        wait_for_count(matched, measured.len());

        let sample = stopwatch.stop(measured.len() as u64);
        Sample {
            latencies: matched.take(),
            ..sample
        }
    }

    /// Panics unless each stage has handled every order once, and the last quotes are those that
    /// matching the orders in sequence gives.
    fn verify(&self, latencies: &[Latency; STAGES.len()], quotes: Quotes) {
        let [earlier_stages @ .., matched] = latencies;
        for stage in earlier_stages {
            assert_eq!(stage.count(), self.orders.len() as u64);
        }
        assert_eq!(matched.count(), 0, "an order was matched after the last");

        let mut books = SYMBOLS.map(|_| Book::default());
        for (order, _) in &self.orders {
            books[order.symbol].submit(order).unwrap();
        }
        assert_eq!(quotes, books.map(|book| book.quote));
    }
}

fn wait_for_count(latency: &Latency, count: usize) {
    let start = Instant::now();

    while latency.count() < count as u64 {
        assert!(start.elapsed() < WATCHDOG, "an order was lost");
        thread::sleep(POLL_INTERVAL);
    }
}

pub(crate) fn ringlog(setup: &Setup, wait: WaitStrategy) -> Sample {
    let orders = Orders::new(setup);
    let placement = Placement {
        wait,
        ..Placement::default()
    };
    let journal = Box::new(io::sink());
    let (market, mut updates) = Market::open(placement, Timers::default(), journal).unwrap();
    let latencies = market.latencies.clone();
    let [.., matched] = &latencies;

    let mut sample = None;
    let result = market.run(|mut feed| {
        let send = |order: &Order, len, due| feed.send(order, len, due).unwrap();
        sample = Some(orders.measure(matched, send));
        Ok(())
    });
    result.unwrap();

    let mut quotes = Quotes::default();
    for (symbol, quote) in updates.try_iter() {
        quotes[symbol] = quote;
    }
    orders.verify(&latencies, quotes);
    sample.unwrap()
}

/// One slot of the disruptor's ring of orders, with the same fields as in the example.
struct Event {
    message: Vec<u8>,
    due: Instant,
    order: OnceLock<Order>,
}

impl Event {
    fn empty() -> Self {
        Self {
            message: Vec::with_capacity(wire::MAX_LEN),
            due: Instant::now(),
            order: OnceLock::new(),
        }
    }
}

/// Evaluates `$body` for each batch of events, until the producer has been dropped.
///
/// This is a macro because the disruptor does not export the trait that its barrier types share.
macro_rules! for_each_batch {
    ($poller:ident, $wait:ident, |$events:ident| $body:block) => {
        while $wait.until(|| match $poller.poll() {
            Ok(mut $events) => {
                $body
                Some(true)
            }
            Err(Polling::NoEvents) => None,
            Err(Polling::Shutdown) => Some(false),
        }) {}
    };
}

pub(crate) fn disruptor(setup: &Setup, wait: Wait) -> Sample {
    let orders = Orders::new(setup);
    let latencies = STAGES.map(|_| Latency::default());
    let [sent, stored, decoded, matched] = &latencies;
    let prices = Mutex::default();

    let builder = build_single_producer(CAPACITY, Event::empty, BusySpin);
    let (journal, builder) = builder.new_event_poller();
    let (mut decoder, builder) = builder.new_event_poller();
    let (mut engine, builder) = builder.and_then().new_event_poller();
    let mut feed = builder.build();

    let builder = build_single_producer(CAPACITY, Quote::default, BusySpin);
    let (table, builder) = builder.new_event_poller();
    let mut quoter = builder.build();

    let run_decoder = move || {
        for_each_batch!(decoder, wait, |events| {
            for event in &mut events {
                let order = wire::decode(&event.message).unwrap();
                event.order.set(order).unwrap();
                decoded.record(event.due);
            }
        });
    };

    let run_engine = move || {
        let mut books = SYMBOLS.map(|_| Book::default());

        for_each_batch!(engine, wait, |events| {
            for event in &mut events {
                let order = event.order.get().unwrap();
                let quote = books[order.symbol].submit(order).unwrap();
                matched.record(event.due);

                wait.until(|| quoter.try_publish(|slot| *slot = quote).ok());
            }
        });
    };

    let send = move |order: &Order, len, due| {
        let fill = |event: &mut Event| {
            wire::encode(order, len, &mut event.message);
            event.due = due;
            event.order.take();
        };
        wait.until(|| feed.try_publish(fill).ok());
        sent.record(due);
    };

    // `measure` drops `send` when it returns, which ends the stages.
    let sample = thread::scope(|scope| {
        scope.spawn(|| run_journal(journal, wait, stored));
        scope.spawn(run_decoder);
        scope.spawn(run_engine);
        scope.spawn(|| run_table(table, &prices));
        orders.measure(matched, send)
    });

    orders.verify(&latencies, prices.into_inner().unwrap());
    sample
}

fn run_journal(
    mut poller: EventPoller<Event, SingleProducerBarrier>,
    wait: Wait,
    stored: &Latency,
) {
    let file: Box<dyn Write> = Box::new(io::sink());
    let mut file = BufWriter::new(file);

    // A batch can be iterated only once, and its orders are stored only after the flush.
    let mut due_times = Vec::with_capacity(CAPACITY);

    for_each_batch!(poller, wait, |events| {
        for event in &mut events {
            file.write_all(&event.message).unwrap();
            due_times.push(event.due);
        }
        file.flush().unwrap();

        due_times.drain(..).for_each(|due| stored.record(due));
    });
}

/// Keeps the latest quote of each symbol. As in the example, this does not occupy a core.
fn run_table(mut poller: EventPoller<Quote, SingleProducerBarrier>, prices: &Mutex<Quotes>) {
    loop {
        match poller.poll() {
            Ok(mut quotes) => {
                let mut prices = prices.lock().unwrap();
                for quote in &mut quotes {
                    prices[quote.symbol] = *quote;
                }
            }
            Err(Polling::NoEvents) => thread::sleep(POLL_INTERVAL),
            Err(Polling::Shutdown) => return,
        }
    }
}
