//! The trait through which a `Select` uses consumers of different payload types.

use crate::driver::consumer::Consumer;

/// A [`Consumer`] of any payload type. This trait cannot be implemented outside this crate.
///
/// # Examples
///
/// Selecting over a `Vec` of consumers:
///
/// ```
/// use ringlog::select::{Select, Selectable};
/// use ringlog::{Consumer, RecvError};
///
/// fn ready(select: &mut Select, consumers: &mut [Consumer<u64>]) -> Result<usize, RecvError> {
///     let mut all: Vec<_> = consumers.iter_mut().map(|c| c as &mut dyn Selectable).collect();
///     select.ready(&mut all)
/// }
/// ```
pub trait Selectable: sealed::Sealed {}

impl<T: Send + Sync + 'static> Selectable for Consumer<T> {}

mod sealed {
    use std::sync::Arc;
    use std::task::{Poll, Waker};

    use crate::driver::consumer::Consumer;
    use crate::error::RecvError;
    use crate::time::Clock;
    use crate::wait::{CancellationToken, WaitStrategy};

    /// The private methods of [`Consumer`] that a `Select` needs.
    pub trait Sealed {
        fn poll_has_records(&mut self, waker: &Waker) -> Poll<Result<(), RecvError>>;
        fn poll_one_step(&mut self, waker: &Waker) -> Option<Poll<Result<(), RecvError>>>;
        fn is_waiting_in_select(&self, waker: &Waker) -> bool;
        fn clock(&self) -> Arc<dyn Clock>;
        fn strategy(&self) -> WaitStrategy;
        fn token(&self) -> Option<&CancellationToken>;
    }

    impl<T: Send + Sync + 'static> Sealed for Consumer<T> {
        fn poll_has_records(&mut self, waker: &Waker) -> Poll<Result<(), RecvError>> {
            Consumer::poll_has_records(self, waker)
        }

        fn poll_one_step(&mut self, waker: &Waker) -> Option<Poll<Result<(), RecvError>>> {
            Consumer::poll_one_step(self, waker)
        }

        fn clock(&self) -> Arc<dyn Clock> {
            Consumer::clock(self).clone()
        }

        fn is_waiting_in_select(&self, waker: &Waker) -> bool {
            Consumer::is_waiting_in_select(self, waker)
        }

        fn strategy(&self) -> WaitStrategy {
            Consumer::strategy(self)
        }

        fn token(&self) -> Option<&CancellationToken> {
            Consumer::token(self)
        }
    }
}
