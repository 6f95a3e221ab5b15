//! The result of a call to a backend that may need I/O.

use std::pin::Pin;

use crate::types::error::Error;

/// A call that may need I/O. It waits as the [`Waits`](crate::executor::mode::Waits) that it was
/// given say, so one implementation serves the blocking and the async form of a public method.
pub(crate) type Operation<'a, T> = BoxFuture<'a, Result<T, Error>>;

pub(crate) type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Returns an operation that has already finished.
pub(crate) fn ready<'a, T: Send + 'a>(result: Result<T, Error>) -> Operation<'a, T> {
    Box::pin(std::future::ready(result))
}
