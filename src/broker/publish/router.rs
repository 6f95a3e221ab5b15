//! Choosing the partition of a value, and hashing its key.

use std::sync::Arc;

use crate::broker::partitioner::{Partitioner, RecordKey, xxh3_partition};
use crate::group::HashKeys;
use crate::ring::Reader;
use crate::source::KeyHashes;
use crate::sync::unwind::{self, ContainedArc};

/// The hashes of keys are below this number. A record without a key adds its offset to it, to get a
/// hash that no other record has.
const FIRST_UNIQUE_HASH: u64 = 1 << 32;

/// Extracts a value's key and passes it to [`partition_of`].
pub(in crate::broker) type RouteByKey<T> =
    dyn Fn(&T, Option<&dyn Partitioner>, u32) -> Option<u32> + Send + Sync;

/// Returns a 128-bit hash of a value's key, or `None` if the value has no key.
pub(in crate::broker) type DigestKey<T> = dyn Fn(&T) -> Option<u128> + Send + Sync;

/// Returns the partition of a key. Without a partitioner this uses the default hash, which can
/// then be inlined for the key's type.
#[inline]
pub(in crate::broker) fn partition_of(
    key: &(impl RecordKey + ?Sized),
    partitioner: Option<&dyn Partitioner>,
    partitions: u32,
) -> Option<u32> {
    key.with_bytes(|key| match partitioner {
        Some(partitioner) => partitioner.for_key(key?, partitions),
        None => Some(xxh3_partition(key?, partitions)),
    })
}

/// Chooses the partition of a value.
pub(in crate::broker) struct Router<T> {
    pub(in crate::broker) partitions: u32,
    /// The level function if the topic has priorities, and otherwise `key`.
    pub(in crate::broker) route: Option<ContainedArc<RouteByKey<T>>>,
    pub(in crate::broker) key: Option<ContainedArc<RouteByKey<T>>>,
    pub(in crate::broker) key_digest: Option<ContainedArc<DigestKey<T>>>,
    pub(in crate::broker) partitioner: ContainedArc<dyn Partitioner>,
    /// Whether the user has chosen the partitioner. If not, it is a `KeyHash`.
    pub(in crate::broker) has_custom_partitioner: bool,
}

impl<T> Router<T> {
    /// Returns the value's partition, if that depends only on the value.
    #[inline]
    pub(in crate::broker) fn by_key(&self, value: &T) -> Option<u32> {
        if self.partitions == 1 {
            return Some(0);
        }

        let route = self.route.as_ref()?;
        let partitioner = self.has_custom_partitioner.then(|| &*self.partitioner);
        route(value, partitioner, self.partitions)
    }

    /// Returns the value with its partition. Taking it by value lets it stay in registers when
    /// there is one partition, because only the other branch needs its address.
    #[inline]
    pub(in crate::broker) fn route_owned(&self, value: T) -> (u32, T) {
        if self.partitions == 1 {
            return (0, value);
        }

        let value = std::convert::identity(value);
        (self.route(&value), value)
    }

    #[inline]
    pub(in crate::broker) fn route(&self, value: &T) -> u32 {
        self.by_key(value)
            .unwrap_or_else(|| self.partitioner.without_key(self.partitions))
    }

    /// Returns the partition of the first of `len` values, and how many values may go with it.
    #[inline]
    pub(in crate::broker) fn route_batch(&self, first: &T, len: u64) -> (u32, u64) {
        let partition = self.route(first);
        let count = if self.partitions == 1 { len } else { 1 };

        (partition, count)
    }
}

impl<T: 'static> Router<T> {
    /// Returns the function that key order needs, if the topic has keys.
    pub(in crate::broker) fn hash_keys(&self) -> Option<Arc<HashKeys>> {
        let key = self.key.clone()?;

        Some(Arc::new(move |reader: &Reader, keys: &mut KeyHashes| {
            hash_keys(&*key, reader, keys);
        }))
    }
}

/// Hashes the keys of the records that `reader` has borrowed, up to the first one that panics.
fn hash_keys<T: 'static>(key: &RouteByKey<T>, reader: &Reader, keys: &mut KeyHashes) {
    let records = reader.records::<T>();
    let records = records.expect("the window has fetched records");

    let offsets = records.offsets();
    keys.first_offset = offsets.start;
    keys.hashes
        .resize((offsets.end - offsets.start) as usize, 0);

    let mut hashed = 0;
    let result = unwind::contain_with_message(|| {
        for (offset, hash) in offsets.zip(&mut keys.hashes) {
            let (value, _) = records.get(offset).expect("the record is borrowed");

            // A key's partition among as many as possible serves as its hash.
            *hash = key(value, None, u32::MAX).map_or(FIRST_UNIQUE_HASH + offset, u64::from);
            hashed += 1;
        }
    });

    keys.hashes.truncate(hashed);
    keys.failure = result.err().map(Arc::from);
}

impl<T> Clone for Router<T> {
    fn clone(&self) -> Self {
        Self {
            route: self.route.clone(),
            key: self.key.clone(),
            key_digest: self.key_digest.clone(),
            partitioner: self.partitioner.clone(),
            ..*self
        }
    }
}
