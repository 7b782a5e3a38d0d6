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

#[cfg(feature = "cluster")]
mod cluster;
#[cfg(feature = "tiering")]
mod object_store;
#[cfg(feature = "cluster")]
mod replication;
mod storage;
#[cfg(feature = "cluster")]
mod transport;

#[cfg(feature = "cluster")]
pub use self::{
    cluster::{TestCluster, TestClusterBuilder},
    replication::replication_suite,
    transport::transport_suite,
};
#[cfg(feature = "tiering")]
pub use object_store::object_store_suite;
pub use storage::storage_suite;

// The rest is for this repository's tests. A plain `cargo test` enables `internals` but not `wire`, so it does not build
// the modules that generate messages.
#[doc(hidden)]
#[cfg(all(feature = "internals", feature = "tiering"))]
pub mod bucket;
#[doc(hidden)]
#[cfg(all(feature = "internals", feature = "wire"))]
pub mod fuzzing;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub mod group_bench;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub mod group_records;
#[cfg(feature = "internals")]
mod hooks;
#[doc(hidden)]
#[cfg(all(feature = "internals", feature = "wire"))]
pub mod messages;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub mod quorum;

#[doc(hidden)]
#[cfg(feature = "internals")]
pub use self::{
    cluster::{network::Faults, network::Network, nodes::Nodes, world::World},
    hooks::{LogTestExt, PartitionTestExt},
};
#[doc(hidden)]
#[cfg(feature = "internals")]
pub use crate::cluster::rpc::router::frame_kind::frame_kind;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub use crate::error::other::OtherError;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub use crate::runtime::disk_time::spend_disk_time;
#[doc(hidden)]
#[cfg(all(feature = "internals", debug_assertions, not(loom)))]
pub use crate::util::sync::disk_waits::find_disk_waits;
