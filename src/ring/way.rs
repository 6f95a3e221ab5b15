//! Where the words of a ring lie, for who comes to it among thousands and finds none of them in the cache.
#![forbid(unsafe_code)]

use crate::ring::Body;
use crate::ring::tail::Tail;
use crate::sync::ahead::{Address, Footprint};
use std::mem::offset_of;

/// What every publish reads of a ring, but for its slot.
#[derive(Clone, Copy, Debug)]
pub struct Way {
    body: Address,
    tail: Address,
}

impl Way {
    /// Asks for all of it.
    #[inline(always)]
    pub fn fetch(self) {
        self.body.fetch(offset_of!(Body<()>, producing), 1);
        self.tail.fetch(0, 1);
        self.body.fetch(offset_of!(Body<()>, turning), 1);
        self.body.fetch(offset_of!(Body<()>, geometry), 3);
        self.tail.fetch(offset_of!(Tail, first), 1);
    }
}

impl<T> Body<T> {
    /// That of this ring.
    pub fn way(&self) -> Way {
        Way { body: Address::of(self), tail: Address::of(&*self.tail) }
    }

    /// Adds what every reader looks at. Not the producers' own line: they would have to take it back.
    pub(super) fn footprint(&self, to: &mut Footprint) {
        to.add_bytes(&self.turning, size_of::<Self>() - offset_of!(Self, turning));
        to.add(&*self.tail);
    }
}
