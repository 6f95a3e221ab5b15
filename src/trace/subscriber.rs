//! The ways to call a subscriber safely.
use std::cell::{Cell, OnceCell};
use std::sync::mpsc::{self, SyncSender};
use std::thread;

use tracing::Level;
use tracing::level_filters::{LevelFilter, STATIC_MAX_LEVEL};

use super::origin::{Origin, TIMER_THREAD};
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
#[inline]
pub(super) fn is_enabled(level: Level) -> bool {
    level <= STATIC_MAX_LEVEL && level <= LevelFilter::current()
}

/// Calls the subscriber and contains its panic. Events that it causes are discarded.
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

    // `thread::current` can panic while the thread is exiting.
    let thread = unwind::contain(thread::current);
    let is_timer = thread.is_some_and(|thread| thread.name() == Some(TIMER_THREAD));
    if !is_timer {
        emit(|| event(origin, members));
        return;
    }

    // Another thread emits the event later, so it must own its data.
    let topic = origin.topic.to_owned();
    let group = origin.group.to_owned();
    let partition = origin.partition;
    let members = members.map(|name| name.map(str::to_owned));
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

    // If the thread cannot start, the receiver is dropped and every send fails.
    let builder = thread::Builder::new().name("ringlog-events".to_owned());
    let _ = builder.spawn(|| {
        for event in events {
            emit(event);
        }
    });

    sender
}

/// A value whose destructor calls the subscriber.
pub(super) struct Contained<T>(pub(super) Option<T>);

impl<T> Default for Contained<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> Drop for Contained<T> {
    #[inline]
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
