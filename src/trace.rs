//! Events and spans for the `tracing` feature. The crate's documentation lists them.
//!
//! Without the feature, every function here is empty and every type has no size, so callers need no
//! `cfg`.
//!
//! A subscriber is user code, so callers must hold no lock and no unpublished claim. This module
//! contains the subscriber's panics, keeps it from recursing, and keeps it off the timer thread.
#![cfg_attr(
    not(feature = "tracing"),
    allow(unused, reason = "the function bodies are absent")
)]

use std::error::Error;
use std::marker::PhantomData;
use std::sync::Arc;

#[cfg(feature = "tracing")]
use {
    subscriber::{Contained, emit, emit_off_timer, is_enabled},
    tracing::{Level, debug, info, trace_span, warn},
};

use crate::types::failure::Failure;
use crate::types::stats::{CloseReport, PartitionStatus};
use crate::types::storage::StorageError;

/// The name of the timer's thread, on which no subscriber is called.
pub(crate) const TIMER_THREAD: &str = "ringlog-timer";
/// The name of the task that appends a topic's delayed records.
pub(crate) const DELAY_THREAD: &str = "ringlog-delay";

/// The partition of a group that an event is about.
#[derive(Clone, Copy)]
pub(crate) struct Origin<'a> {
    pub(crate) topic: &'a str,
    pub(crate) group: &'a str,
    pub(crate) partition: u32,
}

/// Carries the data for events out of a critical section.
#[derive(Clone, Debug)]
pub(crate) struct List<T>(#[cfg(feature = "tracing")] Vec<T>, PhantomData<T>);

impl<T> Default for List<T> {
    fn default() -> Self {
        Self(
            #[cfg(feature = "tracing")]
            Vec::new(),
            PhantomData,
        )
    }
}

impl<T> List<T> {
    #[inline(always)]
    pub(crate) fn push_with(&mut self, item: impl FnOnce() -> T) {
        #[cfg(feature = "tracing")]
        self.0.push(item());
    }

    #[inline(always)]
    pub(crate) fn for_each(self, report: impl FnMut(T)) {
        #[cfg(feature = "tracing")]
        self.0.into_iter().for_each(report);
    }
}

#[inline]
pub(crate) fn dead_letter(
    Origin {
        topic,
        group,
        partition,
    }: Origin<'_>,
    offset: u64,
    attempts: u32,
    kind: &str,
    error: &(dyn Error + Send + Sync + 'static),
) {
    #[cfg(feature = "tracing")]
    emit(|| {
        warn!(
            target: "ringlog::dead_letter",
            topic, group, partition, offset, attempts, kind, error, "record dead-lettered"
        );
    });
}

#[inline]
pub(crate) fn storage_failed(error: &StorageError) {
    #[cfg(feature = "tracing")]
    emit(|| tracing::error!(target: "ringlog::storage", %error, "storage failed"));
}

/// Reports that the unsettled records from `offset` on have failed and will be retried.
#[inline]
pub(crate) fn retry(
    Origin {
        topic,
        group,
        partition,
    }: Origin<'_>,
    offset: u64,
    error: &Failure,
) {
    #[cfg(feature = "tracing")]
    emit(|| {
        debug!(
            target: "ringlog::retry", topic, group, partition, offset, %error,
            "retry scheduled"
        );
    });
}

/// Reports the gaps of one member in one partition.
#[derive(Default)]
pub(crate) struct Gaps {
    #[cfg(feature = "tracing")]
    has_warned: bool,
}

impl Gaps {
    /// Reports that `count` records were lost before the one at `offset`.
    #[inline]
    pub(crate) fn report(&mut self, origin: Origin<'_>, member: &str, offset: u64, count: u64) {
        #[cfg(feature = "tracing")]
        emit(|| {
            let Origin {
                topic,
                group,
                partition,
            } = origin;
            // A member that is too slow can find a gap before every delivery.
            match std::mem::replace(&mut self.has_warned, true) {
                false => warn!(
                    target: "ringlog::gap",
                    topic, group, partition, member, offset, count, "records lost"
                ),
                true => debug!(
                    target: "ringlog::gap",
                    topic, group, partition, member, offset, count, "records lost"
                ),
            }
        });
    }
}

#[inline]
pub(crate) fn lease_expired(origin: Origin<'_>, member: Option<&str>, offset: u64, count: u64) {
    #[cfg(feature = "tracing")]
    emit_off_timer(Level::WARN, origin, [member], move |origin, [member]| {
        let Origin {
            topic,
            group,
            partition,
        } = origin;
        warn!(
            target: "ringlog::lease",
            topic, group, partition, member, offset, count, "lease expired"
        );
    });
}

#[inline]
pub(crate) fn partition_assigned(origin: Origin<'_>, from: Option<&str>, to: Option<&str>) {
    // Every short-lived subscription gets its partitions and gives them up, which is routine.
    #[cfg(feature = "tracing")]
    match from.and(to) {
        Some(_) => emit_off_timer(Level::INFO, origin, [from, to], |origin, [from, to]| {
            let Origin {
                topic,
                group,
                partition,
            } = origin;
            info!(
                target: "ringlog::rebalance",
                topic, group, partition, from, to, "partition reassigned"
            );
        }),
        None => emit_off_timer(Level::DEBUG, origin, [from, to], |origin, [from, to]| {
            let Origin {
                topic,
                group,
                partition,
            } = origin;
            debug!(
                target: "ringlog::rebalance",
                topic, group, partition, from, to, "partition reassigned"
            );
        }),
    }
}

/// `gating` finds the group that is furthest behind, and is called only if the event is enabled.
#[inline]
pub(crate) fn publisher_blocked(
    topic: &str,
    partition: u32,
    gating: impl Fn() -> Option<(Option<Arc<str>>, PartitionStatus)>,
) {
    #[cfg(feature = "tracing")]
    emit(|| {
        let gating = std::cell::LazyCell::new(gating);
        debug!(
            target: "ringlog::publish",
            topic,
            partition,
            group = gating.as_ref().and_then(|(group, _)| group.as_deref()),
            reason = gating.as_ref().map(|(_, status)| tracing::field::display(status)),
            "publisher blocked"
        );
    });
}

#[inline]
pub(crate) fn closing() {
    #[cfg(feature = "tracing")]
    emit(|| info!(target: "ringlog::close", "broker closing"));
}

#[inline]
pub(crate) fn closed(report: &CloseReport) {
    #[cfg(feature = "tracing")]
    emit(|| {
        if report.is_drained() && report.running_members.is_empty() {
            info!(target: "ringlog::close", "broker closed");
            return;
        }

        warn!(
            target: "ringlog::close",
            unacked = report.unacked(),
            delayed = report.delayed.iter().map(|(_, count)| count).sum::<u64>(),
            running_members = report.running_members.len(),
            store_errors = report.store_errors.len(),
            "broker closed with unfinished work"
        );
    });
}

/// The records of one handler call.
pub(crate) struct Call<'a> {
    pub(crate) origin: Origin<'a>,
    pub(crate) member: &'a str,
    pub(crate) count: usize,
    /// The offset of the first record.
    pub(crate) offset: u64,
    /// The attempt of the first record.
    pub(crate) attempt: u32,
}

/// The span of one handler call.
pub(crate) struct Span {
    #[cfg(feature = "tracing")]
    inner: Contained<tracing::Span>,
}

impl Span {
    /// Returns `false` if no subscriber wants the level of these spans.
    #[inline(always)]
    pub(crate) fn may_be_enabled() -> bool {
        #[cfg(feature = "tracing")]
        return is_enabled(Level::TRACE);
        #[cfg(not(feature = "tracing"))]
        false
    }

    /// Calls `describe` only if a subscriber may want the span.
    #[inline(always)]
    pub(crate) fn new<'a>(describe: impl FnOnce() -> Call<'a>) -> Self {
        Self {
            #[cfg(feature = "tracing")]
            inner: if Self::may_be_enabled() {
                new_span(describe())
            } else {
                Contained(None)
            },
        }
    }

    /// Runs `f` inside the span.
    #[inline(always)]
    pub(crate) fn in_scope<R>(&self, f: impl FnOnce() -> R) -> R {
        #[cfg(feature = "tracing")]
        let _entered = Contained(self.inner.0.as_ref().and_then(|span| emit(|| span.enter())));
        f()
    }
}

#[cfg(feature = "tracing")]
#[cold]
fn new_span(
    Call {
        origin,
        member,
        count,
        offset,
        attempt,
    }: Call<'_>,
) -> Contained<tracing::Span> {
    let Origin {
        topic,
        group,
        partition,
    } = origin;
    Contained(emit(|| {
        trace_span!(
            target: "ringlog::delivery",
            "delivery", topic, group, partition, member, offset, count, attempt
        )
    }))
}

/// The ways to call a subscriber safely.
#[cfg(feature = "tracing")]
mod subscriber {
    use std::cell::{Cell, OnceCell};
    use std::sync::mpsc::{self, SyncSender};
    use std::thread;

    use tracing::Level;
    use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};

    use super::{Origin, TIMER_THREAD};
    use crate::sync::unwind;

    /// The most events from one timer thread that can wait for a slow subscriber.
    const MAX_QUEUED: usize = 1024;

    type Event = Box<dyn FnOnce() + Send>;

    thread_local! {
        /// Whether this thread is in a call from this module to the subscriber.
        static IN_SUBSCRIBER: Cell<bool> = const { Cell::new(false) };
        /// A timer thread's queue of events. The thread that reads it exits after the timer does.
        static QUEUE: OnceCell<SyncSender<Event>> = const { OnceCell::new() };
    }

    /// Returns `false` if no subscriber wants this level. It does not call any subscriber.
    #[inline(always)]
    pub(super) fn is_enabled(level: Level) -> bool {
        level <= STATIC_MAX_LEVEL && level <= LevelFilter::current()
    }

    fn contain<R>(call: impl FnOnce() -> R) -> Option<R> {
        let outer = IN_SUBSCRIBER.replace(true);
        let result = unwind::contain(call);
        IN_SUBSCRIBER.set(outer);
        result
    }

    /// Calls the subscriber, unless the subscriber has itself caused the event.
    #[cold]
    pub(super) fn emit<R>(call: impl FnOnce() -> R) -> Option<R> {
        if IN_SUBSCRIBER.get() {
            None
        } else {
            contain(call)
        }
    }

    /// Emits an event that can occur on the timer thread, which must not run user code. A timer
    /// without a thread of its own already shares one with user code, and emits the event itself.
    pub(super) fn emit_off_timer<const N: usize>(
        level: Level,
        origin: Origin<'_>,
        members: [Option<&str>; N],
        event: impl FnOnce(Origin<'_>, [Option<&str>; N]) + Send + 'static,
    ) {
        if !is_enabled(level) {
            return;
        }
        if unwind::contain(thread::current).is_none_or(|t| t.name() != Some(TIMER_THREAD)) {
            emit(|| event(origin, members));
            return;
        }
        let (topic, group) = (origin.topic.to_owned(), origin.group.to_owned());
        let (partition, members) = (
            origin.partition,
            members.map(|name| name.map(str::to_owned)),
        );
        let event = Box::new(move || {
            let origin = Origin {
                topic: &topic,
                group: &group,
                partition,
            };
            event(origin, members.each_ref().map(Option::as_deref));
        });
        // If the queue is full, or its thread could not be started, the event is discarded.
        let _ = QUEUE.try_with(|queue| queue.get_or_init(start_thread).try_send(event));
    }

    fn start_thread() -> SyncSender<Event> {
        let (sender, events) = mpsc::sync_channel::<Event>(MAX_QUEUED);
        let builder = thread::Builder::new().name("ringlog-events".to_owned());
        let _ = builder.spawn(|| events.into_iter().for_each(|event| _ = emit(event)));
        sender
    }

    /// A value whose destructor calls the subscriber.
    pub(super) struct Contained<T>(pub(super) Option<T>);

    impl<T> Drop for Contained<T> {
        #[inline(always)]
        fn drop(&mut self) {
            #[cold]
            fn drop_value<T>(value: &mut Option<T>) {
                contain(|| drop(value.take()));
            }

            if self.0.is_some() {
                drop_value(&mut self.0);
            }
        }
    }
}
