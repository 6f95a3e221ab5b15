//! A `Sink` that publishes to a topic.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use futures_util::sink::Sink;

use crate::backend_kind::BackendKind;
use crate::broker::topic::Topic;
use crate::broker::topic::producer::Producer;
use crate::error::{ConfirmError, Error, PublishError, PublishErrorKind};
use crate::executor::budget;
#[cfg(feature = "jetstream")]
use crate::jetstream::RemoteTopic;

/// The [`Sink`] of [`Topic::into_sink`] and its relatives, for `forward`, `send_all` and `send`.
///
/// It publishes each value as soon as it gets it. Only a value that must wait for room or for its turn stays in the
/// sink, which is not ready until that has been published as by [`Topic::publish_async`].
///
/// A flush waits until all values are in the topic, and on a durable or remote topic until they are stored.
/// `forward` and `send_all` flush only when their stream has no value ready, so the values share their syncs.
/// Closing the sink flushes it, and does not end the topic. Call [`Topic::finish`] for that.
///
/// The sink never blocks the thread, and yields to other tasks as `publish_async` does.
///
/// # Errors
///
/// [`ConfirmError::NotPublished`] has the value that the topic has refused, for a reason of
/// [`Topic::publish`]. If that value has had to wait, it is the next call of the sink that fails.
/// [`ConfirmError::Unconfirmed`] means that some values may not be stored. The sink can be used again after
/// either error.
///
/// # Panics
///
/// Panics if the key function or the partitioner panics, or if `start_send` is called while the sink is not
/// ready.
///
/// # Cancel safety
///
/// If a call such as `send` is dropped, a value that waits in the sink stays there, and the next call goes on
/// publishing it. **Dropping the sink drops that value**, so flush or close it first. `forward` does neither if
/// its stream fails, so pass it `&mut sink` in that case.
#[must_use = "sinks do nothing unless they are polled"]
pub struct PublishSink<T> {
    /// `None` while `wait` has it.
    handle: Option<Handle<T>>,
    wait: Option<Wait<T>>,
    /// Whether a value has been sent to storage since the last flush began.
    needs_flush: bool,
    spender: budget::Spender,
}

/// A publish or a flush, which gives the handle back when it ends.
type Wait<T> = BoxFuture<'static, (Handle<T>, Result<(), ConfirmError<T>>)>;

enum Handle<T> {
    Topic(Topic<T>),
    Producer(Producer<T>),
    #[cfg(feature = "jetstream")]
    Remote(RemoteTopic<T>),
}

impl<T: Send + Sync + 'static> Handle<T> {
    #[inline]
    fn try_publish(&mut self, value: T) -> Result<(), PublishError<T>> {
        match self {
            Self::Topic(topic) => topic.try_publish(value).map(drop),
            Self::Producer(producer) => producer.try_publish(value).map(drop),
            #[cfg(feature = "jetstream")]
            Self::Remote(topic) => topic.try_publish(value).map(drop),
        }
    }

    async fn publish(&mut self, value: T) -> Result<(), PublishError<T>> {
        match self {
            Self::Topic(topic) => topic.publish_async(value).await.map(drop),
            Self::Producer(producer) => producer.publish_async(value).await.map(drop),
            #[cfg(feature = "jetstream")]
            Self::Remote(topic) => topic.publish_async(value).await.map(drop),
        }
    }

    #[inline]
    fn backend(&self) -> BackendKind {
        match self {
            Self::Topic(topic) => topic.state().topic.backend,
            Self::Producer(producer) => producer.topic().state().topic.backend,
            #[cfg(feature = "jetstream")]
            Self::Remote(_) => BackendKind::JetStream,
        }
    }

    /// The topic must have storage.
    async fn flush(&mut self) -> Result<(), Error> {
        match self {
            #[cfg(feature = "durable")]
            Self::Topic(topic) => topic.flush_async().await,
            #[cfg(feature = "durable")]
            Self::Producer(producer) => producer.topic().flush_async().await,
            #[cfg(not(feature = "durable"))]
            Self::Topic(_) | Self::Producer(_) => Ok(()),
            #[cfg(feature = "jetstream")]
            Self::Remote(topic) => topic.flush_async().await,
        }
    }
}

impl<T> PublishSink<T> {
    fn new(handle: Handle<T>) -> Self {
        Self {
            handle: Some(handle),
            wait: None,
            needs_flush: false,
            spender: budget::Spender::default(),
        }
    }

    /// Finishes the publish or the flush that is in progress, if there is one.
    #[inline]
    fn poll_wait(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), ConfirmError<T>>> {
        let Some(wait) = &mut self.wait else {
            return Poll::Ready(Ok(()));
        };
        let (handle, result) = ready!(wait.as_mut().poll(cx));

        self.handle = Some(handle);
        self.wait = None;

        // A later flush must not report success for values that this one could not confirm.
        self.needs_flush |= matches!(result, Err(ConfirmError::Unconfirmed(_)));
        Poll::Ready(result)
    }

    fn take_handle(&mut self) -> Handle<T> {
        self.handle.take().expect("no wait is in progress")
    }
}

// No value is ever pinned.
impl<T> Unpin for PublishSink<T> {}

impl<T: Send + Sync + 'static> Sink<T> for PublishSink<T> {
    type Error = ConfirmError<T>;

    #[inline]
    fn poll_ready(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        ready!(self.poll_wait(cx))?;

        self.spender.poll_spend(cx.waker(), 1).map(Ok)
    }

    #[inline]
    fn start_send(self: Pin<&mut Self>, value: T) -> Result<(), Self::Error> {
        let this = self.get_mut();
        let handle = this.handle.as_mut().expect("the sink is not ready");
        this.needs_flush = handle.backend() != BackendKind::Memory;

        let Err(error) = handle.try_publish(value) else {
            return Ok(());
        };
        if !matches!(error.kind, PublishErrorKind::Full { .. }) {
            return Err(error.into());
        }

        let mut handle = this.take_handle();
        this.wait = Some(Box::pin(async move {
            let result = handle.publish(error.value).await;
            (handle, result.map_err(ConfirmError::from))
        }));
        Ok(())
    }

    #[inline]
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        ready!(self.poll_wait(cx))?;

        if self.needs_flush {
            self.needs_flush = false;

            let mut handle = self.take_handle();
            self.wait = Some(Box::pin(async move {
                let result = handle.flush().await;
                (handle, result.map_err(ConfirmError::Unconfirmed))
            }));
        }
        self.poll_wait(cx)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.poll_flush(cx)
    }
}

impl<T> fmt::Debug for PublishSink<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PublishSink")
            .field("is_waiting", &self.wait.is_some())
            .finish_non_exhaustive()
    }
}

impl<T: Send + Sync + 'static> Topic<T> {
    /// Turns this handle into a [sink](PublishSink). This needs the `async` feature.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// use futures::{StreamExt, stream};
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Error> {
    /// # let broker = Broker::new();
    /// let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let workers = jobs.group("workers", GroupConfig::earliest())?;
    ///
    /// stream::iter(0..100).map(Ok).forward(jobs.clone().into_sink()).await?;
    /// assert_eq!(workers.lag()?, 100);
    /// # Ok(())
    /// # }
    /// ```
    pub fn into_sink(self) -> PublishSink<T> {
        PublishSink::new(Handle::Topic(self.for_sink()))
    }
}

impl<T: Send + Sync + 'static> Producer<T> {
    /// Turns the producer into a [sink](PublishSink); see [`Topic::into_sink`]. Dropping that sink ends the
    /// topic, as dropping the producer does. This needs the `async` feature.
    pub fn into_sink(self) -> PublishSink<T> {
        PublishSink::new(Handle::Producer(self.for_sink()))
    }
}

#[cfg(feature = "jetstream")]
impl<T: Send + Sync + 'static> RemoteTopic<T> {
    /// Turns this handle into a [sink](PublishSink); see [`Topic::into_sink`].
    pub fn into_sink(self) -> PublishSink<T> {
        PublishSink::new(Handle::Remote(self))
    }
}
