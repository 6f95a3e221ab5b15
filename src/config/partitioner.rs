//! Record keys, and the partitioners that map them to partitions.

use std::fmt;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use portable_atomic::AtomicU64;
use xxhash_rust::xxh3::xxh3_64;

/// A value that can be used as the key of a record.
///
/// Two keys are the same if their bytes are equal. Strings use their UTF-8 bytes. Integers use
/// their little-endian bytes, with `usize` and `isize` widened to 64 bits, so a key has the same
/// partition on every platform. `None` means that the record has no key.
///
/// # Examples
///
/// ```
/// use ringlog::config::RecordKey;
///
/// struct AccountId(u16);
///
/// impl RecordKey for AccountId {
///     fn with_bytes<R>(&self, f: impl FnOnce(Option<&[u8]>) -> R) -> R {
///         self.0.with_bytes(f)
///     }
/// }
///
/// AccountId(258).with_bytes(|bytes| assert_eq!(bytes, Some(&[2, 1][..])));
/// ```
pub trait RecordKey {
    /// Calls `f` with the bytes of the key, or with `None` if there is no key.
    fn with_bytes<R>(&self, f: impl FnOnce(Option<&[u8]>) -> R) -> R;

    /// Returns the key as an operator sees it among the records that wait for a retry, or `None` if
    /// there is no key.
    ///
    /// An integer is in decimal. By default, bytes appear as text if they are UTF-8 without control
    /// characters, and otherwise in hexadecimal.
    fn describe(&self) -> Option<String> {
        self.with_bytes(|bytes| bytes.map(describe_bytes))
    }
}

fn describe_bytes(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.into(),
        _ => hex(bytes),
    }
}

/// Returns two lowercase hexadecimal digits for each byte.
pub(crate) fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);

    digits
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// Implements `RecordKey` for types whose bytes and text are each given by one expression.
macro_rules! impl_record_key {
    ($($ty:ty),+ => |$key:ident| $bytes:expr, $text:expr) => {$(
        impl RecordKey for $ty {
            #[inline]
            fn with_bytes<R>(&self, f: impl FnOnce(Option<&[u8]>) -> R) -> R {
                let $key = self;
                f(Some($bytes))
            }

            fn describe(&self) -> Option<String> {
                let $key = self;
                Some($text)
            }
        }
    )+};
}

impl_record_key!(str, String => |key| key.as_bytes(), describe_bytes(key.as_bytes()));
impl_record_key!([u8], Vec<u8> => |key| key, describe_bytes(key));
impl_record_key!(u8, u16, u32, u64, u128 => |key| &key.to_le_bytes(), key.to_string());
impl_record_key!(i8, i16, i32, i64, i128 => |key| &key.to_le_bytes(), key.to_string());
impl_record_key!(usize => |key| &(*key as u64).to_le_bytes(), key.to_string());
impl_record_key!(isize => |key| &(*key as i64).to_le_bytes(), key.to_string());

/// Implements `RecordKey` for pointers to a key `K`.
macro_rules! impl_record_key_for_pointer {
    ($($ty:ty),+) => {$(
        impl<K: RecordKey + ?Sized> RecordKey for $ty {
            #[inline]
            fn with_bytes<R>(&self, f: impl FnOnce(Option<&[u8]>) -> R) -> R {
                K::with_bytes(self, f)
            }

            fn describe(&self) -> Option<String> {
                K::describe(self)
            }
        }
    )+};
}

impl_record_key_for_pointer!(&K, Box<K>, Arc<K>);

impl<const N: usize> RecordKey for [u8; N] {
    #[inline]
    fn with_bytes<R>(&self, f: impl FnOnce(Option<&[u8]>) -> R) -> R {
        f(Some(self))
    }
}

impl<K: RecordKey> RecordKey for Option<K> {
    #[inline]
    fn with_bytes<R>(&self, f: impl FnOnce(Option<&[u8]>) -> R) -> R {
        match self {
            Some(key) => key.with_bytes(f),
            None => f(None),
        }
    }

    fn describe(&self) -> Option<String> {
        self.as_ref()?.describe()
    }
}

/// Chooses the partition of each published record.
///
/// The default is [`KeyHash`]. Publishers call a partitioner concurrently. In both methods
/// `partitions` is at least 1, and the result must be less than `partitions`.
///
/// # Examples
///
/// ```
/// use ringlog::config::Partitioner;
///
/// /// Routes by the first byte of the key.
/// struct FirstByte;
///
/// impl Partitioner for FirstByte {
///     fn for_key(&self, key: &[u8], partitions: u32) -> Option<u32> {
///         key.first().map(|&byte| u32::from(byte) % partitions)
///     }
///
///     fn without_key(&self, _partitions: u32) -> u32 {
///         0
///     }
/// }
///
/// assert_eq!(FirstByte.for_key(&[6, 1], 4), Some(2));
/// ```
pub trait Partitioner: Send + Sync + 'static {
    /// Returns the partition for `key`, or `None` to ignore the key and let
    /// [`without_key`](Self::without_key) decide.
    ///
    /// This method must have no side effects and must always return the same result for the same
    /// arguments, because the broker also calls it to look up a partition without publishing.
    fn for_key(&self, key: &[u8], partitions: u32) -> Option<u32>;

    /// Returns the partition for the next record that has no key, or whose key is ignored.
    fn without_key(&self, partitions: u32) -> u32;
}

/// Defines a partitioner that hashes keys with `$partition` and has a fallback for other records.
macro_rules! hash_partitioner {
    ($(#[$docs:meta])* $name:ident, $partition:ident) => {
        $(#[$docs])*
        pub struct $name {
            fallback: Box<dyn Partitioner>,
        }

        impl $name {
            /// Creates a partitioner that uses [`RoundRobin`] for records without a key.
            pub fn new() -> Self {
                Self::with_fallback(RoundRobin::new())
            }

            /// Creates a partitioner that uses `fallback` for records without a key.
            pub fn with_fallback(fallback: impl Partitioner) -> Self {
                Self { fallback: Box::new(fallback) }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::new()
            }
        }

        impl Partitioner for $name {
            #[inline]
            fn for_key(&self, key: &[u8], partitions: u32) -> Option<u32> {
                Some($partition(key, partitions))
            }

            #[inline]
            fn without_key(&self, partitions: u32) -> u32 {
                self.fallback.without_key(partitions)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    };
}

hash_partitioner! {
    /// The default partitioner, which hashes keys with XXH3.
    ///
    /// The partition is `(xxh3_64(key) * partitions) >> 64`. It is the same in every process and on
    /// every platform, and similar keys, such as consecutive integers, are spread like random ones.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::config::presets::Sticky;
    /// use ringlog::config::{KeyHash, Partitioner};
    ///
    /// // Keep consecutive records without a key together.
    /// let partitioner = KeyHash::with_fallback(Sticky::new());
    /// assert_eq!(partitioner.without_key(8), 0);
    /// assert_eq!(partitioner.without_key(8), 0);
    /// ```
    KeyHash, xxh3_partition
}

hash_partitioner! {
    /// A partitioner that computes `crc32(key) % partitions`, with the CRC-32 of zlib.
    ///
    /// Use it to match another system's routing. It spreads consecutive integers less evenly than
    /// [`KeyHash`].
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::config::presets::Crc32;
    /// use ringlog::config::Partitioner;
    ///
    /// assert_eq!(Crc32::new().for_key(b"alice", 4), Some(3));
    /// ```
    Crc32, crc32_partition
}

hash_partitioner! {
    /// A partitioner that computes Java's `Math.floorMod(key.hashCode(), partitions)`.
    ///
    /// It decodes the key as UTF-8, replacing invalid sequences with U+FFFD, and hashes the UTF-16
    /// code units as `String.hashCode` does.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::config::presets::JavaString;
    /// use ringlog::config::Partitioner;
    ///
    /// assert_eq!(JavaString::new().for_key(b"user-a", 2), Some(1));
    /// ```
    JavaString, java_partition
}

/// The partition that [`KeyHash`] chooses for a key.
#[inline]
pub(crate) fn xxh3_partition(key: &[u8], partitions: u32) -> u32 {
    // The general case is a separate function, so that the compiler reduces the hash of a 64-bit
    // key to a few instructions without branches.
    fn hash_any_length(key: &[u8]) -> u64 {
        xxh3_64(key)
    }

    let hash = if key.len() == 8 {
        xxh3_64(key)
    } else {
        hash_any_length(key)
    };

    // This scales the hash to the number of partitions without a division.
    ((u128::from(hash) * u128::from(partitions)) >> 64) as u32
}

fn crc32_partition(key: &[u8], partitions: u32) -> u32 {
    crc32fast::hash(key) % partitions
}

fn java_partition(key: &[u8], partitions: u32) -> u32 {
    i64::from(java_hash_code(key)).rem_euclid(partitions.into()) as u32
}

fn java_hash_code(key: &[u8]) -> i32 {
    let mut hash = 0_i32;
    for unit in String::from_utf8_lossy(key).encode_utf16() {
        hash = hash.wrapping_mul(31).wrapping_add(unit.into());
    }
    hash
}

/// A partitioner that ignores keys and uses each partition in turn, starting with partition 0.
///
/// All publishers of a topic share one rotation.
///
/// # Examples
///
/// ```
/// use ringlog::config::{Partitioner, RoundRobin};
///
/// let partitioner = RoundRobin::new();
/// assert_eq!([(); 4].map(|()| partitioner.without_key(3)), [0, 1, 2, 0]);
/// ```
#[derive(Debug, Default)]
pub struct RoundRobin {
    count: AtomicU64,
}

impl RoundRobin {
    /// Creates a partitioner that starts with partition 0.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Partitioner for RoundRobin {
    #[inline]
    fn for_key(&self, _key: &[u8], _partitions: u32) -> Option<u32> {
        None
    }

    #[inline]
    fn without_key(&self, partitions: u32) -> u32 {
        // Relaxed is enough, because the counter publishes no other data.
        (self.count.fetch_add(1, Ordering::Relaxed) % u64::from(partitions)) as u32
    }
}

/// A partitioner that sends a batch of records without keys to each partition in turn.
///
/// The first batch goes to partition 0. Records with a key are routed as by [`Crc32`]. To route
/// them by the default hash instead, pass this partitioner to [`KeyHash::with_fallback`].
///
/// # Examples
///
/// ```
/// use ringlog::config::presets::Sticky;
/// use ringlog::config::Partitioner;
/// use std::num::NonZeroU32;
///
/// let partitioner = Sticky::with_batch_size(NonZeroU32::new(2).unwrap());
/// assert_eq!([(); 5].map(|()| partitioner.without_key(2)), [0, 0, 1, 1, 0]);
/// ```
#[derive(Debug)]
pub struct Sticky {
    batch_size: NonZeroU32,
    count: AtomicU64,
}

impl Sticky {
    /// Creates a partitioner with a batch size of 16.
    pub fn new() -> Self {
        Self::with_batch_size(const { NonZeroU32::new(16).unwrap() })
    }

    /// Creates a partitioner that moves to the next partition after `batch_size` records.
    pub fn with_batch_size(batch_size: NonZeroU32) -> Self {
        Self {
            batch_size,
            count: AtomicU64::new(0),
        }
    }
}

impl Default for Sticky {
    fn default() -> Self {
        Self::new()
    }
}

impl Partitioner for Sticky {
    #[inline]
    fn for_key(&self, key: &[u8], partitions: u32) -> Option<u32> {
        Some(crc32_partition(key, partitions))
    }

    #[inline]
    fn without_key(&self, partitions: u32) -> u32 {
        // Relaxed is enough, because the counter publishes no other data.
        let batch = self.count.fetch_add(1, Ordering::Relaxed) / u64::from(self.batch_size.get());
        (batch % u64::from(partitions)) as u32
    }
}

#[cfg(test)]
mod tests {

    use std::thread;

    use super::*;

    const NAMES: [&str; 3] = ["alice", "bob", "carol"];

    fn route(partitioner: &dyn Partitioner, key: impl RecordKey, partitions: u32) -> u32 {
        key.with_bytes(|key| partitioner.for_key(key?, partitions))
            .unwrap_or_else(|| partitioner.without_key(partitions))
    }

    #[test]
    fn keys_have_portable_bytes() {
        fn bytes(key: impl RecordKey) -> Option<Vec<u8>> {
            key.with_bytes(|bytes| bytes.map(<[u8]>::to_vec))
        }
        for key in [
            bytes("ab"),
            bytes(String::from("ab")),
            bytes(b"ab"),
            bytes(b"ab".to_vec()),
            bytes(Box::<[u8]>::from(*b"ab")),
            bytes(Some(Arc::<str>::from("ab"))),
            bytes(0x6261_u16),
        ] {
            assert_eq!(key.unwrap(), b"ab");
        }
        assert_eq!(bytes(7_usize), bytes(7_u64));
        assert_eq!(bytes(-7_isize), bytes(-7_i64));
        assert_eq!(bytes(""), Some(Vec::new()));
        assert_eq!(bytes(None::<&str>), None);
    }

    // The constant is the published XXH3 hash of the empty input.
    #[test]
    fn key_hash_is_stable() {
        assert_eq!(
            route(&KeyHash::new(), "", 1 << 16),
            (0x2d06_8005_38d3_94c2_u64 >> 48) as u32
        );
        assert_eq!(
            route(&KeyHash::new(), 7_u64, 1 << 16),
            (xxh3_64(&7_u64.to_le_bytes()) >> 48) as u32
        );
    }

    #[test]
    fn crc32_matches_zlib() {
        let crc = Crc32::new();
        assert_eq!(
            NAMES.map(|key| route(&crc, key, u32::MAX)),
            [663_665_735, 4_123_767_104, 1_782_484_163]
        );
        assert_eq!(NAMES.map(|key| route(&crc, key, 2)), [1, 0, 1]);
        assert_eq!(NAMES.map(|key| route(&crc, key, 4)), [3, 0, 3]);
        assert_eq!(["user-a", "user-b"].map(|key| route(&crc, key, 2)), [0, 0]);
    }

    #[test]
    fn java_string_matches_hash_code_and_floor_mod() {
        let java = JavaString::new();
        assert_eq!(java_hash_code(b"user-a"), -836_031_777);
        assert_eq!(java_hash_code("\u{1f600}".as_bytes()), 0xd83d * 31 + 0xde00);
        assert_eq!(java_hash_code(&[0xff]), 0xfffd);
        assert_eq!(["user-a", "user-b"].map(|key| route(&java, key, 2)), [1, 0]);
        assert_eq!(route(&java, "user-a", 10), 3);
        assert_eq!(NAMES.map(|key| route(&java, key, 2)), [0, 1, 1]);
    }

    #[test]
    fn records_without_key_use_fallback() {
        let keyless =
            |partitioner: &dyn Partitioner| [None::<u8>; 4].map(|key| route(partitioner, key, 3));
        for partitioner in [
            &KeyHash::new() as &dyn Partitioner,
            &Crc32::new(),
            &JavaString::new(),
        ] {
            route(partitioner, "a key does not advance the rotation", 3);
            assert_eq!(keyless(partitioner), [0, 1, 2, 0]);
        }
        assert_eq!(keyless(&Crc32::with_fallback(Sticky::new())), [0; 4]);
    }

    #[test]
    fn round_robin_ignores_keys_and_is_shared() {
        let partitioner = RoundRobin::new();
        assert_eq!(
            ["key"; 3].map(|key| route(&partitioner, key, 200)),
            [0, 1, 2]
        );
        let mut used = thread::scope(|scope| {
            let threads = [(); 2]
                .map(|()| scope.spawn(|| ["key"; 100].map(|key| route(&partitioner, key, 200))));
            threads.map(|thread| thread.join().unwrap()).concat()
        });
        used.sort_unstable();
        assert_eq!(used, Vec::from_iter(0..200));
    }

    #[test]
    fn sticky_fills_batches_and_hashes_keys() {
        let sticky = Sticky::new();
        assert_eq!(NAMES.map(|key| route(&sticky, key, 4)), [3, 0, 3]);
        assert_eq!(
            [(); 48].map(|()| sticky.without_key(2)),
            [[0; 16], [1; 16], [0; 16]].as_flattened()
        );
    }
}
