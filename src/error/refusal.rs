//! The errors for which a handler's record is not to blame.
//!
//! A [`PublishError`](crate::PublishError) is generic, so a `dyn Error` cannot be downcast to it
//! without knowing the payload type. These errors therefore have a `source` of a known type, which
//! is also found after the handler has wrapped them in errors of its own.

use std::any::Any;
use std::error::Error;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use std::{fmt, iter, ptr};

use crate::time::Timestamp;

/// The number of sources that are searched. A faulty error type could be its own source.
const MAX_SOURCES: usize = 64;

/// The longest time for which records are deferred because of one operation of a deduplicator.
const MAX_WAIT_FOR_KEY: Duration = Duration::from_secs(300);

/// The reason why a topic or a deduplicator has refused a record that is valid.
#[derive(Clone, Debug)]
pub(crate) enum Refusal {
    Backpressure(Backpressure),
    Closed(Closed),
    Ended,
    KeyInProgress(KeyInProgress),
}

impl Refusal {
    /// Searches `error` and its sources. This runs user code.
    pub(crate) fn find(error: &(dyn Error + 'static)) -> Option<Self> {
        let chain = iter::successors(Some(error), |&error| error.source());

        for error in chain.take(MAX_SOURCES) {
            if let Some(backpressure) = error.downcast_ref::<Backpressure>() {
                return Some(Self::Backpressure(backpressure.clone()));
            }
            if let Some(closed) = error.downcast_ref::<Closed>() {
                return Some(Self::Closed(closed.clone()));
            }
            if error.is::<Ended>() {
                return Some(Self::Ended);
            }
        }

        None
    }
}

/// The source of an error that can go away when a topic's groups advance.
#[derive(Clone, Debug)]
#[allow(
    unreachable_pub,
    reason = "it is the type of a hidden field of `PublishErrorKind`"
)]
pub struct Backpressure {
    /// The state of the topic, for the diagnosis of a stall. Its type belongs to a higher layer.
    topic: Weak<dyn Any + Send + Sync>,
}

impl Backpressure {
    /// Backpressure that no local group is known to cause.
    pub(crate) const UNKNOWN_TOPIC: Self = Self {
        topic: Weak::<()>::new(),
    };

    pub(crate) fn new<S: Any + Send + Sync>(topic: &Arc<S>) -> Self {
        let topic: Weak<S> = Arc::downgrade(topic);
        Self { topic }
    }

    #[cfg(feature = "admin")]
    pub(crate) fn topic<S: Any + Send + Sync>(&self) -> Option<Arc<S>> {
        self.topic.upgrade()?.downcast().ok()
    }

    pub(crate) fn is_same_topic(&self, other: &Self) -> bool {
        self.topic.ptr_eq(&other.topic)
    }
}

// Publish errors are compared by their visible fields.
impl PartialEq for Backpressure {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Backpressure {}

impl fmt::Display for Backpressure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the topic is applying backpressure")
    }
}

impl Error for Backpressure {}

/// The source of [`PublishErrorKind::Closed`](crate::PublishErrorKind::Closed).
#[derive(Clone, Debug)]
#[allow(
    unreachable_pub,
    reason = "it is the type of a hidden field of `PublishErrorKind`"
)]
pub struct Closed {
    /// The runtime of the topic's broker, unless the topic itself has ended or been deleted. Its
    /// type belongs to a higher layer.
    runtime: Option<Weak<dyn Any + Send + Sync>>,
}

impl Closed {
    /// The source for a topic that has ended or been deleted.
    pub(crate) const BY_TOPIC: Self = Self { runtime: None };

    /// Returns the source for a shutdown of the broker that has `runtime`, or of a member of it.
    pub(crate) fn by_shutdown<R: Any + Send + Sync>(runtime: &Arc<R>) -> Self {
        let runtime: Weak<R> = Arc::downgrade(runtime);
        Self {
            runtime: Some(runtime),
        }
    }

    pub(crate) fn is_by_topic(&self) -> bool {
        self.runtime.is_none()
    }

    /// Returns `true` if the cause is a shutdown in the broker that has `runtime`.
    pub(crate) fn is_shutdown_of<R>(&self, runtime: &Arc<R>) -> bool {
        self.runtime
            .as_ref()
            .is_some_and(|own| ptr::addr_eq(own.as_ptr(), Arc::as_ptr(runtime)))
    }
}

// Publish errors are compared by their visible fields.
impl PartialEq for Closed {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Closed {}

impl fmt::Display for Closed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the topic no longer accepts records")
    }
}

impl Error for Closed {}

/// The source of an [`Error`](crate::Error) that a close or a deletion has caused, such as that of
/// a wait for a confirmation. Unlike [`Closed`], it does not identify the broker.
#[derive(Debug)]
pub(crate) struct Ended;

impl fmt::Display for Ended {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a close or a deletion has ended the call")
    }
}

impl Error for Ended {}

/// The refusal of a deduplicator that is already running an operation for the record's key.
#[derive(Clone, Debug)]
pub(crate) struct KeyInProgress {
    /// When a record was first deferred because of that operation. The deduplicator drops this when
    /// it forgets the key.
    first_deferral: Weak<OnceLock<Timestamp>>,
}

impl KeyInProgress {
    pub(crate) fn new(first_deferral: &Arc<OnceLock<Timestamp>>) -> Self {
        Self {
            first_deferral: Arc::downgrade(first_deferral),
        }
    }

    /// Returns `true` if a record may wait for the operation without using an attempt. The first
    /// call starts the time limit.
    pub(crate) fn try_defer(&self, now: Timestamp) -> bool {
        // An operation that has already failed may be that of the refused handler itself, in which
        // case every later delivery would be refused too.
        let Some(first_deferral) = self.first_deferral.upgrade() else {
            return false;
        };

        // The operation may hang, or its future may have been leaked.
        let start = *first_deferral.get_or_init(|| now);
        now < start.saturating_add(MAX_WAIT_FOR_KEY)
    }
}
