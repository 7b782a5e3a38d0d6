//! Partitioners, which choose the partition for a record.
//!
//! ```text
//!   Record::partition(n)           always n
//!   key, DefaultPartitioner        (murmur2(key) & 0x7fffffff) % partitions
//!   key, KeySpreadPartitioner      round-robin over n partitions, starting at the default one
//!   no key                         the sticky partition, which switches after about one batch
//! ```
//!
//! [`DefaultPartitioner`] must map keys exactly as Kafka's producer does, so that both can write to the same topic.

use std::fmt;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::util::collections::SortedSet;

/// Chooses the partition for records that do not specify one (Kafka: `partitioner.class`).
///
/// ```
/// use taffrail::producer::{DefaultPartitioner, Partitioner, PartitionerContext};
///
/// /// Reserves partition 0 for the head office, and hashes other keys to the remaining partitions.
/// #[derive(Debug)]
/// struct HeadOffice;
///
/// impl Partitioner for HeadOffice {
///     fn partition(&self, context: &PartitionerContext<'_>) -> u32 {
///         let partitions = context.partitions - 1;
///         match context.key {
///             Some(b"head-office") => 0,
///             _ if partitions == 0 => 0,
///             _ => {
///                 let mut others = *context;
///                 others.partitions = partitions;
///                 1 + DefaultPartitioner.partition(&others) % partitions
///             }
///         }
///     }
/// }
///
/// let key = Some(b"head-office".as_slice());
/// let context = PartitionerContext::new("sales", key, 8);
/// assert_eq!(HeadOffice.partition(&context), 0);
/// ```
#[doc(alias = "partitioner.class")]
pub trait Partitioner: Send + Sync + fmt::Debug + 'static {
    /// Returns a zero-based partition index. If it is out of range, `send` fails with
    /// [`Error::UnknownPartition`](crate::Error::UnknownPartition).
    ///
    /// This is called on the sending thread once per record, and again if the sticky partition switches during the
    /// send.
    fn partition(&self, context: &PartitionerContext<'_>) -> u32;
}

/// The record and topic information passed to a [`Partitioner`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct PartitionerContext<'a> {
    /// The topic name.
    pub topic: &'a str,
    /// The record's key, if any. An empty key is distinct from no key.
    pub key: Option<&'a [u8]>,
    /// The record's value, or `None` for a tombstone.
    pub value: Option<&'a [u8]>,
    /// The topic's partition count, which is at least 1.
    pub partitions: u32,
    /// The current partition for records without a key (KIP-794). It switches after the partitioner has sent about one
    /// batch to it, with or without keys. It avoids partitions that lack a leader or enough in-sync replicas.
    pub sticky_partition: u32,
}

impl<'a> PartitionerContext<'a> {
    /// Creates the context for a record without a value. The sticky partition is 0.
    #[must_use]
    pub const fn new(topic: &'a str, key: Option<&'a [u8]>, partitions: u32) -> Self {
        Self { topic, key, value: None, partitions, sticky_partition: 0 }
    }

    /// Returns the partition that the key hashes to, or the sticky partition if there is no key.
    fn default_partition(&self) -> u32 {
        let Some(key) = self.key else { return self.sticky_partition };
        (murmur2(key) & 0x7fff_ffff) % self.partitions.max(1)
    }
}

/// Kafka's default partitioner. It hashes the key, and uses the sticky partition for records without one.
///
/// A key maps to the same partition as long as the partition count does not change. Growing from 8 to 10 partitions
/// moves 80% of the keys, and growing from 8 to 16 moves half.
///
/// ```
/// use taffrail::producer::{DefaultPartitioner, Partitioner, PartitionerContext};
/// let mut context = PartitionerContext::new("orders", Some(b"abc"), 10);
/// context.sticky_partition = 3;
/// assert_eq!(DefaultPartitioner.partition(&context), 7);
/// context.key = None;
/// assert_eq!(DefaultPartitioner.partition(&context), 3);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct DefaultPartitioner;

impl Partitioner for DefaultPartitioner {
    #[inline]
    fn partition(&self, context: &PartitionerContext<'_>) -> u32 {
        context.default_partition()
    }
}

/// A partitioner that spreads hot keys over several partitions, at the cost of per-key ordering.
///
/// A key's records are sent round-robin to consecutive partitions, starting at the one that [`DefaultPartitioner`]
/// chooses. Records without a key use the sticky partition.
///
/// The topic and key are hashed to one of 4,096 round-robin counters, so different keys may share a counter.
///
/// ```
/// use taffrail::producer::{KeySpreadPartitioner, Partitioner, PartitionerContext};
/// let spread = KeySpreadPartitioner::new(3).only_keys(["abc"]);
/// let hot = PartitionerContext::new("orders", Some(b"abc"), 10);
/// assert_eq!([(); 4].map(|()| spread.partition(&hot)), [7, 8, 9, 7]);
/// let other = PartitionerContext::new("orders", Some(b"21"), 10);
/// assert_eq!(spread.partition(&other), spread.partition(&other));
/// ```
pub struct KeySpreadPartitioner {
    partitions_per_key: u32,
    /// The keys to spread, or `None` for all keys.
    keys: Option<SortedSet<Box<[u8]>>>,
    counters: Box<[AtomicU32]>,
}

impl fmt::Debug for KeySpreadPartitioner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeySpreadPartitioner")
            .field("partitions_per_key", &self.partitions_per_key)
            .finish_non_exhaustive()
    }
}

/// The number of round-robin counters. Must be a power of two.
const COUNTER_SLOTS: u32 = 4096;

impl KeySpreadPartitioner {
    /// Creates a partitioner that spreads each key over `partitions` partitions, or over all of them if the topic has
    /// fewer. 0 is treated as 1.
    #[must_use]
    pub fn new(partitions: u32) -> Self {
        let counters = (0..COUNTER_SLOTS).map(|_| AtomicU32::new(0)).collect();
        Self { partitions_per_key: partitions.max(1), keys: None, counters }
    }

    /// Restricts spreading to `keys`. Other keys use their default partition. Repeated calls add to the set.
    #[must_use]
    pub fn only_keys<K: AsRef<[u8]>>(mut self, keys: impl IntoIterator<Item = K>) -> Self {
        let keys = keys.into_iter().map(|key| key.as_ref().into());
        self.keys.get_or_insert_default().extend(keys);
        self
    }

    fn spreads_key(&self, key: &[u8]) -> bool {
        self.keys.as_ref().is_none_or(|keys| keys.contains(key))
    }

    /// Increments the key's round-robin counter and returns its previous value.
    fn next_count(&self, topic: &str, key: &[u8]) -> u32 {
        // The low bits of the hash select the partition, so use the high bits for the counter.
        let mixed = (murmur2(key) ^ murmur2(topic.as_bytes())).wrapping_mul(0x9e37_79b1);
        let slot = mixed >> (32 - COUNTER_SLOTS.trailing_zeros());
        self.counters[slot as usize].fetch_add(1, Ordering::Relaxed)
    }
}

impl Partitioner for KeySpreadPartitioner {
    fn partition(&self, context: &PartitionerContext<'_>) -> u32 {
        let base = context.default_partition();
        let Some(key) = context.key else { return base };
        if !self.spreads_key(key) {
            return base;
        }
        let partitions = context.partitions.max(1);
        let width = self.partitions_per_key.min(partitions);
        let distance = self.next_count(context.topic, key) % width;
        let index = (u64::from(base) + u64::from(distance)) % u64::from(partitions);
        // The index is below the partition count, so it fits in a `u32`.
        u32::try_from(index).unwrap_or(base)
    }
}

/// Returns the hash that Kafka's producer uses for keys: 32-bit murmur2 with the seed `0x9747b28c`.
///
/// Kafka's result is signed, and equals `murmur2(bytes).cast_signed()`.
pub(super) fn murmur2(bytes: &[u8]) -> u32 {
    const SEED: u32 = 0x9747_b28c;
    const M: u32 = 0x5bd1_e995;
    // Kafka uses a 32-bit length.
    #[expect(clippy::cast_possible_truncation, reason = "record keys are shorter than 2^31 bytes")]
    let mut hash = SEED ^ bytes.len() as u32;
    let (words, tail) = bytes.as_chunks::<4>();
    for word in words {
        let mut word = u32::from_le_bytes(*word).wrapping_mul(M);
        word ^= word >> 24;
        hash = hash.wrapping_mul(M) ^ word.wrapping_mul(M);
    }
    if !tail.is_empty() {
        let mut last_word = [0; 4];
        last_word[..tail.len()].copy_from_slice(tail);
        hash ^= u32::from_le_bytes(last_word);
        hash = hash.wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ (hash >> 15)
}

#[cfg(test)]
mod tests {
    use super::{DefaultPartitioner, KeySpreadPartitioner, Partitioner, PartitionerContext, murmur2};

    fn context(key: Option<&[u8]>, partitions: u32) -> PartitionerContext<'_> {
        PartitionerContext { topic: "orders", key, value: None, partitions, sticky_partition: 4 }
    }

    #[test]
    fn murmur2_matches_kafka() {
        for (key, hash) in [
            ("", 275_646_681),
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ] {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), hash, "{key:?}");
        }
    }

    #[test]
    fn masks_sign_bit_and_hashes_empty_key() {
        let masked = u32::try_from(i64::from(-973_932_308) & 0x7fff_ffff).unwrap();
        assert_eq!(DefaultPartitioner.partition(&context(Some(b"21"), 10)), masked % 10);
        assert_eq!(DefaultPartitioner.partition(&context(Some(b""), 10)), 1);
        assert_eq!(DefaultPartitioner.partition(&context(None, 10)), 4);
    }

    #[test]
    fn spread_cycles_from_default_partition() {
        let spread = KeySpreadPartitioner::new(3);
        assert_eq!([0; 5].map(|_| spread.partition(&context(Some(b"abc"), 8))), [3, 4, 5, 3, 4]);
        // The key's default partition is 7. Spreading over more partitions than the topic has uses all of them.
        let spread = KeySpreadPartitioner::new(99);
        let seen: Vec<_> = (0..11).map(|_| spread.partition(&context(Some(b"abc"), 10))).collect();
        assert_eq!(seen, [7, 8, 9, 0, 1, 2, 3, 4, 5, 6, 7]);
        assert_eq!(KeySpreadPartitioner::new(0).partition(&context(Some(b"abc"), 10)), 7);
    }

    #[test]
    fn spread_counts_per_topic_and_key() {
        let spread = KeySpreadPartitioner::new(2);
        let other_topic = PartitionerContext { topic: "refunds", ..context(Some(b"abc"), 8) };
        let round = || {
            let keyed = [b"abc".as_slice(), b"foobar"].map(|key| spread.partition(&context(Some(key), 8)));
            [keyed[0], keyed[1], spread.partition(&other_topic)]
        };
        let base = [3, DefaultPartitioner.partition(&context(Some(b"foobar"), 8)), 3];
        assert_eq!([round(), round()], [base, base.map(|base| (base + 1) % 8)]);
    }

    #[test]
    fn spreads_only_listed_keys() {
        let spread = KeySpreadPartitioner::new(8).only_keys(["foobar"]).only_keys(["21"]);
        for (key, partition_count) in [("abc", 1), ("foobar", 8), ("21", 8)] {
            let mut seen: Vec<_> = (0..8).map(|_| spread.partition(&context(Some(key.as_bytes()), 8))).collect();
            seen.sort_unstable();
            seen.dedup();
            assert_eq!(seen.len(), partition_count, "{key}");
        }
        assert_eq!([0; 3].map(|_| spread.partition(&context(None, 8))), [4; 3]);
    }
}
