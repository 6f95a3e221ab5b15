//! What local and remote topics have in common.

use std::sync::Arc;

use super::config::GroupConfig;
use super::confirmed::ConfirmedPublisher;
use super::group::Group;
use super::output_target::{OutputSource, OutputTarget};
use super::topic::Topic;
#[cfg(feature = "async")]
use crate::backend::Operation;
#[cfg(feature = "async")]
use crate::executor::{mode::Mode, offload};
use crate::types::error::Error;

/// A topic in memory, on disk or on a server.
///
/// Code that is written for this trait can publish and declare groups on all three, and each
/// [`Group`] has the same methods. The trait can be used as `dyn AnyTopic<T>`. Other crates cannot
/// implement it.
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
pub trait AnyTopic<T>: ConfirmedPublisher<T> {
    /// Returns the topic's name.
    fn name(&self) -> &str;

    /// Returns the number of partitions.
    fn partitions(&self) -> u32;

    /// Returns the partition that a publish would choose; see [`Topic::partition_for`].
    fn partition_for(&self, value: &T) -> Option<u32>;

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
            let needs_io = state.backend.is_durable() || config.settings.store.is_some();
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
