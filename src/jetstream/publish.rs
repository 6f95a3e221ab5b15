//! The steps of a publish to a remote topic.
//!
//! It encodes the value, waits for capacity in the outbox, and then waits for the server if its
//! caller has to.

use std::task::{Poll, Waker};
use std::time::Duration;

use super::backend::ServerTopic;
use super::dependents::Dependents;
use super::handles::RemoteTopic;
use super::outbox::{Confirmation, NotAccepted, OutgoingRecord};
use super::topic::TopicInner;
use crate::backend::TopicBackend;
use crate::backend_kind::BackendKind;
use crate::broker::output::graph::shutdown_tokens;
use crate::broker::publish::caller::PublishCaller;
use crate::error::refusal::{Backpressure, Closed};
use crate::error::{
    PublishError, PublishErrorKind, StorageError, StorageErrorKind, UnconfirmedReason,
};
use crate::executor::mode::{Mode, Waits};
use crate::group::GroupState;
use crate::group::current::RunningHandler;
use crate::policy::WhenFull;
use crate::stats::PartitionStatus;
use crate::sync::unwind;
use crate::wait::{Interrupted, Registration, Sleep};

/// Returns `true` if a group belongs to a remote topic.
fn commits_to_server(group: &GroupState) -> bool {
    group.topic.backend == BackendKind::JetStream
}

impl<T: Send + Sync + 'static> RemoteTopic<T> {
    /// `timeout` is `None` for a call that waits neither for capacity nor for the server.
    pub(super) async fn send(
        &self,
        mode: Mode,
        partition: u32,
        value: T,
        timeout: Option<Duration>,
    ) -> Result<Confirmation, PublishError<T>> {
        let must_confirm = timeout.is_some() && self.caller().must_confirm(mode, commits_to_server);
        let timeout = timeout.unwrap_or_default();

        let result = match self.encode(partition, &value) {
            Ok(record) if must_confirm => self.push_and_confirm(mode, &record, timeout).await,
            Ok(record) => self.push(mode, &record, timeout).await,
            Err(error) => Err(error),
        };

        match result {
            Ok(confirmation) => {
                unwind::drop_contained(value);
                Ok(confirmation)
            }
            Err(error) => {
                self.inner.state.note_failed_publish(&error, timeout);
                Err(error.with_value(value))
            }
        }
    }

    fn encode(&self, partition: u32, value: &T) -> Result<OutgoingRecord, PublishErrorKind> {
        let ServerTopic { outbox, codec, .. } = &*self.inner.server;
        let router = &self.inner.router;

        if partition >= router.partitions {
            return Err(PublishErrorKind::PartitionNotFound { partition });
        }

        // A small value then needs only one allocation.
        let mut payload = Vec::with_capacity(64);
        codec
            .encode_new(value, &mut payload)
            .and_then(|()| outbox.streams.layout.check_publish(&payload))
            .map_err(|reason| PublishErrorKind::Storage {
                error: StorageError::new(StorageErrorKind::Encode, reason),
            })?;

        let size = payload.len() as u64;
        let max_bytes = outbox.max_payload() as u64;
        if size > max_bytes {
            return Err(PublishErrorKind::TooLarge { size, max_bytes });
        }

        let key = router.keys.as_ref().and_then(|keys| (keys.hash)(value));
        Ok(OutgoingRecord {
            partition,
            key,
            payload: payload.into(),
        })
    }

    fn caller(&self) -> PublishCaller<'_> {
        PublishCaller {
            runtime: &self.inner.state.context.runtime,
            output: self.output.as_deref(),
            manual_confirm: self.inner.manual_confirm,
        }
    }

    /// Adds a record to the outbox, and waits until the server has it. A close does not end that wait
    /// before it has given up on the record.
    async fn push_and_confirm(
        &self,
        mode: Mode,
        record: &OutgoingRecord,
        timeout: Duration,
    ) -> Result<Confirmation, PublishErrorKind> {
        let TopicInner { state, server, .. } = &*self.inner;
        if mode == Mode::Block && !server.can_block() {
            return Err(PublishErrorKind::StorageThread);
        }

        // The two waits share the call's timeout.
        let waits = Waits::new(&state.context.runtime, mode, timeout);
        let confirmation = self.push(mode, record, timeout).await?;

        let _caller = self.caller().block_on_storage(mode);
        let waits = waits.for_at_most(self.max_wait()).parked();

        match server.connection.tasks.wait(waits, confirmation).await {
            Ok(Ok(position)) => Ok(Confirmation::complete(position)),
            Ok(Err(error)) | Err(error) => Err(PublishErrorKind::Unconfirmed {
                position: None,
                reason: UnconfirmedReason::of_wait(error),
            }),
        }
    }

    /// Returns the topic's limit on one wait. A handler or an output has none.
    fn max_wait(&self) -> Duration {
        match self.inner.server.log.when_full {
            WhenFull::Block(limit) if !self.caller().is_for_a_group() => limit,
            _ => Duration::MAX,
        }
    }

    /// Adds a record to the outbox, and waits for capacity if necessary.
    async fn push(
        &self,
        mode: Mode,
        record: &OutgoingRecord,
        mut timeout: Duration,
    ) -> Result<Confirmation, PublishErrorKind> {
        let context = &self.inner.state.context;
        let server = &self.inner.server;

        let handler = RunningHandler::of_broker(&context.runtime);
        if context.shutdown().is_closing() && !self.caller().is_for_a_group() {
            return Err(self.closed());
        }

        let mut pushed = self.try_push(record, &mut None, None);
        if let Poll::Ready(Ok(confirmation)) = pushed {
            return Ok(confirmation);
        }

        timeout = timeout.min(self.max_wait());

        // Only the thread of the connection can free capacity.
        if mode == Mode::Block && !server.can_block() {
            timeout = Duration::ZERO;
        }

        let _caller = (!timeout.is_zero()).then(|| self.caller().block_on_storage(mode));

        let mut registration = None;
        let try_push = |waker: Option<&Waker>| {
            pushed = self.try_push(record, &mut registration, waker);
            match pushed {
                Poll::Ready(_) => Ok(()),
                Poll::Pending => Err(Sleep::UNTIL_WOKEN),
            }
        };

        let [ended, stopping] = shutdown_tokens(
            self.output.as_deref(),
            handler.as_deref(),
            &context.shutdown().closing,
        );
        let waited = Waits::new(&context.runtime, mode, timeout)
            .or_cancelled_by(ended)
            .or_cancelled_by(stopping)
            .until_backend(try_push)
            .await;

        match (waited, pushed) {
            (_, Poll::Ready(Ok(confirmation))) => Ok(confirmation),
            (_, Poll::Ready(Err(NotAccepted::Refused(error)))) => {
                Err(PublishErrorKind::Storage { error })
            }
            (Err(Interrupted::TimedOut), _) => Err(self.full(record.partition, timeout)),
            _ => {
                self.inner.state.interrupt_handler();
                Err(self.closed())
            }
        }
    }

    /// Offers a record to the outbox.
    fn try_push(
        &self,
        record: &OutgoingRecord,
        registration: &mut Option<Registration>,
        waker: Option<&Waker>,
    ) -> Poll<Result<Confirmation, NotAccepted>> {
        let group = self.output.as_ref().map(|output| &output.group);
        let outbox = &self.inner.server.outbox;

        outbox.try_push(record, Dependents::of_output(group), registration, waker)
    }

    /// Returns the error of a publish that a shutdown has refused.
    fn closed(&self) -> PublishErrorKind {
        let source = Closed::by_shutdown(&self.inner.state.context.runtime);
        PublishErrorKind::Closed { source }
    }

    /// Returns the error of a publish that has waited for `timeout`.
    fn full(&self, partition: u32, timeout: Duration) -> PublishErrorKind {
        let outbox = &self.inner.server.outbox;
        let max_bytes = outbox.exhausted_byte_limit();

        PublishErrorKind::Full {
            topic: outbox.streams.topic.clone(),
            partition,
            reason: Some(PartitionStatus::WaitingForStorage),
            is_byte_limit: max_bytes.is_some(),
            capacity: max_bytes.unwrap_or(outbox.capacity as u64),
            timeout,
            gating_group: None,
            halt: None,
            waits_for_receipts: false,
            source: Backpressure::UNKNOWN_TOPIC,
        }
    }
}
