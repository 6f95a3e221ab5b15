//! The error of a publish that waits until its record is stored.

use std::{error, fmt};

use super::control::Error;
use super::publish::{PublishError, PublishErrorKind, UnconfirmedReason};

/// An error from [`AnyTopic::publish_confirmed`](crate::AnyTopic::publish_confirmed), or from a sink.
///
/// A handler can return it with `?`:
///
/// - `NotPublished` has [the same effect](crate::Failure#backpressure-and-shutdown) as its
///   [`PublishError`].
/// - `Unconfirmed` uses an attempt, unless the member's own broker has closed. The next delivery of
///   the record can publish a duplicate.
#[derive(Clone)]
#[non_exhaustive]
pub enum ConfirmError<T> {
    /// The topic has refused the record. The error contains the value, which can be published again
    /// without creating a duplicate.
    NotPublished(PublishError<T>),
    /// The topic has accepted the record, but it may or may not have been stored. A `PublishError` of
    /// the kind [`Unconfirmed`](PublishErrorKind::Unconfirmed) converts into this.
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
        let PublishErrorKind::Unconfirmed { reason, .. } = &error.kind else {
            return Self::NotPublished(error);
        };

        Self::Unconfirmed(match reason {
            UnconfirmedReason::TimedOut => Error::TimedOut,
            UnconfirmedReason::Cancelled => error.into(),
            UnconfirmedReason::Closed => Error::Closed,
            UnconfirmedReason::Storage(failure) => failure.clone().into(),
        })
    }
}

impl UnconfirmedReason {
    /// Returns the reason for the `error` with which a wait for the storage has ended.
    pub(crate) fn of_wait(error: Error) -> Self {
        match error {
            Error::Storage(error) => Self::Storage(error),
            Error::Closed => Self::Closed,
            _ => Self::TimedOut,
        }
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
