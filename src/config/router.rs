//! Choosing the partition of a value, and hashing its key.

use std::sync::Arc;

use super::partitioner::{Partitioner, RecordKey, xxh3_partition};
use crate::delivery::source::KeyHashes;
use crate::group::{DescribeKey, HashKeys};
use crate::ring::Reader;
use crate::sync::unwind::{self, ContainedArc};

/// The most characters of a key that a waiting record keeps.
pub(crate) const MAX_KEY_NAME_LEN: usize = 128;

/// Extracts a value's key and passes it to [`partition_of`].
pub(crate) type RouteByKey<T> =
    dyn Fn(&T, Option<&dyn Partitioner>, u32) -> Option<u32> + Send + Sync;

/// Returns something about a value's key, or `None` if the value has no key.
type FromKey<T, R> = Box<dyn Fn(&T) -> Option<R> + Send + Sync>;

/// What groups need to know about keys. Each function is compiled for the key's type.
pub(crate) struct KeyFunctions<T> {
    /// For key order and for remote publishes. A collision makes two keys wait for each other.
    pub(crate) hash: FromKey<T, u64>,
    pub(crate) describe: FromKey<T, String>,
}

/// Returns the partition of a key. Without a partitioner this uses the default hash, which can
/// then be inlined for the key's type.
#[inline]
pub(crate) fn partition_of(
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
pub(crate) struct Router<T> {
    pub(crate) partitions: u32,
    /// The level function if the topic has priorities, and otherwise the key function.
    pub(crate) route: Option<ContainedArc<RouteByKey<T>>>,
    pub(crate) keys: Option<ContainedArc<KeyFunctions<T>>>,
    pub(crate) partitioner: ContainedArc<dyn Partitioner>,
    /// Whether the user has chosen the partitioner. If not, it is a `KeyHash`.
    pub(crate) has_custom_partitioner: bool,
}

impl<T> Router<T> {
    /// Returns the value's partition, if that depends only on the value.
    #[inline]
    pub(crate) fn by_key(&self, value: &T) -> Option<u32> {
        if self.partitions == 1 {
            return Some(0);
        }

        let route = self.route.as_ref()?;
        let partitioner = self.has_custom_partitioner.then(|| &*self.partitioner);
        route(value, partitioner, self.partitions)
    }

    /// Returns the value with its partition. Taking it by value lets it stay in registers when
    /// there is one partition, because only the other branch needs its address.
    // When a change elsewhere kept this from being inlined, a publish took twice as long.
    #[inline(always)]
    pub(crate) fn route_owned(&self, value: T) -> (u32, T) {
        if self.partitions == 1 {
            return (0, value);
        }

        let value = std::convert::identity(value);
        (self.route(&value), value)
    }

    #[inline]
    pub(crate) fn route(&self, value: &T) -> u32 {
        self.by_key(value)
            .unwrap_or_else(|| self.partitioner.without_key(self.partitions))
    }

    /// Returns the partition of the first of `len` values, and how many values may go with it.
    #[inline]
    pub(crate) fn route_batch(&self, first: &T, len: u64) -> (u32, u64) {
        let partition = self.route(first);
        let count = if self.partitions == 1 { len } else { 1 };

        (partition, count)
    }
}

impl<T: 'static> Router<T> {
    /// Returns the function that key order needs, if the topic has keys.
    pub(crate) fn hash_keys(&self) -> Option<Arc<HashKeys>> {
        let functions = self.keys.clone()?;

        Some(Arc::new(move |reader: &Reader, keys: &mut KeyHashes| {
            hash_keys(&*functions.hash, reader, keys);
        }))
    }

    /// Returns the function that names the keys of waiting records, if the topic has keys.
    pub(crate) fn describe_key(&self) -> Option<Arc<DescribeKey>> {
        let functions = self.keys.clone()?;

        Some(Arc::new(move |reader: &Reader, offset| {
            let (value, _) = reader.records::<T>()?.get(offset)?;

            key_name(&functions, value).map(Arc::from)
        }))
    }
}

/// Returns the start of a value's key as text, unless it has none or the key function panics.
pub(crate) fn key_name<T>(functions: &KeyFunctions<T>, value: &T) -> Option<String> {
    let name = unwind::contain(|| (functions.describe)(value))??;

    Some(name.chars().take(MAX_KEY_NAME_LEN).collect())
}

/// Hashes the keys of the records that `reader` has borrowed, up to the first one that panics.
fn hash_keys<T: 'static>(key: &dyn Fn(&T) -> Option<u64>, reader: &Reader, keys: &mut KeyHashes) {
    let records = reader.records::<T>();
    let mut records = records.expect("the window has fetched records");
    let mut later_parts = reader.later_parts().iter();

    keys.first_offset = records.offsets().start;
    keys.hashes.clear();

    let result = unwind::contain_with_message(|| {
        loop {
            for offset in records.offsets() {
                let (value, _) = records.get(offset).expect("the record is borrowed");

                // A record without a key waits for no other, so its offset serves as its hash.
                keys.hashes.push(key(value).unwrap_or(offset));
            }

            match later_parts.next().and_then(Reader::records) {
                Some(next) => records = next,
                None => break,
            }
        }
    });

    keys.failure = result.err().map(Arc::from);
}

impl<T> Clone for Router<T> {
    fn clone(&self) -> Self {
        Self {
            route: self.route.clone(),
            keys: self.keys.clone(),
            partitioner: self.partitioner.clone(),
            ..*self
        }
    }
}
