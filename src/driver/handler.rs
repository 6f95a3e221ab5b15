//! Calling the user's handlers, for push members, `Consumer::for_each` and `Consumer::run`.

use std::panic::{AssertUnwindSafe, catch_unwind};
#[cfg(feature = "async")]
use std::pin::Pin;
use std::sync::Arc;
#[cfg(feature = "async")]
use std::task::{Context, Poll};

use super::record::Record;
use crate::error::Failure;
use crate::group::{Action, GroupState, Member};
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::unwind;
use crate::trace::{self, Origin};
use crate::wait::CancellationToken;

/// The group and the member of a blocking handler. They are also in its fetcher, but a batch
/// borrows that mutably.
pub(crate) struct HandlerContext {
    pub(super) group: Arc<GroupState>,
    pub(super) member: Arc<Member>,
    /// The token of a consumer, which is checked before each record.
    token: Option<CancellationToken>,
    /// Whether there is a token or a `max_age`. One flag is cheaper to test.
    has_checks: bool,
}

impl HandlerContext {
    pub(super) fn new(
        group: &Arc<GroupState>,
        member: &Arc<Member>,
        token: Option<CancellationToken>,
    ) -> Self {
        Self {
            group: group.clone(),
            member: member.clone(),
            has_checks: token.is_some() || group.topic.max_age.is_some(),
            token,
        }
    }

    /// Returns `true` if a per-record handler needs more than a call and an ack for each record.
    #[inline]
    pub(super) fn needs_checks(&self) -> bool {
        self.has_checks || self.group.topic.tracer.may_have_spans()
    }

    #[inline]
    pub(super) fn is_cancelled(&self) -> bool {
        self.token
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled)
    }

    /// Decides what happens to the records for which the handler has returned `result`.
    #[inline]
    pub(super) fn action_for(&self, result: Result<(), Failure>) -> Action {
        match result {
            Ok(()) => Action::Ack,
            Err(failure) => action_for(failure, &self.group, &self.member),
        }
    }
}

/// Calls a handler, and turns a panic into a failure.
#[inline]
pub(crate) fn call<R>(handler: impl FnOnce() -> Result<R, Failure>) -> Result<R, Failure> {
    catch_unwind(AssertUnwindSafe(handler)).unwrap_or_else(|payload| {
        let failure = Failure::from_panic(&*payload);
        unwind::drop_panic(payload);

        Err(failure)
    })
}

/// Polls a handler's future, and turns a panic into a failure.
#[cfg(feature = "async")]
#[inline]
pub(super) fn poll_call(
    future: Pin<&mut impl Future<Output = Result<(), Failure>>>,
    cx: &mut Context<'_>,
) -> Poll<Result<(), Failure>> {
    match call(|| Ok(future.poll(cx))) {
        Ok(progress) => progress,
        Err(panic) => Poll::Ready(Err(panic)),
    }
}

/// Returns the span in which `member` processes one record.
#[inline]
pub(super) fn span_for_record<T: 'static>(
    group: &GroupState,
    member: &Member,
    record: Record<'_, T>,
) -> trace::Span {
    let tracer = &group.topic.tracer;
    tracer.span_for_record(|| describe(member, record, 1), record.value())
}

/// Returns the fields for the span of a handler call with `count` records.
pub(super) fn describe<'a, T>(
    member: &'a Member,
    first: Record<'a, T>,
    count: usize,
) -> trace::Call<'a> {
    let origin = Origin {
        topic: first.topic(),
        group: &member.group,
        partition: first.partition(),
    };

    trace::Call {
        origin,
        member: &member.name,
        offset: first.offset(),
        count,
        attempt: first.attempt(),
    }
}

/// Decides what happens to the records for which a handler has failed.
///
/// They are nacked, unless a publish of the handler has been interrupted because its member or the
/// broker is stopping. The records have not caused that failure, so they are released and the
/// member stops.
#[cold]
pub(super) fn action_for(failure: Failure, group: &GroupState, member: &Member) -> Action {
    if !member.interrupted.load(Relaxed) {
        return Action::Fail(failure);
    }

    unwind::drop_contained(failure);
    group.stop_refused_member(member);

    Action::Release
}
