//! The result of a call to a backend that may need I/O.

use std::pin::Pin;

use crate::error::Error;

/// A call that may need I/O. It waits as the [`Waits`](crate::executor::mode::Waits) that it was
/// given say, so one implementation serves the blocking and the async form of a public method.
pub(crate) type Operation<'a, T> = BoxFuture<'a, Result<T, Error>>;

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Returns an operation that has already finished.
pub(crate) fn ready<'a, T: Send + 'a>(result: Result<T, Error>) -> Operation<'a, T> {
    Box::pin(std::future::ready(result))
}

/// The records that a drain includes, besides those in the local logs.
#[derive(Clone, Copy)]
pub(crate) enum Extent {
    /// All delayed and redriven records, and all records of remote groups.
    All,
    /// The delayed records that are due and fit in their partitions, the redriven records that an
    /// exit would lose, and the records of the remote partitions that this process owns.
    Close,
}
