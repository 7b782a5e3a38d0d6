//! Kafka's log as a library: a durable, partitioned, replicated commit log that runs inside your process and stores its
//! data in Kafka's file formats.
//!
//! taffrail provides topics, producers, consumer groups, transactions, retention and compaction, without a server or an
//! async runtime. In a standalone log, an acknowledged record survives power loss by default. Several logs can also
//! form a [cluster][guide::clusters], which replicates partitions and replaces failed leaders.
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
//! for record in &consumer.poll(Duration::from_secs(30))? {
//!     println!("{}-{} {} {:?}", record.topic(), record.partition(), record.offset(), record.value_str());
//! }
//! consumer.commit()?;
//! log.close()?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Where to start
//!
//! The [guide] covers [concepts][guide::concepts], [durability][guide::durability], [clusters][guide::clusters],
//! [configuration][guide::configuration], [operations][guide::operations] and the internals.
//!
//! | Task | API |
//! |---|---|
//! | Open a directory and manage its topics | [`Log`], [`TopicConfig`] |
//! | Write records | [`Producer`], [`Record`] |
//! | Write to several partitions atomically | [`Log::transactional_producer`] |
//! | Write only if nobody else has, as a replicated database must | `Log::appender`, `Log::high_watermark` |
//! | Read in a consumer group | [`Consumer`] |
//! | Read without a group | [`Reader`] |
//! | Use futures or delivery callbacks | [Async services][guide::async_services] |
//! | Monitor consumer lag | [`Log::lag`], [`Log::lag_monitor`] |
//! | Run a cluster | [`LogBuilder::cluster`], [`ClusterConfig`], [`cluster::Cluster`], [`Transport`] |
//! | Decide which replicas are in sync, and when a record is committed | [`Replication`] |
//! | Store the log of your own Raft, which elects its own leaders | [`Partition`] |
//! | Embed a write-ahead log, without topics or threads | [`Partition`], [`BatchBuilder`] |
//! | Work with Kafka's files directly | [`Segment`], [`OffsetIndex`], [`record`] |
//! | Replace the file system or the clock | [`LogBuilder`], [`storage`], [`clock`] |
//! | Back up a log, or read it from another process | `Log::backup`, `Log::open_read_only` (feature `tools`) |
//! | Import a Kafka broker's directory | `tools::KafkaImport` (feature `tools`) |
//! | Find and repair corruption | `tools::verify::Verifier` (feature `tools`) |
//! | Handle failures | [`Error`], [`ErrorKind`] |
//!
//! # Cargo features
//!
//! - `log` (default): [`Log`], with its topics and clients. Without it, only the engine is compiled:
//!   [`Partition`], [`Segment`], [`record`] and [`storage`].
//! - `cluster` (default): replicates a log over [several nodes][cluster]. `raft`, `tcp` and `wire` enable it.
//! - `tracing` (default): events for recovery, truncation, corruption, failed syncs and lag alerts.
//! - `gzip`, `snappy`, `lz4`, `zstd` (default): compression codecs.
//! - `tools`: read-only logs, backups, verification and repair, and moving to or from Kafka.
//! - `tiering`: keeps old records in an object store, and restores a log from it. `cloud` adds S3, GCS and Azure.
//!   Tiered storage is a **preview** until it has run on a real cloud.
//! - `async`: [futures and streams][guide::async_services] for producers and consumers, which work on any executor.
//! - `raft`: several voters, so that a cluster survives the loss of its controller.
//! - `tcp`: `TcpTransport`, which connects nodes in different processes. `tls` adds mutual TLS to it.
//! - `wire`: serves Kafka's protocol, so that [Kafka clients][guide::kafka_clients] and tools can use the log. With
//!   `tcp`, one call opens a port for them, and `tls` protects that port.
//! - `serde`: reads [`TopicConfig`] and `config::Settings` from configuration files, and serializes ids, offsets,
//!   positions and enums.
//! - `metrics`: topic and consumer group statistics through the `metrics` crate.
//! - `testkit`: in-memory storage with fault injection, a cluster in virtual time, and conformance suites for
//!   [`storage::Storage`], [`Transport`], [`Replication`] and object stores.
//!
//! All features enable `log`, except the codecs, `tracing`, `serde` and `testkit`. The `taffrail`
//! [command-line tool][guide::cli] is a package of its own.
//!
//! Only `zstd` and `tls` compile C code. To build without a C compiler, set `default-features = false` and
//! choose from the other features, for example `features = ["log", "tracing", "gzip", "snappy", "lz4"]`.
// Links to the items of a disabled feature lead to the list of features.
#![cfg_attr(
    not(feature = "cluster"),
    doc = "",
    doc = "[guide::clusters]: crate#cargo-features",
    doc = "[guide]: crate#cargo-features",
    doc = "[guide::concepts]: crate#cargo-features",
    doc = "[guide::durability]: crate#cargo-features",
    doc = "[guide::configuration]: crate#cargo-features",
    doc = "[guide::operations]: crate#cargo-features",
    doc = "[guide::async_services]: crate#cargo-features",
    doc = "[`LogBuilder::cluster`]: crate#cargo-features",
    doc = "[`ClusterConfig`]: crate#cargo-features",
    doc = "[`cluster::Cluster`]: crate#cargo-features",
    doc = "[`Transport`]: crate#cargo-features",
    doc = "[`Replication`]: crate#cargo-features",
    doc = "[cluster]: crate#cargo-features",
    doc = "[guide::kafka_clients]: crate#cargo-features",
    doc = "[guide::cli]: crate#cargo-features"
)]
#![cfg_attr(
    not(feature = "log"),
    doc = "",
    doc = "[`Log`]: crate#cargo-features",
    doc = "[`TopicConfig`]: crate#cargo-features",
    doc = "[`Producer`]: crate#cargo-features",
    doc = "[`Log::transactional_producer`]: crate#cargo-features",
    doc = "[`Consumer`]: crate#cargo-features",
    doc = "[`Reader`]: crate#cargo-features",
    doc = "[`Log::lag`]: crate#cargo-features",
    doc = "[`Log::lag_monitor`]: crate#cargo-features",
    doc = "[`LogBuilder`]: crate#cargo-features"
)]
#![deny(unsafe_code)]
#![cfg_attr(test, allow(clippy::unwrap_used, reason = "a failed unwrap fails the test"))]
#![cfg_attr(docsrs, feature(doc_cfg))]
// Features select modules and public items. Their fields and small helpers in other modules are always compiled.
#![cfg_attr(
    not(all(
        feature = "async",
        feature = "cloud",
        feature = "internals",
        feature = "metrics",
        feature = "raft",
        feature = "tcp",
        feature = "tools",
        feature = "wire"
    )),
    allow(
        dead_code,
        unreachable_pub,
        unused_imports,
        unused_macros,
        reason = "only a build with all features shows what is unused"
    )
)]

#[cfg(not(target_pointer_width = "64"))]
compile_error!("taffrail needs a 64-bit target, because it maps and indexes files that exceed a 32-bit address space");

// The engine, which is always built.
pub mod clock;
pub mod config;
pub mod error;
mod ids;
mod panic_guard;
pub mod partition;
pub mod record;
pub mod segment;
pub mod storage;
pub mod types;
mod util;

// The optional layers.
#[cfg(feature = "log")]
pub mod admin;
#[cfg(feature = "cluster")]
pub mod cluster;
#[cfg(feature = "log")]
pub mod consumer;
#[cfg(feature = "log")]
mod controller;
#[cfg(feature = "log")]
mod coordinator;
#[cfg(feature = "log")]
mod directory;
#[cfg(feature = "log")]
mod group;
#[cfg(feature = "log")]
pub mod lag;
#[cfg(feature = "log")]
mod log;
#[cfg(feature = "log")]
mod metadata;
#[cfg(feature = "log")]
mod node;
#[cfg(feature = "log")]
pub mod producer;
#[cfg(feature = "log")]
mod protocol;
#[cfg(feature = "log")]
mod runtime;
#[cfg(feature = "log")]
mod state_machine;
#[cfg(feature = "testkit")]
pub mod testkit;
#[cfg(feature = "tiering")]
pub mod tiering;
#[cfg(feature = "tools")]
pub mod tools;
#[cfg(feature = "log")]
mod transaction;
#[cfg(feature = "wire")]
pub mod wire;

#[cfg(all(feature = "cluster", any(doc, doctest)))]
pub mod guide;

/// The `bytes` crate, whose `Bytes` type appears in this API.
pub use bytes;
pub use config::{CleanupPolicy, Durability, PartitionConfig, Retention};
pub use error::{Error, ErrorKind, Result};
pub use partition::{Partition, ReadOptions};
pub use record::{BatchBuilder, Record};
pub use segment::{OffsetIndex, Segment};
pub use types::{Acks, Compression, IsolationLevel, NodeId, Offset, Timestamp, TopicPartition};

#[cfg(feature = "log")]
pub use self::{
    config::TopicConfig,
    consumer::{Consumer, ConsumerRecord, ConsumerRecords, Reader, StartOffset},
    log::{Log, LogBuilder},
    producer::{Appender, Delivery, Producer, RecordMetadata, TransactionalProducer},
};

#[cfg(feature = "cluster")]
pub use self::{
    cluster::replication::Replication,
    cluster::transport::{InProcessNetwork, Transport},
    config::ClusterConfig,
};

#[cfg(feature = "async")]
pub use self::{consumer::AsyncConsumer, producer::AsyncProducer};

#[cfg(feature = "tcp")]
pub use cluster::transport::TcpTransport;

/// Compiles the code in the README. `tests/process/readme.rs` runs it.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;
