//! A topic's list of the blocked calls that hold up its groups.
//!
//! [Deadlock detection](super::deadlock) defines the calls and follows these lists from topic to
//! topic. A call refers to groups, which refer to their topic's list, so the list does not name the
//! type of a call. Every method must be used with the same type.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use crate::sync::Mutex;

const ONE_TYPE: &str = "all blocked calls have the same type";

/// The blocked calls that hold up a group of one topic, by address.
#[derive(Default)]
pub(crate) struct BlockedCalls(Mutex<BTreeMap<usize, Arc<dyn Any + Send + Sync>>>);

impl BlockedCalls {
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Adds a call, unless the list has it.
    pub(super) fn insert<C: Any + Send + Sync>(&self, call: &Arc<C>) {
        self.0.lock().insert(address(call), call.clone());
    }

    /// Removes a call. The caller's reference keeps it alive, so nothing is dropped under the lock.
    pub(super) fn remove<C>(&self, call: &Arc<C>) {
        self.0.lock().remove(&address(call));
    }

    pub(super) fn contains<C>(&self, call: &Arc<C>) -> bool {
        self.0.lock().contains_key(&address(call))
    }

    /// Calls `visit` for each call, while the list is locked.
    pub(super) fn visit<C: Any>(&self, mut visit: impl FnMut(&C)) {
        for call in self.0.lock().values() {
            visit(call.downcast_ref().expect(ONE_TYPE));
        }
    }

    /// Returns a copy of the list.
    pub(super) fn to_vec<C: Any + Send + Sync>(&self) -> Vec<Arc<C>> {
        self.0
            .lock()
            .values()
            .map(|call| call.clone().downcast().expect(ONE_TYPE))
            .collect()
    }
}

/// Returns a number that identifies a value for as long as it lives.
pub(super) fn address<T>(value: &Arc<T>) -> usize {
    Arc::as_ptr(value).addr()
}
