//! A cluster for an application's tests, and conformance suites for the traits that an application can implement.
//! Requires the `testkit` feature.
//!
//! To test an application under kills, power loss and cut links, run it on a [`TestCluster`].
//!
//! To test a custom [`Storage`](crate::storage::Storage), run [`storage_suite`]:
//!
//! ```
//! use std::sync::Arc;
//! use taffrail::storage::FileStorage;
//! use taffrail::testkit;
//!
//! let root = tempfile::tempdir()?;
//! let count = std::cell::Cell::new(0);
//! testkit::storage_suite(&|| {
//!     count.set(count.get() + 1);
//!     let directory = root.path().join(count.get().to_string());
//!     std::fs::create_dir(&directory).expect("failed to create the test directory");
//!     (Arc::new(FileStorage::new()), directory)
//! });
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! To test a custom `ObjectStore`, run `object_store_suite` (feature `tiering`).
//!
//! To test a custom [`Replication`](crate::cluster::replication::Replication), run [`replication_suite`].
//!
//! To test a custom [`Transport`](crate::Transport), run [`transport_suite`]:
//!
//! ```no_run
//! use std::sync::Arc;
//! use taffrail::{InProcessNetwork, testkit};
//!
//! testkit::transport_suite(&|nodes| {
//!     let network = InProcessNetwork::new();
//!     nodes.map(|node| Arc::new(network.join(node)) as _)
//! });
//! ```
//!
//! To test a custom [`MetadataQuorum`](crate::testkit::quorum::MetadataQuorum), run [`multi_voter_quorum_suite`] and,
//! with a single voter, [`quorum_suite`]:
//!
//! ```
//! use taffrail::testkit::quorum::SingleNodeQuorum;
//! use taffrail::{NodeId, testkit};
//!
//! testkit::quorum_suite(0..10, &|raft_log, _seed| {
//!     Box::new(SingleNodeQuorum::restore(NodeId(0), raft_log).expect("failed to restore the quorum"))
//! });
//! ```

#[cfg(feature = "cluster")]
mod cluster;
#[cfg(feature = "cluster")]
mod log_ext;
#[cfg(feature = "cluster")]
mod multi_voter;
#[cfg(feature = "tiering")]
mod object_store;
mod partition_ext;
#[cfg(feature = "cluster")]
pub mod quorum;
#[cfg(feature = "cluster")]
mod replication;
mod sealed;
#[cfg(feature = "cluster")]
mod single_voter;
mod storage;
#[cfg(feature = "cluster")]
mod transport;

#[doc(hidden)]
#[cfg(feature = "tiering")]
pub mod bucket;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub mod fuzzing;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub mod group_bench;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub mod group_records;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub mod messages;

#[cfg(all(feature = "cluster", debug_assertions, not(loom)))]
#[doc(hidden)]
pub use crate::util::sync::disk_waits::find_disk_waits;
#[cfg(feature = "cluster")]
#[doc(hidden)]
pub use cluster::{Faults, Network, World};
#[cfg(feature = "cluster")]
pub use cluster::{TestCluster, TestClusterBuilder};
#[cfg(feature = "cluster")]
pub use log_ext::LogTestExt;
#[cfg(feature = "cluster")]
pub use multi_voter::multi_voter_quorum_suite;
#[cfg(feature = "tiering")]
pub use object_store::object_store_suite;
pub use partition_ext::PartitionTestExt;
#[cfg(feature = "cluster")]
pub use replication::replication_suite;
#[cfg(feature = "cluster")]
pub use single_voter::quorum_suite;
pub use storage::storage_suite;
#[cfg(feature = "cluster")]
pub use transport::transport_suite;
