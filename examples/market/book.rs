//! Limit orders, and an order book that never allocates.

/// The names of the stocks.
pub const SYMBOLS: [&str; 4] = ["ACME", "BOLT", "CRUX", "DYNA"];

/// The number of prices that a book supports. A price is in dollars.
pub const LEVELS: usize = 256;

/// Whether an order buys or sells.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Side {
    /// The order's price is the highest that it accepts.
    Buy,
    /// The order's price is the lowest that it accepts.
    Sell,
}

/// A limit order.
#[derive(Clone, Copy, Debug, PartialEq)]
#[allow(missing_docs)]
pub struct Order {
    /// An index into [`SYMBOLS`].
    pub symbol: usize,
    pub side: Side,
    pub shares: u32,
    pub price: usize,
}

impl Order {
    /// Returns an order with a price near 100.
    pub fn random(rng: &mut fastrand::Rng) -> Self {
        Self {
            symbol: rng.usize(..SYMBOLS.len()),
            side: if rng.bool() { Side::Buy } else { Side::Sell },
            shares: rng.u32(1..=100),
            price: rng.usize(90..=110),
        }
    }
}

/// The trades of one symbol so far.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Quote {
    /// An index into [`SYMBOLS`].
    pub symbol: usize,
    /// The price of the last trade.
    pub price: usize,
    /// The number of shares that have been traded.
    pub volume: u64,
}

/// The shares of one symbol that wait for a buyer or a seller at each price.
pub struct Book {
    bids: [u64; LEVELS],
    asks: [u64; LEVELS],
    /// The trades so far.
    pub quote: Quote,
}

impl Default for Book {
    fn default() -> Self {
        Self {
            bids: [0; LEVELS],
            asks: [0; LEVELS],
            quote: Quote::default(),
        }
    }
}

impl Book {
    /// Trades `order` at the best prices within its limit, and adds the remainder to the book.
    pub fn submit(&mut self, order: &Order) -> Result<Quote, &'static str> {
        if order.price >= LEVELS {
            return Err("the price is outside the book");
        }

        let shares = u64::from(order.shares);
        match order.side {
            Side::Buy => {
                let prices = 0..=order.price;
                self.bids[order.price] += trade(&mut self.asks, prices, shares, &mut self.quote);
            }
            Side::Sell => {
                let prices = (order.price..LEVELS).rev();
                self.asks[order.price] += trade(&mut self.bids, prices, shares, &mut self.quote);
            }
        }

        self.quote.symbol = order.symbol;
        Ok(self.quote)
    }
}

/// Takes up to `shares` from the levels at `prices`, in that order. Returns the number left over.
fn trade(
    levels: &mut [u64; LEVELS],
    prices: impl Iterator<Item = usize>,
    mut shares: u64,
    quote: &mut Quote,
) -> u64 {
    for price in prices {
        let traded = shares.min(levels[price]);
        if traded == 0 {
            continue;
        }

        levels[price] -= traded;
        shares -= traded;
        quote.price = price;
        quote.volume += traded;
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::Side::{Buy, Sell};
    use super::*;

    #[test]
    fn order_takes_the_best_prices_within_its_limit_and_then_rests() {
        let mut book = Book::default();
        let mut submit = |side, shares, price| {
            let order = Order {
                symbol: 0,
                side,
                shares,
                price,
            };
            let quote = book.submit(&order).unwrap();
            (quote.price, quote.volume)
        };

        submit(Sell, 10, 102);
        submit(Sell, 10, 101);
        submit(Sell, 5, 100);
        assert_eq!(submit(Buy, 8, 102), (101, 8));
        assert_eq!(submit(Buy, 20, 101), (101, 15));
        assert_eq!(submit(Sell, 100, 99), (101, 28));
    }
}
