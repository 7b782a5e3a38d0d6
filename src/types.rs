//! Core value types: offsets, timestamps, epochs and ids.
//!
//! These types never hold sentinel values. Kafka's −1 for "none" is converted to and from `Option::None` during
//! encoding and decoding.

use std::fmt::{self, Write as _};
use std::num::ParseIntError;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::str::FromStr;
use std::time::Duration;

/// An enum whose variants can be parsed from, and displayed as, fixed strings.
pub(crate) trait Named: Sized + 'static {
    /// Each variant's name, followed by any alternative spellings.
    const NAMES: &'static [(&'static str, Self)];
}

/// Implements `Named`, `Display`, `FromStr` and serde's traits for an enum. `Display` uses each variant's first name.
macro_rules! named_variants {
    ($type:ty { $($variant:ident = $name:literal $(| $alias:literal)*),+ }) => {
        impl $crate::types::Named for $type {
            const NAMES: &'static [(&'static str, Self)] = &[$(($name, Self::$variant), $(($alias, Self::$variant),)*)+];
        }

        #[doc = concat!("Formats the value as one of:", $(" `", $name, "`",)+ ".")]
        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(match self {
                    $(Self::$variant => $name,)+
                })
            }
        }

        #[doc = concat!("Parses one of:", $(" `", $name, "`", $(" `", $alias, "`",)*)+ ".")]
        impl std::str::FromStr for $type {
            type Err = $crate::types::ParseError;

            fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
                let names = <Self as $crate::types::Named>::NAMES;
                if let Some((_, value)) = names.iter().find(|(name, _)| name.eq_ignore_ascii_case(text.trim())) {
                    return Ok(*value);
                }
                let reason = concat!("expected one of", $(" \"", $name, "\""),+);
                Err($crate::types::ParseError { input: text.to_owned(), reason })
            }
        }

        $crate::types::serde_as_text!($type);
    };
}
pub(crate) use named_variants;

/// Implements serde's traits with `Display` and `FromStr`.
macro_rules! serde_as_text {
    ($type:ty) => {
        #[cfg(feature = "serde")]
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        #[cfg(feature = "serde")]
        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> std::result::Result<Self, D::Error> {
                let text = <String as serde::Deserialize>::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        }
    };
}
pub(crate) use serde_as_text;

/// Implements `Display`, `FromStr` and conversions in both directions for a wrapper around an integer.
macro_rules! integer_newtype {
    ($type:ident($integer:ty)) => {
        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl FromStr for $type {
            type Err = ParseIntError;

            fn from_str(text: &str) -> Result<Self, ParseIntError> {
                text.parse().map(Self)
            }
        }

        impl From<$integer> for $type {
            fn from(value: $integer) -> Self {
                Self(value)
            }
        }

        impl From<$type> for $integer {
            fn from(value: $type) -> Self {
                value.0
            }
        }
    };
}

/// The logical position of a record in its partition. Offsets start at 0 and increase by one per record.
///
/// Kafka stores offsets as non-negative `i64` values, so the largest valid offset is [`Offset::MAX`].
///
/// The operators `+` and `-` panic if the result does not fit in a `u64`, also in release builds.
///
/// ```
/// use taffrail::Offset;
/// let last_read = Offset::from(41);
/// assert_eq!(last_read + 1, Offset(42));
/// assert_eq!(Offset(50) - last_read, 9);
/// assert_eq!(Offset::ZERO.checked_sub(1), None);
/// assert_eq!(Offset::from_i64(-1), None);
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct Offset(pub u64);

impl Offset {
    /// The first offset of a new partition.
    pub const ZERO: Self = Self(0);
    /// The largest offset that Kafka's file formats can represent.
    pub const MAX: Self = Self(i64::MAX as u64);

    /// Returns this offset advanced by `count`, saturating at `u64::MAX`.
    #[must_use]
    #[doc(alias = "saturating_add")]
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }

    /// Returns this offset advanced by `count`, or `None` if the result does not fit in a `u64`.
    #[must_use]
    pub fn checked_add(self, count: u64) -> Option<Self> {
        self.0.checked_add(count).map(Self)
    }

    /// Returns this offset moved back by `count`, or `None` if the result would be negative.
    #[must_use]
    pub fn checked_sub(self, count: u64) -> Option<Self> {
        self.0.checked_sub(count).map(Self)
    }

    /// Returns this offset moved back by `count`, saturating at zero.
    #[must_use]
    pub const fn saturating_sub(self, count: u64) -> Self {
        Self(self.0.saturating_sub(count))
    }

    /// Converts from Kafka's `i64` representation. Returns `None` if `value` is negative.
    #[must_use]
    pub const fn from_i64(value: i64) -> Option<Self> {
        if value < 0 { None } else { Some(Self(value.cast_unsigned())) }
    }

    /// Converts to Kafka's `i64` representation.
    #[must_use]
    pub const fn to_i64(self) -> i64 {
        self.0.cast_signed()
    }
}

integer_newtype!(Offset(u64));

impl Add<u64> for Offset {
    type Output = Self;

    #[track_caller]
    fn add(self, count: u64) -> Self {
        self.checked_add(count).expect("overflow when adding to an offset")
    }
}

impl Sub<u64> for Offset {
    type Output = Self;

    #[track_caller]
    fn sub(self, count: u64) -> Self {
        self.checked_sub(count).expect("overflow when subtracting from an offset")
    }
}

/// Returns the number of offsets from `earlier` up to `self`.
impl Sub for Offset {
    type Output = u64;

    #[track_caller]
    fn sub(self, earlier: Self) -> u64 {
        (self - earlier.0).0
    }
}

impl AddAssign<u64> for Offset {
    #[track_caller]
    fn add_assign(&mut self, other: u64) {
        *self = *self + other;
    }
}

impl SubAssign<u64> for Offset {
    #[track_caller]
    fn sub_assign(&mut self, other: u64) {
        *self = *self - other;
    }
}

/// Milliseconds since the Unix epoch.
///
/// It converts to and from [`SystemTime`](std::time::SystemTime). Adding or subtracting a [`Duration`] ignores fractions
/// of a millisecond, and saturates instead of overflowing.
///
/// ```
/// use std::time::{Duration, SystemTime};
/// use taffrail::{Record, Timestamp};
/// let departure = Timestamp(1_357_035_300_000); // 2013-01-01 10:15 UTC
/// let record = Record::new("departed").timestamp(departure);
/// let an_hour_ago = Timestamp::from(SystemTime::now()) - Duration::from_secs(3600);
/// assert!(SystemTime::from(an_hour_ago) < SystemTime::now());
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// Converts from Kafka's `i64` representation. Returns `None` if `value` is negative.
    #[must_use]
    pub const fn from_i64(value: i64) -> Option<Self> {
        if value < 0 { None } else { Some(Self(value)) }
    }

    /// Converts to Kafka's `i64` representation, in which `None` is −1.
    #[must_use]
    pub fn to_i64(timestamp: Option<Self>) -> i64 {
        match timestamp {
            Some(timestamp) => timestamp.0,
            None => -1,
        }
    }
}

integer_newtype!(Timestamp(i64));

impl Add<Duration> for Timestamp {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_add_unsigned(millis))
    }
}

impl Sub<Duration> for Timestamp {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        Self(self.0.saturating_sub_unsigned(millis))
    }
}

impl AddAssign<Duration> for Timestamp {
    fn add_assign(&mut self, other: Duration) {
        *self = *self + other;
    }
}

impl SubAssign<Duration> for Timestamp {
    fn sub_assign(&mut self, other: Duration) {
        *self = *self - other;
    }
}

/// A counter that increases when a partition's leadership changes. Each batch records the epoch in which it was
/// appended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct LeaderEpoch(pub i32);

impl LeaderEpoch {
    /// Converts from Kafka's `i32` representation. Returns `None` if `value` is negative (unknown).
    pub(crate) const fn from_i32(value: i32) -> Option<Self> {
        if value < 0 { None } else { Some(Self(value)) }
    }
}

integer_newtype!(LeaderEpoch(i32));

/// The id of an idempotent or transactional producer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct ProducerId(pub i64);

integer_newtype!(ProducerId(i64));

/// The epoch of a producer id. A higher epoch fences all lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct ProducerEpoch(pub i16);

integer_newtype!(ProducerEpoch(i16));

/// The sequence number of a record, counted per producer and partition, modulo 2^31.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct Sequence(pub i32);

integer_newtype!(Sequence(i32));

impl Sequence {
    /// Returns this sequence advanced by `count`, wrapping from `i32::MAX` to 0.
    ///
    /// ```
    /// use taffrail::types::Sequence;
    /// assert_eq!(Sequence(i32::MAX).plus(1), Sequence(0));
    /// ```
    #[must_use]
    pub const fn plus(self, count: u32) -> Self {
        Self((self.0.cast_unsigned().wrapping_add(count) & 0x7fff_ffff).cast_signed())
    }

    /// Returns this sequence moved back by `count`, wrapping from 0 to `i32::MAX`.
    pub(crate) const fn minus(self, count: u32) -> Self {
        Self((self.0.cast_unsigned().wrapping_sub(count) & 0x7fff_ffff).cast_signed())
    }

    /// Returns `true` if `other` is ahead of this sequence, by less than half of the range after which sequences wrap.
    /// For example, 5 precedes 6, and `i32::MAX` precedes 0.
    pub(crate) const fn precedes(self, other: Self) -> bool {
        let distance = other.minus(self.0.cast_unsigned()).0;
        0 < distance && distance < 1 << 30
    }
}

/// A topic name and a partition index.
///
/// Methods take a partition as one argument: either a pair such as `("orders", 3)`, or a `&TopicPartition`.
///
/// ```
/// use taffrail::TopicPartition;
/// let partition = TopicPartition::from(("orders", 3));
/// assert_eq!(partition.to_string(), "orders-3");
/// ```
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct TopicPartition {
    /// The topic name: 1 to 249 characters from `[a-zA-Z0-9._-]`.
    pub topic: String,
    /// The zero-based partition index.
    pub partition: u32,
}

impl TopicPartition {
    /// Parses a partition directory name such as `orders-0`, splitting it at the last dash.
    ///
    /// ```
    /// use taffrail::TopicPartition;
    /// let parsed = TopicPartition::from_directory_name("my-orders-12")?;
    /// assert_eq!((parsed.topic.as_str(), parsed.partition), ("my-orders", 12));
    /// # Ok::<(), taffrail::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns a [`ParseError`] unless `name` is a valid topic name followed by a dash and a partition index.
    pub fn from_directory_name(name: &str) -> Result<Self, ParseError> {
        let invalid = |reason| ParseError { input: name.to_owned(), reason };
        let Some((topic, suffix)) = name.rsplit_once('-') else {
            return Err(invalid("a partition directory must be named <topic>-<partition>, such as orders-0"));
        };
        let Some(partition) = parse_partition_index(suffix) else {
            return Err(invalid("a partition directory name must end in a partition index, such as orders-0"));
        };
        check_topic_name(topic).map_err(invalid)?;
        Ok(Self { topic: topic.to_owned(), partition })
    }

    /// Derives the topic and index of an unmanaged partition from its directory name, which can be anything. Unless the
    /// name has the form `<topic>-<n>`, the index is 0 and the topic is the whole name, or `partition` if that is not a
    /// valid topic name.
    pub(crate) fn of_unmanaged_directory(name: &str) -> Self {
        if let Ok(parsed) = Self::from_directory_name(name) {
            return parsed;
        }
        let topic = if check_topic_name(name).is_ok() { name } else { "partition" };
        Self { topic: topic.to_owned(), partition: 0 }
    }
}

/// Parses a number that consists only of digits and, as in Kafka, fits in an `i32`.
fn parse_partition_index(text: &str) -> Option<u32> {
    // `parse` alone would also accept a sign.
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let index: i32 = text.parse().ok()?;
    u32::try_from(index).ok()
}

impl<T: Into<String>> From<(T, u32)> for TopicPartition {
    fn from((topic, partition): (T, u32)) -> Self {
        Self { topic: topic.into(), partition }
    }
}

impl<T: AsRef<str>> From<&(T, u32)> for TopicPartition {
    fn from((topic, partition): &(T, u32)) -> Self {
        Self { topic: topic.as_ref().to_owned(), partition: *partition }
    }
}

impl From<&TopicPartition> for TopicPartition {
    fn from(topic_partition: &TopicPartition) -> Self {
        topic_partition.clone()
    }
}

impl fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.partition)
    }
}

/// Parses the output of `Display`, like [`TopicPartition::from_directory_name`].
impl FromStr for TopicPartition {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        Self::from_directory_name(text)
    }
}

/// The error returned when text is not a valid [`TopicId`], [`TopicPartition`], [`Ratio`](crate::config::Ratio) or enum
/// variant.
///
/// The `?` operator converts it to [`Error::InvalidName`](crate::Error::InvalidName).
#[derive(Clone, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error("cannot parse {input:?}: {reason}")]
#[non_exhaustive]
pub struct ParseError {
    /// The rejected text.
    pub input: String,
    /// The rule that it violates.
    pub reason: &'static str,
}

/// Validates a topic name against Kafka's rules. The error describes the violated rule.
pub(crate) fn check_topic_name(topic: &str) -> Result<(), &'static str> {
    let is_legal = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-');
    match topic {
        "" => Err("topic name must not be empty"),
        "." | ".." => Err("topic name must not be '.' or '..'"),
        _ if topic.len() > 249 => Err("topic name must be at most 249 characters long"),
        _ if !topic.bytes().all(is_legal) => Err("topic name may contain only ASCII letters, digits, '.', '_' and '-'"),
        _ => Ok(()),
    }
}

/// The acknowledgement that a producer requires before a send succeeds (Kafka: `acks`).
///
/// ```
/// use taffrail::{Acks, Record};
/// # let directory = tempfile::tempdir()?;
/// # let log = taffrail::Log::open(directory.path())?;
/// # log.create_topic("clicks", taffrail::TopicConfig::new())?;
/// let producer = log.producer().acks(Acks::Leader).open()?;
/// producer.send("clicks", Record::new("/home"))?.wait()?; // Does not wait for a sync.
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[doc(alias = "acks")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Acks {
    /// No guarantee (`acks=0`).
    None,
    /// The leader has written the record, but may not have synced or replicated it (`acks=1`). In a standalone log, it
    /// survives a process crash. In a cluster, it can be lost if the leader changes.
    Leader,
    /// The record is durable on every in-sync replica, as defined by the topic's
    /// [`Durability`](crate::config::Durability) (`acks=all`).
    #[default]
    All,
}

named_variants!(Acks { None = "0", Leader = "1", All = "all" | "-1" });

/// The unique id of a topic. A topic that is deleted and recreated gets a new id.
///
/// ```
/// use taffrail::types::TopicId;
/// let id: TopicId = "ASNFZ4mrze_-3LqYdlQyEA".parse()?;
/// assert_eq!(id.to_string(), "ASNFZ4mrze_-3LqYdlQyEA");
/// # Ok::<(), taffrail::Error>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TopicId(pub [u8; 16]);

impl Ord for TopicId {
    /// Compares the bytes in order.
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        // Comparing the arrays would call `memcmp` in every step of a lookup.
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for TopicId {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for TopicId {
    /// Formats the id as Kafka does: 22 characters of unpadded base64url.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bits = u128::from_be_bytes(self.0);
        // Each of the first 21 characters holds six bits, starting with the most significant ones.
        for index in 0..21 {
            let value = ((bits >> (122 - 6 * index)) & 0x3f) as usize;
            f.write_char(char::from(BASE64_URL[value]))?;
        }
        // The last character holds the remaining two bits, followed by four zeros.
        let last_value = (self.0[15] & 0b11) << 4;
        f.write_char(char::from(BASE64_URL[usize::from(last_value)]))
    }
}

impl fmt::Debug for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TopicId({self})")
    }
}

impl FromStr for TopicId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid =
            || ParseError { input: text.to_owned(), reason: "topic id must be 16 bytes encoded as base64url" };
        if text.len() != 22 {
            return Err(invalid());
        }
        let mut bits = 0_u128;
        for (index, byte) in text.bytes().enumerate() {
            let Some(position) = BASE64_URL.iter().position(|digit| *digit == byte) else {
                return Err(invalid());
            };
            let value = position as u128;
            // The last character holds two bits; the other four are zero.
            if index < 21 {
                bits = (bits << 6) | value;
            } else if value.trailing_zeros() >= 4 {
                bits = (bits << 2) | (value >> 4);
            } else {
                return Err(invalid());
            }
        }
        Ok(Self(bits.to_be_bytes()))
    }
}

serde_as_text!(TopicId);

const BASE64_URL: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

/// The random id under which a topic's records are kept in an object store. A topic gets a new one whenever its remote
/// storage is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct TierId(pub(crate) [u8; 16]);

impl fmt::Display for TierId {
    /// Formats the id as 32 hexadecimal digits, which suits file systems that ignore case.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// The part of a partition's data in the object store that is missing, corrupt, outdated or written by another log.
///
/// The *manifest* lists the partition's *data objects*, which hold the records. It keeps its older entries in separate
/// *pages*. The *catalog* lists the log's topics. Faults of objects sort by offset, and before a fault of the manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The page or data object that covers this offset.
    Object(Offset),
    /// The manifest, or the catalog that leads to it.
    Manifest,
}

/// The location of a reader's offset relative to the bounds and segments of a partition, for computing its lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OffsetLocation {
    pub(crate) log_start_offset: Offset,
    pub(crate) last_stable_offset: Offset,
    pub(crate) high_watermark: Offset,
    pub(crate) log_end_offset: Offset,
    /// The offset at which the log diverged, if a truncation removed the record before the requested offset. The fields
    /// below then describe this offset instead of the requested one.
    pub(crate) truncated_at: Option<Offset>,
    /// Approximate bytes between the offset and the last stable offset. The index is sparse, so each of the two byte
    /// positions can be too low by one index interval plus one batch.
    pub(crate) lag_bytes: u64,
    /// Total size of the segments after the one that contains the offset.
    pub(crate) bytes_after_segment: u64,
    /// Size of the segment that contains the offset.
    pub(crate) segment_bytes: u64,
    /// Largest indexed timestamp of that segment, or its modification time if no record has a timestamp.
    pub(crate) segment_max_timestamp: Option<Timestamp>,
    /// The time from which the age of that segment counts. A read-only log takes it from the modification time.
    pub(crate) segment_append_time: Option<Timestamp>,
    /// Timestamp of the next unread record. `OffsetLocation::find` reads no records, so its caller sets this field.
    pub(crate) next_timestamp: Option<Timestamp>,
}

/// The id of a node in a cluster. A standalone log is node 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(transparent))]
pub struct NodeId(pub u32);

integer_newtype!(NodeId(u32));

/// The replicas and leader of a partition, as recorded by the controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct PartitionState {
    /// The nodes that store the partition. The first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The in-sync replicas (ISR). A record is committed once all of them have it.
    pub isr: Vec<NodeId>,
    /// The replicas outside the ISR that still have every committed record, and so can be elected (KIP-966).
    pub eligible_leaders: Vec<NodeId>,
    /// The leader, or `None` if the partition is offline.
    pub leader: Option<NodeId>,
    /// Increases whenever the leader changes.
    pub leader_epoch: LeaderEpoch,
    /// Increases with every change to this state.
    pub partition_epoch: u32,
}

impl PartitionState {
    /// Creates the state of a new partition, in which all replicas are in sync and the first is the leader.
    #[must_use]
    pub fn new(replicas: Vec<NodeId>) -> Self {
        Self { leader: replicas.first().copied(), isr: replicas.clone(), replicas, ..Self::default() }
    }

    /// Returns `true` if `node` is in the ISR or among the eligible leaders, and so has all committed records.
    pub(crate) fn is_trusted(&self, node: NodeId) -> bool {
        self.isr.contains(&node) || self.eligible_leaders.contains(&node)
    }
}

/// Controls which transactional records are visible to a reader (Kafka: `isolation.level`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum IsolationLevel {
    /// Returns non-transactional records and records of committed transactions, up to the last stable offset. This is
    /// the default, unlike in Kafka.
    #[default]
    ReadCommitted,
    /// Returns all records below the high watermark.
    ReadUncommitted,
}

named_variants!(IsolationLevel { ReadCommitted = "read_committed", ReadUncommitted = "read_uncommitted" });

/// The compression codec of a record batch (Kafka: `compression.type`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Compression {
    /// No compression.
    #[default]
    None,
    /// Gzip. Requires the `gzip` feature.
    Gzip,
    /// Snappy. Requires the `snappy` feature.
    Snappy,
    /// LZ4. Requires the `lz4` feature.
    Lz4,
    /// Zstandard. Requires the `zstd` feature.
    Zstd,
}

named_variants!(Compression { None = "none" | "uncompressed", Gzip = "gzip", Snappy = "snappy", Lz4 = "lz4", Zstd = "zstd" });

impl Compression {
    /// Returns Kafka's name for the codec. Except for `"none"`, this is also the name of its Cargo feature.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}
