//! The full topics that are holding a group up. Only the diagnosis of a stall reads them.

use crate::error::refusal::Backpressure;
use crate::position::Position;
use crate::sync::Mutex;

#[derive(Default)]
pub(crate) struct FullTopics(Mutex<State>);

#[derive(Default)]
struct State {
    /// The topic of each publish that is waiting for capacity on behalf of the group.
    waiting: Vec<Backpressure>,
    /// The record that was deferred last, and the topic that refused its output.
    deferred: Option<Box<(Position, Backpressure)>>,
}

impl FullTopics {
    /// Makes room for a few waits.
    pub(super) fn reserve(&self) {
        self.0.lock().waiting.reserve(1);
    }

    pub(super) fn begin_wait(&self, topic: &Backpressure) {
        self.0.lock().waiting.push(topic.clone());
    }

    pub(super) fn end_wait(&self, topic: &Backpressure) {
        let waiting = &mut self.0.lock().waiting;
        let index = waiting.iter().position(|other| other.is_same_topic(topic));

        waiting.swap_remove(index.expect("the wait has begun"));
    }

    pub(super) fn note_deferral(&self, record: Position, topic: &Backpressure) {
        self.0.lock().deferred = Some(Box::new((record, topic.clone())));
    }

    /// Returns the topics in which the group's publishes are waiting.
    #[cfg(feature = "admin")]
    pub(crate) fn waiting(&self) -> Vec<Backpressure> {
        self.0.lock().waiting.clone()
    }

    /// Returns the record that was deferred last, and the topic that refused its output.
    #[cfg(feature = "admin")]
    pub(crate) fn last_deferral(&self) -> Option<(Position, Backpressure)> {
        self.0.lock().deferred.as_deref().cloned()
    }
}
