//! Handlers of a few lines, as an application would write them. Each owns its state.
//!
//! The compiler inlines an empty handler almost anywhere. Only a larger one shows whether ringlog's
//! loop makes a function call for each record.

use std::collections::VecDeque;
use std::hint::black_box;

use ringlog::{Failure, Record};

use crate::payload::Trade;

const ACCOUNTS: usize = 1024;

/// A closure that `subscribe` and `for_each` accept.
pub(crate) trait Handler:
    FnMut(Record<'_, Trade>) -> Result<(), Failure> + Send + 'static
{
}

impl<F> Handler for F where F: FnMut(Record<'_, Trade>) -> Result<(), Failure> + Send + 'static {}

/// Only reads the id.
pub(crate) fn empty() -> impl Handler {
    |trade: Record<'_, Trade>| {
        black_box(trade.id);
        Ok(())
    }
}

/// Updates a [`Prices`].
pub(crate) fn prices() -> impl Handler {
    let mut prices = Prices::new();

    move |trade: Record<'_, Trade>| prices.update(&trade)
}

/// Checks the order of the trades, and debits each from its account.
pub(crate) fn ledger() -> impl Handler {
    let mut balances = vec![u64::MAX; ACCOUNTS];
    let mut next_id = 0;

    move |trade: Record<'_, Trade>| {
        if trade.id != next_id {
            return Err(format!("expected trade {next_id}, got {}", trade.id).into());
        }
        next_id += 1;

        let balance = &mut balances[trade.account as usize % ACCOUNTS];
        *balance = balance.checked_sub(trade.price).ok_or("overdrawn")?;
        Ok(())
    }
}

/// Keeps the sum of the last 20 prices.
pub(crate) fn average() -> impl Handler {
    let mut recent = VecDeque::new();
    let mut sum = 0;

    move |trade: Record<'_, Trade>| {
        recent.push_back(trade.price);
        sum += trade.price;

        if recent.len() > 20 {
            sum -= recent.pop_front().unwrap();
        }

        black_box(sum);
        Ok(())
    }
}

/// The last price of each account, and the id of one trade in 1,000.
pub(crate) struct Prices {
    by_account: Vec<u32>,
    sampled_ids: Vec<u64>,
}

impl Prices {
    pub(crate) fn new() -> Self {
        Self {
            by_account: vec![0; ACCOUNTS],
            sampled_ids: Vec::new(),
        }
    }

    // This is the body of several handlers. A call of it must not be counted as ringlog's cost.
    #[inline(always)]
    pub(crate) fn update(&mut self, trade: &Trade) -> Result<(), Failure> {
        self.by_account[trade.account as usize % ACCOUNTS] = u32::try_from(trade.price)?;

        if trade.id.is_multiple_of(1000) {
            self.sampled_ids.push(trade.id);
        }
        Ok(())
    }
}
