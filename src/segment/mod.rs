//! Log segments: a `.log` file and its indexes, with one writer and many concurrent readers.
//!
//! - [`Segment`] is the writer's handle. It appends, preallocates, seals, truncates and recovers.
//! - [`SegmentReader`] is shared by readers. It reads batches and searches by offset or timestamp.
//! - [`OffsetIndex`] and [`TimeIndex`] are sparse indexes that can be rebuilt from the `.log`.
//! - [`TxnIndex`] lists aborted transactions.
//!
//! # Invariants
//!
//! - The `.log` is the source of truth. Index entries are verified against the batch headers that they point to.
//! - Every batch returned by a read has been validated.
//! - The file of an active segment can be longer than its data, because of preallocation.

mod active_indexes;
mod append_only_vec;
mod bounds;
mod config;
mod files;
mod index_cache;
mod index_check;
mod index_table;
mod indexer;
mod log_file;
mod offset_index;
mod offset_search;
mod read_batches;
mod reader;
mod recovery;
mod roll;
mod scan;
mod sparse_index;
mod time_index;
mod timestamp_search;
mod txn_index;
mod txn_index_cache;
mod txn_index_writer;
mod validator;
mod writer;

pub use bounds::{ReadBounds, SegmentBatches};
pub use config::SegmentConfig;
pub use offset_index::{IndexEntry, OffsetIndex};
pub use reader::SegmentReader;
pub use recovery::{InvalidTail, RecoveryChecks, RecoveryMode, RecoveryOptions, SegmentCorruption, SegmentRecovery};
pub use roll::{RollParams, RollReason};
pub use time_index::{TimeIndex, TimeIndexEntry};
pub use txn_index::{AbortedTransaction, TxnIndex};
pub use writer::Segment;
