use std::io::{self, Cursor};

use super::*;
use crate::book::Side::{Buy, Sell};
use crate::book::{LEVELS, Side};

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
        let (market, _) = Market::open(Placement::default(), Box::new(file.clone())).unwrap();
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
    let (market, mut updates) = Market::open(Placement::default(), Box::new(io::sink()))?;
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
