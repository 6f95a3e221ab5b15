//! Where things lie that will be needed together, so that their cache lines can be asked for at once.
//!
//! Among ten thousand topics nothing is in the cache, and a way of ten pointers is ten waits for memory, one after the other.
//! Who knows the addresses beforehand waits once (jump pointers: Luk and Mowry, ASPLOS 1996). They are numbers, and nothing is
//! ever read through them: one that is out of date costs a line and harms nobody.
#![forbid(unsafe_code)]

use super::hint::prefetch;

/// A cache line, in bytes.
const LINE: usize = 64;
/// How many things a footprint knows of.
const THINGS: usize = 16;
/// How many lines of one thing are asked for at most.
const MOST_LINES: usize = 8;

fn address<T: ?Sized>(of: *const T) -> usize {
    of.cast::<u8>().addr()
}

/// Where one thing lies.
#[derive(Clone, Copy, Debug)]
pub struct Address(usize);

impl Address {
    /// Where `thing` lies now.
    pub fn of<T: ?Sized>(thing: &T) -> Self {
        Self(address(thing))
    }

    /// Asks for so many of its lines, from the one at `offset` bytes on: an instruction each.
    #[inline(always)]
    pub fn fetch(self, offset: usize, lines: usize) {
        (0..lines).for_each(|line| prefetch(self.0.wrapping_add(offset + line * LINE)));
    }
}

/// The lines of a few things of any size.
#[derive(Clone, Debug, Default)]
pub struct Footprint {
    /// Of each the address of its first line, plus the number of its lines.
    things: [usize; THINGS],
    len: usize,
}

impl Footprint {
    /// Adds `thing`, where it lies now.
    #[inline]
    pub fn add<T: ?Sized>(&mut self, thing: &T) {
        self.add_bytes(thing, size_of_val(thing));
    }

    /// The same of what is in an `Arc`, with the counts that lie before it.
    #[inline]
    pub fn add_shared<T>(&mut self, thing: &T) {
        const COUNTS: usize = 2 * size_of::<usize>();
        self.add_bytes(std::ptr::from_ref(thing).wrapping_byte_sub(COUNTS), COUNTS + size_of::<T>());
    }

    /// Adds so many bytes from `from` on. What is too much is left out.
    #[inline]
    pub fn add_bytes<T: ?Sized>(&mut self, from: *const T, bytes: usize) {
        let (from, within) = (address(from), address(from) % LINE);
        if let Some(place) = self.things.get_mut(self.len) {
            *place = from - within + (within + bytes).div_ceil(LINE).min(MOST_LINES);
            self.len += 1;
        }
    }

    /// Forgets all.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Asks for all its lines.
    #[inline]
    pub fn fetch(&self) {
        self.lines().for_each(prefetch);
    }

    fn lines(&self) -> impl Iterator<Item = usize> {
        let of = |thing: usize| (0..thing % LINE).map(move |line| (thing - thing % LINE).wrapping_add(line * LINE));
        self.things[..self.len].iter().copied().flat_map(of)
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::{Footprint, MOST_LINES, THINGS};
    use std::ptr::without_provenance;

    #[test]
    fn a_footprint_has_every_line_that_a_thing_touches_and_leaves_out_what_is_too_much() {
        let mut footprint = Footprint::default();
        for (from, bytes) in [(64, 64), (250, 7), (640, 0)] {
            footprint.add_bytes(without_provenance::<u8>(from), bytes);
        }
        assert_eq!(footprint.lines().collect::<Vec<_>>(), [64, 192, 256]);
        footprint.fetch(); // nothing is mapped there
        footprint.clear();
        (0..=THINGS).for_each(|_| footprint.add(&[0_u8; 4_096]));
        assert_eq!(footprint.lines().count(), THINGS * MOST_LINES);
    }
}
