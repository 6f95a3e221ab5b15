//! Where an event occurs: in which partition, and on which of the broker's threads.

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
