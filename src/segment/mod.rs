//! Direct access to a single log segment: one `.log` file and its indexes, in Kafka's formats.
//!
//! Use this module to inspect or generate segment files, including those of a Kafka broker. To store records, use a
//! `Log` or a [`Partition`](crate::Partition), which manage their segments for you.
//!
//! The files of a segment are named after its base offset, as in `00000000000000000100.log`:
//!
//! | File | Contents | Type |
//! |---|---|---|
//! | `.log` | record batches | [`Segment`] to append and read; [`SegmentReader`] for batches and searches |
//! | `.index` | offsets and their byte positions | [`OffsetIndex`] |
//! | `.timeindex` | timestamps and their offsets | [`TimeIndex`] |
//! | `.txnindex` | aborted transactions | [`TxnIndex`] |
//!
//! [`Segment`] has a complete example. [`FileScan`] checks every batch of a `.log` file without changing anything.
//!
//! # Guarantees
//!
//! - Reads return only batches with a valid checksum. Corruption is reported with the range of unreadable offsets, and
//!   the batches after it stay readable. If a batch's end is lost, that range extends to the next index entry.
//! - The offset index and the time index are only hints. If one is missing or does not match the `.log`, both are
//!   rebuilt in memory on first use.
//! - Reading writes nothing and takes no lock, so it is safe beside a running log or broker.
//! - Reads can run concurrently with appends, and never see part of an append.
//!
//! # Limits
//!
//! A segment on its own does not roll over when it is full, track transactions, or remove a torn write after a crash.
//! It refuses to write to the directory of an open log or partition, but cannot detect a running Kafka broker.

mod bounds;
mod builder;
mod config;
mod damaged_batch;
mod data_end;
mod file_name;
mod file_scan;
mod files;
mod index;
mod log_file;
mod offset_search;
mod plain_records;
mod read_batches;
mod reader;
mod records;
mod recovery;
mod resume;
mod roll;
mod scan;
#[expect(clippy::module_inception, reason = "the file is named after its type")]
mod segment;
#[cfg(all(test, not(loom)))]
mod tests;
mod timestamp_search;
mod usage;
mod validator;

pub(crate) use bounds::Decoding;
pub use bounds::{ReadBounds, SegmentBatches};
pub use builder::SegmentBuilder;
pub(crate) use config::SegmentConfig;
pub use file_name::SegmentFileName;
pub use file_scan::{FileScan, Region};
pub(crate) use files::{Deletion, PENDING_LOG_SUFFIX};
pub(crate) use index::checkpoint::{IndexCheckpoint, IndexedPrefix};
pub use index::offset_index::{IndexEntry, OffsetIndex};
pub(crate) use index::source::IndexSource;
pub use index::time_index::{TimeIndex, TimeIndexEntry};
pub(crate) use index::txn_index::AbortedRange;
pub use index::txn_index::{AbortedTransaction, TxnIndex};
pub(crate) use plain_records::{RecordRun, is_plain, read_plain_records};
pub use reader::SegmentReader;
pub use records::SegmentRecords;
pub(crate) use recovery::{
    InvalidTail, RecoveryChecks, RecoveryMode, RecoveryOptions, SegmentCorruption, SegmentRecovery, TailCause,
};
pub(crate) use roll::RollParams;
pub(crate) use scan::find_legacy_message;
pub(crate) use segment::DiskSpace;
pub use segment::Segment;
pub use timestamp_search::OffsetAndTimestamp;
