//! What local and remote topics have in common.

#[cfg(feature = "async")]
use std::pin::Pin;
use std::sync::Arc;

pub(crate) use self::sealed::Sealed;
use super::handle::Topic;
#[cfg(feature = "async")]
use crate::backend::Operation;
use crate::backend_kind::BackendKind;
use crate::broker::group::Group;
use crate::broker::output::target::{OutputSource, OutputTarget};
use crate::config::GroupConfig;
use crate::error::{ConfirmError, Error};
use crate::executor::mode::{Mode, complete};
#[cfg(feature = "async")]
use crate::executor::offload;
use crate::position::Position;

mod sealed {
    /// Features add required methods to the trait, which would break other crates' implementations.
    #[allow(unreachable_pub, reason = "it is a bound of a public trait")]
    pub trait Sealed {}
}

/// The future is boxed so that the trait can be used as `dyn AnyTopic<T>`.
#[cfg(feature = "async")]
pub(crate) type ConfirmFuture<'a, T> =
    Pin<Box<dyn Future<Output = Result<Position, ConfirmError<T>>> + Send + 'a>>;

/// A topic in memory, on disk or on a server.
///
/// Code that is written for this trait can publish and declare groups on all three, and each
/// [`Group`] has the same methods. Such code can therefore be tested in memory. The trait can be
/// used as `dyn AnyTopic<T>`. Other crates cannot implement it.
///
/// # Examples
///
/// ```
/// use ringlog::{AnyTopic, Broker, Error, Group, GroupConfig, TopicConfig};
///
/// fn start_billing(orders: &impl AnyTopic<u64>) -> Result<Group<u64>, Error> {
///     let billing = orders.declare_group("billing", GroupConfig::earliest())?;
///     billing.subscribe("worker", |order| Ok(println!("billing {order}")))?;
///     orders.publish_confirmed(7)?;
///     Ok(billing)
/// }
///
/// let broker = Broker::new();
/// start_billing(&broker.create_topic("orders", TopicConfig::new())?)?;
/// # Ok::<(), Error>(())
/// ```
pub trait AnyTopic<T>: Sealed + Send + Sync {
    /// Returns the topic's name.
    fn name(&self) -> &str;

    /// Returns the number of partitions.
    fn partitions(&self) -> u32;

    /// Returns the partition that a publish would choose; see [`Topic::partition_for`].
    fn partition_for(&self, value: &T) -> Option<u32>;

    /// Publishes a record, blocks until it is safe, and returns its position.
    ///
    /// | Topic | The call returns when |
    /// |---|---|
    /// | In memory | the record is in its partition |
    /// | Durable | the record is on disk |
    /// | Remote | the server has confirmed the record |
    ///
    /// The topic's own `publish` normally does the same. This method also waits where that does not:
    /// on a topic with `manual_confirm`, and in a handler whose commit is stored after the record.
    /// In those two cases it waits for the disk or the server without a time limit. Concurrent
    /// callers share syncs and round trips.
    ///
    /// # Errors
    ///
    /// Returns [`ConfirmError::NotPublished`], with the value, if the topic has refused the record.
    /// Returns [`ConfirmError::Unconfirmed`] if the storage fails, the broker closes or the wait
    /// ends before the record is safe.
    ///
    /// A thread that would have to store the record itself gets
    /// [`StorageThread`](crate::PublishErrorKind::StorageThread). With `manual_confirm` it gets
    /// `Unconfirmed` instead: with [`Error::WouldDeadlock`] on the thread of a connection to NATS,
    /// and with [`Error::TimedOut`] in a durable topic's codec.
    ///
    /// # Panics
    ///
    /// Panics if the key function or the partitioner panics.
    fn publish_confirmed(&self, value: T) -> Result<Position, ConfirmError<T>>;

    /// Does what [`publish_confirmed`](Self::publish_confirmed) does without blocking the thread.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped while it yields to other tasks or waits for capacity, nothing is published
    /// and the value is dropped with it. If it is dropped later, the record is still stored.
    #[cfg(feature = "async")]
    fn publish_confirmed_async(&self, value: T) -> ConfirmFuture<'_, T>;

    /// Returns the group with this name, creating it if there is none. On a remote topic, this
    /// blocks until the server has the group.
    ///
    /// # Errors
    ///
    /// Fails as the topic's own [`group`](Topic::group) method does, and as the other blocking
    /// calls of a [remote group](Group#remote-groups) do.
    fn declare_group(&self, name: &str, config: GroupConfig<T>) -> Result<Group<T>, Error>;

    /// Does what [`declare_group`](Self::declare_group) does without blocking the thread.
    ///
    /// # Errors
    ///
    /// See [`declare_group`](Self::declare_group). For a durable topic or an offset store, the call
    /// starts a thread, and returns [`Error::Spawn`] if it cannot.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the group may or may not be created.
    #[cfg(feature = "async")]
    fn declare_group_async<'a>(
        &'a self,
        name: &'a str,
        config: GroupConfig<T>,
    ) -> Operation<'a, Group<T>>;

    #[doc(hidden)]
    fn to_output(&self, source: OutputSource<'_>) -> Result<Self, Error>
    where
        Self: Sized;

    #[doc(hidden)]
    fn to_dyn_output(&self, source: OutputSource<'_>) -> Result<Arc<dyn AnyTopic<T>>, Error>;
}

impl<T, A: AnyTopic<T>> OutputTarget<T> for A {
    type Output = Self;

    fn output_of(&self, source: OutputSource<'_>) -> Result<Self, Error> {
        self.to_output(source)
    }
}

impl<T> OutputTarget<T> for dyn AnyTopic<T> + '_ {
    type Output = Arc<dyn AnyTopic<T>>;

    fn output_of(&self, source: OutputSource<'_>) -> Result<Self::Output, Error> {
        self.to_dyn_output(source)
    }
}

impl<T> Sealed for Topic<T> {}

impl<T: Send + Sync + 'static> AnyTopic<T> for Topic<T> {
    fn name(&self) -> &str {
        self.name()
    }

    fn partitions(&self) -> u32 {
        self.partitions()
    }

    fn partition_for(&self, value: &T) -> Option<u32> {
        self.partition_for(value)
    }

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

    fn declare_group(&self, name: &str, config: GroupConfig<T>) -> Result<Group<T>, Error> {
        self.group(name, config)
    }

    #[cfg(feature = "async")]
    fn declare_group_async<'a>(
        &'a self,
        name: &'a str,
        config: GroupConfig<T>,
    ) -> Operation<'a, Group<T>> {
        Box::pin(async move {
            let state = self.state();
            let needs_io =
                state.topic.backend != BackendKind::Memory || config.settings.store.is_some();
            if !needs_io {
                return self.group(name, config);
            }

            let topic = self.clone();
            let name = name.to_owned();
            let waits = state.context.waits(Mode::Suspend);

            // Restoring a group decodes its dead letters.
            offload(waits, size_of::<T>(), move || topic.group(&name, config)).await
        })
    }

    fn to_output(&self, source: OutputSource<'_>) -> Result<Self, Error> {
        Ok(self.clone().into_output(source.add_edge(self.state())?))
    }

    fn to_dyn_output(&self, source: OutputSource<'_>) -> Result<Arc<dyn AnyTopic<T>>, Error> {
        Ok(Arc::new(self.to_output(source)?))
    }
}

/// Waits until the record at `position` is stored, if the topic stores its records.
async fn until_safe<T: Send + Sync + 'static>(
    topic: &Topic<T>,
    mode: Mode,
    position: Position,
) -> Result<Position, ConfirmError<T>> {
    let state = topic.state();
    if state.topic.backend != BackendKind::Memory {
        let confirmed = state.confirm(position, state.context.waits(mode)).await;
        confirmed.map_err(ConfirmError::Unconfirmed)?;
    }

    Ok(position)
}
