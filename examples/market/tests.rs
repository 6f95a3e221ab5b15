use std::io::{self, Cursor};
use std::sync::mpsc;

use super::*;
use crate::book::Side::{Buy, Sell};
use crate::book::{LEVELS, Side};

const MILLISECOND: Duration = Duration::from_millis(1);

/// Ends a wait that would otherwise hang the test.
const WATCHDOG: Duration = Duration::from_mins(1);

fn open(timers: Timers, file: impl Write + Send + 'static) -> Result<(Market, Updates)> {
    Market::open(Placement::default(), timers, Box::new(file))
}

fn order(side: Side, shares: u32, price: usize) -> Order {
    Order {
        symbol: 0,
        side,
        shares,
        price,
    }
}

fn send(feed: &mut Feed, order: Order) -> Result<()> {
    feed.send(&order, wire::MIN_LEN, Instant::now())
}

type Fault = fn(&mut Feed) -> Result<()>;

/// Checks the error of a run whose second message is `fault`, with a short and an endless feed.
fn assert_halts(file: impl Write + Send + Clone + 'static, fault: Fault, expected: &str) {
    for later_orders in [0, u64::MAX] {
        let (market, _) = open(Timers::default(), file.clone()).unwrap();
        let result = market.run(|mut feed| {
            send(&mut feed, order(Buy, 10, 100))?;
            fault(&mut feed)?;
            (0..later_orders).try_for_each(|_| send(&mut feed, order(Sell, 3, 100)))
        });

        assert_eq!(result.err().unwrap().to_string(), expected);
    }
}

#[test]
fn halt_of_any_stage_ends_the_run_with_its_error() {
    let halt = |stage: &str, offset: u64, error: &str| {
        format!("orders/{stage} has halted at offset {offset} of partition 0: {error:?}")
    };

    let expected = halt("journal", 0, "failed to write the buffered data");
    assert_halts(Cursor::new([]), |_| Ok(()), &expected);

    let stale_slot: Fault = |feed| {
        let mut event = feed.producer.reserve()?;
        wire::encode(&order(Sell, 3, 100), wire::MIN_LEN, &mut event.message);
        event.order = order(Buy, 10, 100).into();
        Ok(event.publish().map(drop)?)
    };
    let expected = halt("decoder", 1, "the slot was not reset");
    assert_halts(io::sink(), stale_slot, &expected);

    let bad_price: Fault = |feed| send(feed, order(Sell, 3, LEVELS));
    let expected = halt("engine", 1, "the price is outside the book");
    assert_halts(io::sink(), bad_price, &expected);
}

#[test]
fn engine_skips_a_message_that_the_decoder_rejects() -> Result<()> {
    let (market, mut updates) = open(Timers::default(), io::sink())?;
    let latencies = market.latencies.clone();
    let books = market.run(|mut feed| {
        send(&mut feed, order(Buy, 10, 100))?;
        feed.producer.publish(Event::empty())?;
        send(&mut feed, order(Sell, 3, 100))
    })?;

    assert_eq!(books[0].quote.volume, 3);
    assert_eq!(updates.recv()?, (0, books[0].quote));
    assert_eq!(latencies.map(|stage| stage.count()), [2, 3, 2, 2]);
    Ok(())
}

/// A file that reports the bytes of each flush.
struct Flushes {
    bytes: Vec<u8>,
    sender: mpsc::Sender<Vec<u8>>,
    /// Makes each flush fail after it has been reported.
    is_full: bool,
}

impl Flushes {
    fn new() -> (Self, mpsc::Receiver<Vec<u8>>) {
        let (sender, flushes) = mpsc::channel();
        let file = Self {
            bytes: Vec::new(),
            sender,
            is_full: false,
        };
        (file, flushes)
    }
}

impl Write for Flushes {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        // The test may have seen all the heartbeats that it needs.
        _ = self.sender.send(std::mem::take(&mut self.bytes));

        if self.is_full {
            return Err(io::Error::other("the disk is full"));
        }
        Ok(())
    }
}

fn linger(limit: Duration) -> Timers {
    Timers {
        linger: Some(limit),
        heartbeat: None,
    }
}

const HEARTBEATS: Timers = Timers {
    linger: None,
    heartbeat: Some(MILLISECOND),
};

#[test]
fn lingering_journal_flushes_full_batches_and_the_rest_at_the_end() -> Result<()> {
    let (file, flushes) = Flushes::new();
    let (market, _) = open(linger(Duration::from_hours(1)), file)?;
    let latencies = market.latencies.clone();

    market.run(|mut feed| {
        // The decoder does not linger, so each order is available before the next is sent.
        let [_, _, decoded, _] = &latencies;
        let start = Instant::now();

        for sent in 1..=2 * FULL_BATCH as u64 + 3 {
            send(&mut feed, order(Buy, 10, 100))?;
            while decoded.count() < sent {
                assert!(start.elapsed() < WATCHDOG, "the decoder is stuck");
                thread::yield_now();
            }
        }
        Ok(())
    })?;

    let orders = flushes.try_iter().map(|bytes| bytes.len() / wire::MIN_LEN);
    assert_eq!(Vec::from_iter(orders), [FULL_BATCH, FULL_BATCH, 3]);
    Ok(())
}

#[test]
fn lone_order_is_flushed_when_its_linger_has_passed() -> Result<()> {
    let (file, flushes) = Flushes::new();
    let (market, _) = open(linger(MILLISECOND), file)?;

    market.run(move |mut feed| {
        let start = Instant::now();
        send(&mut feed, order(Buy, 10, 100))?;

        let flushed = flushes.recv_timeout(WATCHDOG)?;
        assert!(start.elapsed() >= MILLISECOND);
        assert_eq!(wire::decode(&flushed), Ok(order(Buy, 10, 100)));
        Ok(())
    })?;
    Ok(())
}

#[test]
fn journal_of_a_quiet_market_gets_heartbeats() -> Result<()> {
    let (file, flushes) = Flushes::new();
    let (market, _) = open(HEARTBEATS, file)?;

    market.run(move |_feed| {
        for _ in 0..3 {
            assert_eq!(flushes.recv_timeout(WATCHDOG)?, wire::HEARTBEAT);
        }
        Ok(())
    })?;
    Ok(())
}

#[test]
fn failed_heartbeat_halts_the_pipeline_before_the_next_order() -> Result<()> {
    let (mut file, flushes) = Flushes::new();
    file.is_full = true;
    let (market, _) = open(HEARTBEATS, file)?;
    let [.., matched] = market.latencies.clone();

    let result = market.run(move |mut feed| {
        flushes.recv_timeout(WATCHDOG)?;
        send(&mut feed, order(Buy, 10, 100))
    });

    let expected =
        r#"orders/journal has halted at a tick before offset 0 of partition 0: "the disk is full""#;
    assert_eq!(result.err().unwrap().to_string(), expected);
    assert_eq!(matched.count(), 0);
    Ok(())
}
