//! Publishing a record and waiting until it is safe, on any kind of topic.

#[cfg(feature = "async")]
use std::pin::Pin;
use std::{error, fmt};

pub(super) use self::sealed::Sealed;
use super::topic::Topic;
use crate::executor::mode::{Mode, complete};
use crate::types::Position;
use crate::types::error::Error;
use crate::types::publish_error::PublishError;

mod sealed {
    /// Features add required methods to the trait, which would break other crates' implementations.
    #[allow(unreachable_pub, reason = "it is a bound of a public trait")]
    pub trait Sealed {}
}

/// The future is boxed so that the trait can be used as `dyn ConfirmedPublisher<T>`.
#[cfg(feature = "async")]
pub(super) type ConfirmFuture<'a, T> =
    Pin<Box<dyn Future<Output = Result<Position, ConfirmError<T>>> + Send + 'a>>;

/// A topic that can publish a record and wait until that record is as safe as the topic makes it.
///
/// | Topic | The call returns when |
/// |---|---|
/// | In memory | the record is in its partition |
/// | Durable | the record is on disk |
/// | Remote | the server has confirmed the record |
///
/// A service that is written for this trait runs on all three, and can be tested in memory. The
/// trait can be used as `dyn ConfirmedPublisher<T>`. Other crates cannot implement it.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, ConfirmedPublisher, Error, TopicConfig};
///
/// fn place_order(orders: &impl ConfirmedPublisher<u64>, id: u64) -> Result<String, Error> {
///     let position = orders.publish_confirmed(id)?;
///     Ok(format!("order {id} has offset {}", position.offset))
/// }
///
/// let broker = Broker::new();
/// let orders = broker.create_topic("orders", TopicConfig::new())?;
/// assert_eq!(place_order(&orders, 7)?, "order 7 has offset 0");
/// # Ok::<(), Error>(())
/// ```
pub trait ConfirmedPublisher<T>: Sealed + Send + Sync {
    /// Publishes a record, blocks until it is safe, and returns its position.
    ///
    /// This waits for capacity as the topic's `publish` does. It then waits for the disk or the
    /// server without a time limit. Concurrent callers share syncs and round trips.
    ///
    /// # Errors
    ///
    /// Returns [`ConfirmError::NotPublished`], with the value, if the topic has refused the record.
    /// Returns [`ConfirmError::Unconfirmed`] if the storage fails or the broker closes before the
    /// record is safe. That is also the result on a thread that would have to store the record
    /// itself: with [`Error::WouldDeadlock`] on the thread of a connection to NATS, and with
    /// [`Error::TimedOut`] in a durable topic's codec.
    ///
    /// # Panics
    ///
    /// Panics if the key function or the partitioner panics.
    fn publish_confirmed(&self, value: T) -> Result<Position, ConfirmError<T>>;

    /// Does what [`publish_confirmed`](Self::publish_confirmed) does without blocking the thread.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped while it waits for capacity, nothing is published and the value is
    /// dropped with it. If it is dropped later, the record is still stored.
    #[cfg(feature = "async")]
    fn publish_confirmed_async(&self, value: T) -> ConfirmFuture<'_, T>;
}

impl<T> Sealed for Topic<T> {}

impl<T: Send + Sync + 'static> ConfirmedPublisher<T> for Topic<T> {
    fn publish_confirmed(&self, value: T) -> Result<Position, ConfirmError<T>> {
        let position = self.publish(value)?;

        complete(until_safe(self, Mode::Block, position))
    }

    #[cfg(feature = "async")]
    fn publish_confirmed_async(&self, value: T) -> ConfirmFuture<'_, T> {
        Box::pin(async move {
            let position = self.publish_async(value).await?;

            until_safe(self, Mode::Suspend, position).await
        })
    }
}

/// Waits until the record at `position` is stored, if the topic stores its records.
async fn until_safe<T: Send + Sync + 'static>(
    topic: &Topic<T>,
    mode: Mode,
    position: Position,
) -> Result<Position, ConfirmError<T>> {
    let state = topic.state();
    if state.backend.is_durable() {
        let confirmed = state.confirm(position, state.context.waits(mode)).await;
        confirmed.map_err(ConfirmError::Unconfirmed)?;
    }

    Ok(position)
}

/// An error from a [`ConfirmedPublisher`].
///
/// A handler can return it with `?`:
///
/// - `NotPublished` has [the same effect](crate::Failure#backpressure-and-shutdown) as its
///   [`PublishError`].
/// - `Unconfirmed` uses an attempt, unless the member's own broker has closed. The next delivery of
///   the record can publish a duplicate.
#[derive(Clone)]
pub enum ConfirmError<T> {
    /// The topic has refused the record. The error contains the value, which can be published again
    /// without creating a duplicate.
    NotPublished(PublishError<T>),
    /// The topic has accepted the record, but it may or may not have been stored.
    Unconfirmed(Error),
}

impl<T> ConfirmError<T> {
    /// Returns the value if it was not published.
    pub fn into_value(self) -> Option<T> {
        match self {
            Self::NotPublished(error) => Some(error.into_value()),
            Self::Unconfirmed(_) => None,
        }
    }
}

impl<T> From<PublishError<T>> for ConfirmError<T> {
    fn from(error: PublishError<T>) -> Self {
        Self::NotPublished(error)
    }
}

impl<T> From<ConfirmError<T>> for Error {
    fn from(error: ConfirmError<T>) -> Self {
        match error {
            ConfirmError::NotPublished(error) => error.into(),
            ConfirmError::Unconfirmed(error) => error,
        }
    }
}

impl<T> fmt::Display for ConfirmError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotPublished(error) => error.fmt(f),
            Self::Unconfirmed(error) => write!(f, "the record may not be stored: {error}"),
        }
    }
}

// A derived implementation would require `T: Debug`.
impl<T> fmt::Debug for ConfirmError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotPublished(error) => f.debug_tuple("NotPublished").field(error).finish(),
            Self::Unconfirmed(error) => f.debug_tuple("Unconfirmed").field(error).finish(),
        }
    }
}

impl<T> error::Error for ConfirmError<T> {
    // A group recognizes backpressure by the source of its handler's error.
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        match self {
            Self::NotPublished(error) => error.source(),
            Self::Unconfirmed(error) => error.source(),
        }
    }
}
