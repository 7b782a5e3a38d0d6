//! The constants of Kafka's metadata records (KIP-631), which imports read and exports write.
//!
//! A record's value has three unsigned varints (frame version, record type and record version), followed by a message
//! in the flexible encoding. All known values of the three varints fit in one byte.

pub(crate) const FRAME_VERSION: i8 = 1;

// The record types.
pub(crate) const TOPIC: i8 = 2;
pub(crate) const PARTITION: i8 = 3;
pub(crate) const CONFIG: i8 = 4;
pub(crate) const PARTITION_CHANGE: i8 = 5;
pub(crate) const REMOVE_TOPIC: i8 = 9;
pub(crate) const PRODUCER_IDS: i8 = 15;
pub(crate) const BEGIN_TRANSACTION: i8 = 23;
pub(crate) const END_TRANSACTION: i8 = 24;
pub(crate) const ABORT_TRANSACTION: i8 = 25;

// The resource types in a `ConfigRecord`.
pub(crate) const TOPIC_RESOURCE: i8 = 2;
pub(crate) const BROKER_RESOURCE: i8 = 4;
