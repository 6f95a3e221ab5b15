//! The receiver of a table's changed keys.

use std::hash::Hash;
use std::sync::Arc;
#[cfg(feature = "async")]
use std::task::Poll;
use std::task::Waker;
use std::time::Duration;
use std::{fmt, iter, mem};

use super::state::State;
use crate::error::RecvError;
#[cfg(feature = "async")]
use crate::executor::budget;
use crate::wait::{Parker, Registration, Sleep};

/// Receives the keys of a [`Table`](super::Table) that have changed, each with its newest value.
///
/// A key waits here once, however often it changes, and keys arrive in the order in which they began
/// to wait. A key's value is never older than the one before it. It can be the same, if the key
/// changed while it was being received.
///
/// The table works without its receiver, so drop this if you only look keys up.
///
/// # Examples
///
/// ```
/// use ringlog::table::{Table, TableConfig};
/// use ringlog::{Broker, RecvError, TopicConfig};
///
/// let broker = Broker::new();
/// let prices = broker.create_topic("prices", TopicConfig::<(char, u32)>::new())?;
/// let config = TableConfig::new(100, |price: &(char, u32)| price.0);
/// let (table, mut changes) = Table::new(&prices, "latest", config)?;
/// prices.publish_batch(&mut vec![('a', 10), ('b', 50), ('a', 12)])?;
/// broker.close()?;
///
/// assert_eq!(changes.recv()?, ('a', ('a', 12)));
/// assert_eq!(changes.recv()?, ('b', ('b', 50)));
/// assert_eq!(changes.recv(), Err(RecvError::Closed));
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct Changes<K, T> {
    state: Arc<State<K, T>>,
    registration: Option<Registration>,
    parker: Parker,
}

impl<K: Clone + Eq + Hash, T: Clone + Send + Sync + 'static> Changes<K, T> {
    pub(super) fn new(state: Arc<State<K, T>>) -> Self {
        Self {
            state,
            registration: None,
            parker: Parker::default(),
        }
    }

    /// Blocks until a key has changed, and returns it with its newest value.
    ///
    /// # Errors
    ///
    /// Returns [`RecvError::Closed`] once the table has [stopped](super::Table#stopping) and all
    /// changes have been received.
    pub fn recv(&mut self) -> Result<(K, T), RecvError> {
        self.recv_timeout(Duration::MAX)
    }

    /// Does what [`recv`](Self::recv) does without blocking. It can spin while the handler is in the
    /// middle of queueing the next key.
    ///
    /// # Errors
    ///
    /// Returns [`RecvError::Empty`] or [`RecvError::Closed`].
    pub fn try_recv(&mut self) -> Result<(K, T), RecvError> {
        // In the other order, the handler could queue a key and stop in between.
        let is_stopped = self.state.is_stopped();

        match self.state.take_changed() {
            Some(entry) => Ok(entry.read()),
            None if is_stopped => Err(RecvError::Closed),
            None => Err(RecvError::Empty),
        }
    }

    /// Does what [`recv`](Self::recv) does, but blocks for at most `timeout` on the broker's clock.
    ///
    /// # Errors
    ///
    /// Returns [`RecvError::TimedOut`] or [`RecvError::Closed`].
    pub fn recv_timeout(&mut self, timeout: Duration) -> Result<(K, T), RecvError> {
        if let Some(result) = self.check(None) {
            return result;
        }

        // The wait and its condition cannot both borrow `self`.
        let state = self.state.clone();
        let mut parker = mem::take(&mut self.parker);

        let check = |waker: Option<&Waker>| self.check(waker).ok_or(Sleep::UNTIL_WOKEN);
        let waited = state.wait(timeout).block_on(&mut parker, check);
        self.parker = parker;

        waited.unwrap_or(Err(RecvError::TimedOut))
    }

    /// Does what [`recv`](Self::recv) does without blocking the thread. This needs the `async`
    /// feature.
    ///
    /// # Errors
    ///
    /// See [`recv`](Self::recv).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future loses no change.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::{table::*, *};
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Error> {
    /// # let broker = Broker::new();
    /// # let prices = broker.create_topic("prices", TopicConfig::<(char, u32)>::new())?;
    /// # let config = TableConfig::new(100, |price: &(char, u32)| price.0);
    /// let (table, mut changes) = Table::new(&prices, "latest", config)?;
    /// prices.publish_async(('a', 10)).await?;
    /// assert_eq!(changes.recv_async().await?, ('a', ('a', 10)));
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "async")]
    pub async fn recv_async(&mut self) -> Result<(K, T), RecvError> {
        budget::spend().await;

        // A change that is already there needs no registration.
        if let Some(result) = self.check(None) {
            return result;
        }

        let poll = |cx: &mut std::task::Context<'_>| match self.check(Some(cx.waker())) {
            Some(result) => Poll::Ready(result),
            None => Poll::Pending,
        };
        std::future::poll_fn(poll).await
    }

    /// Receives the keys that are waiting now, each once, without blocking.
    ///
    /// Unlike a loop over [`try_recv`](Self::try_recv), this ends even if keys change faster than
    /// they are received.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::{table::*, *};
    /// # let broker = Broker::new();
    /// # let prices = broker.create_topic("prices", TopicConfig::<(char, u32)>::new())?;
    /// # let config = TableConfig::new(100, |price: &(char, u32)| price.0);
    /// # let (table, mut changes) = Table::new(&prices, "latest", config)?;
    /// // Once for each frame:
    /// for (symbol, (_, price)) in changes.try_iter() {
    ///     println!("{symbol} is at {price}");
    /// }
    /// # Ok::<(), Error>(())
    /// ```
    pub fn try_iter(&mut self) -> impl Iterator<Item = (K, T)> {
        let waiting = self.state.changed_count();

        iter::from_fn(|| self.try_recv().ok()).take(waiting)
    }

    /// Returns the result of a receive. If it must wait instead, the handler will wake `waker`.
    fn check(&mut self, waker: Option<&Waker>) -> Option<Result<(K, T), RecvError>> {
        if let Some(waker) = waker {
            self.state.arm(&mut self.registration, waker);
        }

        match self.try_recv() {
            Err(RecvError::Empty) => None,
            result => Some(result),
        }
    }
}

impl<K, T> fmt::Debug for Changes<K, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}
