//! Kafka's log as a library: a durable, partitioned, replicated commit log that runs inside your process and stores its
//! data in Kafka's file formats.
//!
//! taffrail provides topics, producers, consumer groups, transactions, retention and compaction, without a server or an
//! async runtime. In a standalone log, an acknowledged record survives power loss by default. Several logs can also
//! form a [cluster](guide::clusters), which replicates partitions and replaces failed leaders.
//!
//! # Example
//!
//! ```
//! use std::time::Duration;
//! use taffrail::{Log, Record, TopicConfig};
//!
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("data");
//! let log = Log::open(&path)?;
//! log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
//!
//! let producer = log.producer().open()?;
//! let metadata = producer.send("orders", Record::new("placed").key("customer-7"))?.wait()?;
//! println!("written to partition {} at offset {}", metadata.partition, metadata.offset);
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
//! # Where to start
//!
//! The [guide] covers [concepts](guide::concepts), [durability](guide::durability), [clusters](guide::clusters),
//! [configuration](guide::configuration), [operations](guide::operations) and the internals.
//!
//! | Task | API |
//! |---|---|
//! | Open a directory and manage its topics | [`Log`], [`TopicConfig`] |
//! | Write records | [`Producer`], [`Record`] |
//! | Write to several partitions atomically | [`Log::transactional_producer`] |
//! | Read in a consumer group | [`Consumer`] |
//! | Read without a group | [`Reader`] |
//! | Use futures or delivery callbacks | [Async services](guide::async_services) |
//! | Monitor consumer lag | [`Log::lag`], [`Log::monitor`] |
//! | Run a cluster | [`LogBuilder::cluster`], [`config::ClusterConfig`], [`cluster::Cluster`], [`Transport`] |
//! | Replace the replication protocol | [`Replication`] |
//! | Embed a write-ahead log, without topics or threads | [`Partition`], [`BatchBuilder`] |
//! | Work with Kafka's files directly | [`Segment`], [`OffsetIndex`], [`record`] |
//! | Replace the file system or the clock | [`LogBuilder`], [`storage`], [`clock`] |
//! | Back up a log, or read it from another process | [`Log::backup`], [`Log::open_read_only`] |
//! | Import a Kafka broker's directory | [`LogBuilder::import_from_kafka`] |
//! | Find and repair corruption | [`verify::Verifier`] |
//! | Handle failures | [`Error`], [`ErrorKind`] |
//!
//! # Cargo features
//!
//! - `gzip`, `snappy`, `lz4`, `zstd` (default): compression codecs.
//! - `async`: [futures and streams](guide::async_services) for producers and consumers, which work on any executor.
//! - `raft`: several voters, so that a cluster survives the loss of its controller.
//! - `tcp`: `transport::TcpTransport`, which connects nodes in different processes. `tls` adds mutual TLS to it.
//! - `wire`: serves Kafka's protocol, so that [Kafka clients](guide::kafka_clients) and tools can use the log.
//! - `serde`: reads [`TopicConfig`] and `config::Settings` from configuration files, and serializes ids, offsets,
//!   positions and enums.
//! - `tracing`: events for recovery, truncation, corruption, failed syncs and lag alerts.
//! - `metrics`: topic and consumer group statistics through the `metrics` crate.
//! - `cli`: the `taffrail` [command-line tool](guide::cli).
//! - `testkit`: in-memory storage with fault injection, and conformance suites for [`storage::Storage`], [`Transport`],
//!   [`Replication`] and [`quorum::MetadataQuorum`].
//!
//! Only `zstd` and `tls` compile C code. To build without a C compiler, set `default-features = false` and choose from
//! the other features, for example `features = ["gzip", "snappy", "lz4"]`.
#![deny(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a failed unwrap fails the test"))]
#![cfg_attr(docsrs, feature(doc_cfg))]

pub mod admin;
pub mod clock;
pub mod cluster;
pub mod config;
pub mod consumer;
pub mod error;
#[cfg(any(doc, doctest))]
pub mod guide;
pub mod lag;
mod log;
pub mod partition;
pub mod producer;
mod protocol;
pub mod record;
pub mod segment;
pub mod storage;
#[cfg(feature = "testkit")]
pub mod testkit;
pub mod tools;
pub mod types;
mod util;
#[cfg(feature = "wire")]
pub mod wire;

/// The `bytes` crate, whose `Bytes` type appears in this API.
pub use bytes;
pub use cluster::replication::Replication;
pub use cluster::transport::Transport;
pub use config::{PartitionConfig, TopicConfig};
pub use consumer::{Consumer, Reader};
pub use error::{Error, ErrorKind, Result};
pub use log::handle::{Log, LogBuilder};
pub use partition::{Partition, ReadOptions};
pub use producer::Producer;
pub use record::{BatchBuilder, Record};
pub use segment::{OffsetIndex, Segment};
pub use types::{Acks, Offset, Timestamp, TopicPartition};

/// Compiles the code in the README. `tests/process/readme.rs` runs it.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
