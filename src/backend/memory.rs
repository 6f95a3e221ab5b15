//! The backend of topics that store nothing.

use std::sync::Arc;

use super::operation::{Operation, ready};
use super::traits::{Backend, NewTopic, TopicBackend};
use crate::error::Error;
use crate::executor::mode::Waits;

/// Keeps the records in the ring, and the offsets and dead letters in the group. The default
/// methods of both traits do that.
pub(crate) struct Memory;

impl Backend for Memory {
    fn open_topic<'a>(
        &'a self,
        topic: NewTopic<'a>,
        _: Waits<'a>,
    ) -> Operation<'a, Arc<dyn TopicBackend>> {
        if topic.codec.is_none() {
            return ready(Ok(Arc::new(Self)));
        }

        let entry_points = match (cfg!(feature = "durable"), cfg!(feature = "jetstream")) {
            (true, true) => "a broker from `Broker::open`, or `remote_topic`",
            (true, false) => "a broker from `Broker::open`",
            (false, _) => "`remote_topic`",
        };
        let reason = format!("topic `{}` needs {entry_points}", topic.name);
        ready(Err(Error::invalid("durable", reason)))
    }
}

impl TopicBackend for Memory {}
