//! The user guide. This module contains only documentation.
//!
//! 1. [Concepts](concepts): topics, producers, consumer groups, transactions and unmanaged partitions;
//!    [async services](async_services);
//!    [write-ahead logs](write_ahead_logs) for databases and Raft
//! 2. [Durability](durability): acknowledgements, the disk model, guarantees and recovery
//! 3. [Clusters](clusters): replication, failures and unknown outcomes; [growing and shrinking](scaling);
//!    [tiered storage](tiered_storage)
//! 4. [Deployment](deployment) over TCP and TLS, and [writing a transport](transports); serving
//!    [Kafka clients](kafka_clients)
//! 5. [Configuration](configuration): settings, their Kafka names and their defaults
//! 6. [Operations](operations): lag, metrics, errors and limits; the [runbook], the [command-line tool](cli) and
//!    [moving to Kafka](moving_to_kafka); [monitoring] a server
//! 7. [File formats](file_formats): the directory structure and byte layouts; [compatibility] between releases
//! 8. [Architecture](architecture): the components, and the path of one record
//! 9. [Performance](performance): benchmark results and how to reproduce them
//! 10. [Testing](testing): running the tests and reproducing a failure

// Lets the pages link to API items by their short names.
use crate::cluster::{Cluster, transport};
use crate::error::{ClusterError, DataError, GroupError, RequestError, TransactionError};
use crate::log::admin::partition_handle::PartitionHandle;
use crate::{config::*, consumer::*, lag::*, partition::*, producer::*, storage::*, types::*, *};

// A page links to other pages by file name, so that it also works as a plain file. The link definitions here come
// first and therefore take precedence in rustdoc.

/// [durability]: durability
/// [configuration]: configuration
/// [clusters]: clusters
/// [write-ahead logs]: write_ahead_logs
#[doc = include_str!("concepts.md")]
pub mod concepts {}

#[doc = include_str!("async_services.md")]
pub mod async_services {}

#[doc = include_str!("write_ahead_logs.md")]
pub mod write_ahead_logs {}

/// [clusters]: clusters
#[doc = include_str!("durability.md")]
pub mod durability {}

/// [configuration]: configuration
/// [deployment]: deployment
/// [growing and shrinking]: scaling
/// [runbook]: runbook
#[doc = include_str!("clusters.md")]
pub mod clusters {}

#[doc = include_str!("scaling.md")]
pub mod scaling {}

/// [cli]: cli
/// [configuration]: configuration
/// [operations]: operations
/// [performance]: performance
/// [scaling]: scaling
#[doc = include_str!("tiered_storage.md")]
pub mod tiered_storage {}

/// [clusters]: clusters
/// [scaling]: scaling
/// [transports]: transports
#[doc = include_str!("deployment.md")]
pub mod deployment {}

/// [deployment]: deployment
#[doc = include_str!("transports.md")]
pub mod transports {}

/// [durability]: durability
/// [deployment]: deployment
/// [scaling]: scaling
#[doc = include_str!("kafka_clients.md")]
pub mod kafka_clients {}

#[doc = include_str!("configuration.md")]
pub mod configuration {}

/// [durability]: durability
/// [clusters]: clusters
/// [deployment]: deployment
/// [runbook]: runbook
/// [cli]: cli
#[doc = include_str!("operations.md")]
pub mod operations {}

/// [operations]: operations#metrics
/// [runbook]: runbook
#[doc = include_str!("monitoring.md")]
pub mod monitoring {}

/// [cli]: cli
#[doc = include_str!("runbook.md")]
pub mod runbook {}

/// [runbook]: runbook
#[doc = include_str!("cli.md")]
pub mod cli {}

/// [cli]: cli
#[doc = include_str!("moving_to_kafka.md")]
pub mod moving_to_kafka {}

/// [durability]: durability
#[doc = include_str!("file_formats.md")]
pub mod file_formats {}

/// [file formats]: file_formats
#[doc = include_str!("compatibility.md")]
pub mod compatibility {}

#[doc = include_str!("architecture.md")]
pub mod architecture {}

#[doc = include_str!("performance.md")]
pub mod performance {}

#[doc = include_str!("testing.md")]
pub mod testing {}
