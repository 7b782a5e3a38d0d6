//! Kafka's log inside your own process.
//!
//! A [`Log`] is a directory of topics, each of them divided into partitions: append-only logs of records. A
//! [`Producer`] publishes to them, a [`Consumer`] shares them with the others of its group, a [`Reader`] reads from any
//! offset or point in time. It is opened like a file, says when a record is stored ([`Delivery::wait`]) and what that is worth ([`Durability`], [`Acks`]), survives crashes, and
//! lies on the disk in Apache Kafka's own formats: directories copied from a broker are adopted, and what is written
//! here can be handed to one.
//!
//! ```
//! use std::time::Duration;
//! use taffrail::{Log, Record, TopicConfig};
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("data");
//! let log = Log::open(&path)?;
//! log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
//!
//! let producer = log.producer().open()?;
//! let stored = producer.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
//! println!("stored in partition {} at offset {}", stored.partition, stored.offset);
//!
//! let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
//! for record in &consumer.poll(Duration::from_secs(1))? {
//!     println!("{} {:?}", record.offset(), record.value_str());
//! }
//! consumer.commit()?;
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The layers
//!
//! ```text
//!  Log         topics and their settings; one process at a time, threads of its own or none
//!  Producer    batches per partition, in order of key         Consumer  its group's part of them, and where the group stands
//!  Transaction records and positions, all or none             Reader    positions in many partitions, in turns
//!  Partition   one log: append, read, retention, truncation, recovery
//!  Segment     one .log file and its sparse indexes
//!  Storage     files and directories: the operating system's, in memory, yours
//!  Batches     Kafka's record batches: parsed and checked, built
//! ```
//!
//! Each is public, and those from [`Partition`] down are usable without those above them: a partition is opened alone in
//! its directory ([`Partition::open`]), or borrowed from a log ([`Log::partition`]). [`Segment`] reads and recovers a
//! file; [`FileStorage`] and [`MemoryStorage`] are the two [`Storage`]s that are here; [`Batches`], [`Records`] and
//! [`BatchBuilder`] are the bytes.
//!
//! One partition by itself, without topics or threads:
//!
//! ```
//! use taffrail::{BatchBuilder, Partition, PartitionConfig, ReadOptions, Record};
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("wal-0");
//! let partition = Partition::open(&path, PartitionConfig::default())?;
//! let mut batch = BatchBuilder::new();
//! batch.push(&Record::new("placed").key("customer-7"))?;
//! let appended = partition.append(&mut batch)?; // has its offsets, is in the page cache
//! let first = appended.offsets.start;
//! appended.wait()?; // stored as `Durability` says; one sync serves all who wait
//! for record in &partition.read(first, ReadOptions::default())? {
//!     println!("{} {:?}", record.offset(), record.value_str());
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Groups
//!
//! - reading: [`Log::consumer`], [`Consumer`]: at most once, at least once, exactly once ([`Transaction::send_offsets`]);
//! - watching: [`Log::lag`], [`Log::monitor`], [`Log::stats`]; keeping for them: [`Retention::hold_for_groups`];
//! - setting: [`Log::list_groups`], [`Log::describe_group`], [`Log::reset_group_offsets`], [`Log::delete_group`], [`GroupConfig`].
//!
//! # What a database needs
//!
//! - writing: [`Partition::append`], [`Partition::append_at`] (if the end is where it is expected),
//!   [`Partition::append_as_follower`] (offsets and epochs kept), [`Partition::sync_to`], [`Partition::sync_many`];
//! - reading: [`Partition::read`] (waits on demand), [`Partition::try_read`], [`Partition::offset_for_timestamp`];
//! - the front: [`Partition::advance_log_start_offset`], [`Partition::pin`], [`Partition::delete_segments_while`], [`Retention`];
//! - the end: [`Partition::truncate_to`], [`Partition::end_offset_for_epoch`], and for a host with a consensus of its own
//!   [`Commits::Manual`] with [`Partition::advance_high_watermark`] and [`Partition::begin_leader_epoch`];
//! - operation: [`Partition::maintain`], [`Partition::reopen`], [`Partition::export`], [`Partition::stats`],
//!   [`Partition::recovery`].
//!
//! # When something goes wrong
//!
//! Every fallible call answers an [`Error`] that says where it happened; [`Error::kind`] says what to do.
//!
//! - A record that could not be stored: its [`Delivery`] answers why, and so does [`Producer::flush`]. Batches behind it
//!   go on.
//! - A failed sync, or a write that could not be undone, fences that partition until [`Log::reopen_partition`] or
//!   [`Partition::reopen`]: it is read, and takes no writes ([`Error::Poisoned`]). Other partitions go on.
//! - Damaged bytes are [`Error::Corrupt`], with the offsets that cannot be read; a [`Reader::seek`] to the end of these
//!   goes on behind them.
//! - A position that the retention has overtaken is [`Error::OffsetOutOfRange`] with both ends; one that the log was cut
//!   below is [`Error::LogTruncation`]. [`Log::monitor`] says long before that a group is about to be overtaken.
//! - A reader that meets any of these answers it when the turn of that partition comes, and goes on with the others.
//!
//! Nothing is deleted by being read, and nothing is skipped in silence. A log that was not closed is recovered by the
//! next open: what was acknowledged is there, and what was cut off behind it is said ([`Partition::recovery`]).
#![deny(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a failed unwrap fails the test"))]
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod admin;
pub mod clock;
pub mod config;
pub mod consumer;
mod controller;
mod epochs;
pub mod error;
mod group;
pub mod lag;
mod log;
mod metrics;
mod mutants;
mod node;
pub mod partition;
pub mod producer;
pub mod quorum;
mod random;
pub mod record;
pub mod segment;
mod state_machine;
pub mod storage;
mod sync;
#[cfg(feature = "testkit")]
pub mod testkit;
mod trace;
mod txn;
pub mod types;

pub use config::{PartitionConfig, TopicConfig};
pub use consumer::{Consumer, Reader};
pub use error::{Error, ErrorKind, Result};
pub use log::{Log, LogBuilder};
pub use partition::{Partition, ReadOptions};
pub use producer::Producer;
pub use record::{BatchBuilder, Record};
pub use segment::{OffsetIndex, Segment};
pub use types::{Acks, Offset, Timestamp, TopicPartition};

/// The programs in the README are compiled; the second one runs. (The first one runs in `tests/readme.rs`.)
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
