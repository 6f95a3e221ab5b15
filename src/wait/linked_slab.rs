//! A list in the order of arrival, from which any value can be removed in constant time.

/// An empty list keeps the memory for this many values.
const RETAINED_CAPACITY: usize = 64;

/// Identifies a value until it is removed. A later value can then get the same key.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Key(u32);

impl Key {
    /// The link at either end of a list. No node has this index.
    const NONE: Self = Self(u32::MAX);

    #[inline]
    fn index(self) -> usize {
        self.0 as usize
    }

    #[inline]
    fn to_option(self) -> Option<Self> {
        (self != Self::NONE).then_some(self)
    }
}

/// A doubly linked list whose nodes are in one vector, so that adding a value seldom allocates.
pub(super) struct LinkedSlab<T> {
    nodes: Vec<Node<T>>,
    first: Key,
    last: Key,
    /// The first of the nodes that have no value, which are linked by `next`.
    vacant: Key,
}

struct Node<T> {
    value: Option<T>,
    previous: Key,
    next: Key,
}

impl<T> Default for LinkedSlab<T> {
    fn default() -> Self {
        Self {
            nodes: Vec::new(),
            first: Key::NONE,
            last: Key::NONE,
            vacant: Key::NONE,
        }
    }
}

impl<T> LinkedSlab<T> {
    /// Allocates the memory for `count` values.
    pub(super) fn reserve(&mut self, count: usize) {
        self.nodes.reserve(count.saturating_sub(self.nodes.len()));
    }

    #[inline]
    pub(super) fn first(&self) -> Option<Key> {
        self.first.to_option()
    }

    /// Returns the key of the value that has arrived after that of `key`.
    #[inline]
    pub(super) fn next(&self, key: Key) -> Option<Key> {
        self.nodes[key.index()].next.to_option()
    }

    #[inline]
    pub(super) fn get_mut(&mut self, key: Key) -> &mut T {
        let node = &mut self.nodes[key.index()];

        node.value.as_mut().expect("the key is in use")
    }

    /// Adds a value at the end.
    #[inline]
    pub(super) fn push(&mut self, value: T) -> Key {
        if self.vacant == Key::NONE {
            self.add_vacant_node();
        }

        let key = self.vacant;
        let node = &mut self.nodes[key.index()];
        self.vacant = node.next;

        node.value = Some(value);
        node.previous = self.last;
        node.next = Key::NONE;

        match self.nodes.get_mut(self.last.index()) {
            Some(last) => last.next = key,
            None => self.first = key,
        }
        self.last = key;
        key
    }

    #[cold]
    fn add_vacant_node(&mut self) {
        assert!(self.nodes.len() < Key::NONE.index(), "too many waiters");

        self.vacant = Key(self.nodes.len() as u32);
        self.nodes.push(Node {
            value: None,
            previous: Key::NONE,
            next: Key::NONE,
        });
    }

    #[inline]
    pub(super) fn remove(&mut self, key: Key) -> T {
        let node = &mut self.nodes[key.index()];
        let value = node.value.take().expect("the key is in use");
        let Node { previous, next, .. } = *node;

        node.next = self.vacant;
        self.vacant = key;

        match self.nodes.get_mut(previous.index()) {
            Some(node) => node.next = next,
            None => self.first = next,
        }
        match self.nodes.get_mut(next.index()) {
            Some(node) => node.previous = previous,
            None => self.last = previous,
        }

        if self.first == Key::NONE && self.nodes.len() > RETAINED_CAPACITY {
            self.shrink();
        }
        value
    }

    /// Frees the memory that a crowd has needed. The list must be empty.
    #[cold]
    fn shrink(&mut self) {
        self.nodes.clear();
        self.nodes.shrink_to(RETAINED_CAPACITY);
        self.vacant = Key::NONE;
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use std::iter;

    use super::*;

    #[test]
    fn random_removals_keep_the_order_and_an_empty_list_shrinks() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut list = LinkedSlab::default();
        let mut expected = Vec::new();

        for value in 0..1000 {
            expected.push((list.push(value), value));

            if rng.u8(..3) == 0 {
                let (key, value) = expected.remove(rng.usize(..expected.len()));
                assert_eq!(list.remove(key), value);
            }

            let keys = iter::successors(list.first(), |&key| list.next(key));
            assert!(keys.eq(expected.iter().map(|&(key, _)| key)));
        }

        for (key, value) in expected {
            assert_eq!(list.remove(key), value);
        }
        assert!(list.first().is_none());
        assert_eq!(list.nodes.capacity(), RETAINED_CAPACITY);

        let key = list.push(7);
        assert_eq!(*list.get_mut(key), 7);
    }
}
