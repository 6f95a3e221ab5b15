//! The way from a handle to the ring of a mailbox: see [`ahead`](crate::sync::ahead).
#![forbid(unsafe_code)]

use super::core::Core;
use crate::log::Log;
use crate::ring;
use crate::sync::Arc;
use crate::sync::ahead::Address;

/// Topics of one partition and of this capacity at most are taken for those of which there are thousands.
const SMALL: usize = 256;

/// What a publish reads behind the topic's inside, where each would be found through the one before.
pub(super) struct Way<T> {
    log: [Arc<Log<T>>; 1],
    ring: ring::Way,
}

impl<T: Send + Sync + 'static> Way<T> {
    /// That of a small topic. Others are few and in the cache, and are spared the instructions.
    pub(super) fn of(core: &Core<T>) -> Option<Self> {
        let [log] = &*core.logs else { return None };
        (core.capacity() <= SMALL).then(|| Way { log: [log.clone()], ring: log.ring().way() })
    }

    /// Asks for all of it, and gives the topic's partitions.
    #[inline(always)]
    pub(super) fn fetch(&self, core: &Core<T>) -> &[Arc<Log<T>>] {
        Address::of(core).fetch(0, 2);
        self.ring.fetch();
        Address::of(&*self.log[0]).fetch(0, 4);
        &self.log
    }
}

impl<T> Clone for Way<T> {
    fn clone(&self) -> Self {
        Way { log: self.log.clone(), ring: self.ring }
    }
}
