//! Limit orders, a generator of random orders, and an order book with price-time priority.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

pub(crate) const SYMBOLS: [&str; 4] = ["ACME", "BOLT", "CRUX", "DYNA"];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Side {
    Buy,
    Sell,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Order {
    /// An index into `SYMBOLS`.
    pub(crate) symbol: usize,
    pub(crate) side: Side,
    pub(crate) shares: u64,
    /// The highest price that a buyer accepts, or the lowest price that a seller accepts.
    pub(crate) cents: u64,
    /// The time at which the feed is scheduled to send the order.
    pub(crate) due: Instant,
}

/// Returns one order for each time in `schedule`. The price of each symbol takes a random walk, and
/// one order in 50 is a hundred times as large as usual.
pub(crate) fn random_orders(
    seed: u64,
    schedule: impl Iterator<Item = Instant>,
) -> impl Iterator<Item = Order> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut prices: [u64; SYMBOLS.len()] = [12_000, 4_500, 31_000, 8_000];
    schedule.map(move |due| {
        let symbol = rng.usize(..SYMBOLS.len());
        prices[symbol] = (prices[symbol] + rng.u64(0..=2) - 1).max(100);
        let side = if rng.bool() { Side::Buy } else { Side::Sell };
        let shares = rng.u64(1..=100) * if rng.u8(..50) == 0 { 100 } else { 1 };
        Order {
            symbol,
            side,
            shares,
            cents: prices[symbol] + rng.u64(0..=20) - 10,
            due,
        }
    })
}

/// The resting orders of one symbol. Each price has a queue of share counts, oldest first.
#[derive(Default)]
pub(crate) struct Book {
    bids: BTreeMap<u64, VecDeque<u64>>,
    asks: BTreeMap<u64, VecDeque<u64>>,
    traded: u64,
}

impl Book {
    /// Trades `order` against the best prices within its limit, and adds the remainder to the book.
    pub(crate) fn submit(&mut self, order: &Order) {
        let mut remaining = order.shares;
        while remaining > 0 {
            let best = match order.side {
                Side::Buy => self
                    .asks
                    .first_entry()
                    .filter(|ask| *ask.key() <= order.cents),
                Side::Sell => self
                    .bids
                    .last_entry()
                    .filter(|bid| *bid.key() >= order.cents),
            };
            let Some(mut level) = best else {
                let own = if order.side == Side::Buy {
                    &mut self.bids
                } else {
                    &mut self.asks
                };
                own.entry(order.cents).or_default().push_back(remaining);
                return;
            };
            let queue = level.get_mut();
            let shares = remaining.min(queue[0]);
            queue[0] -= shares;
            remaining -= shares;
            self.traded += shares;
            if queue[0] == 0 {
                queue.pop_front();
            }
            if queue.is_empty() {
                level.remove();
            }
        }
    }

    /// Returns the number of shares that have been traded.
    pub(crate) fn traded(&self) -> u64 {
        self.traded
    }

    /// Returns the number of shares in the book.
    pub(crate) fn resting(&self) -> u64 {
        self.bids.values().chain(self.asks.values()).flatten().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::Side::{Buy, Sell};
    use super::*;

    fn book_after(orders: &[(Side, u64, u64)]) -> Book {
        let mut book = Book::default();
        for &(side, shares, cents) in orders {
            book.submit(&Order {
                symbol: 0,
                side,
                shares,
                cents,
                due: Instant::now(),
            });
        }
        book
    }

    #[test]
    fn buy_takes_the_lowest_price_then_the_oldest_order() {
        let book = book_after(&[
            (Sell, 10, 101),
            (Sell, 20, 101),
            (Sell, 5, 100),
            (Buy, 8, 101),
        ]);
        assert_eq!(book.asks, [(101, [7, 20].into())].into());
        assert_eq!((book.traded(), book.resting()), (8, 27));
    }

    #[test]
    fn sell_stops_at_its_limit_and_rests() {
        let book = book_after(&[(Buy, 10, 99), (Buy, 5, 100), (Sell, 8, 100)]);
        assert_eq!(book.bids, [(99, [10].into())].into());
        assert_eq!(book.asks, [(100, [3].into())].into());
    }
}
