//! Tiered storage: keeps old records in an object store, and restores a log from it (KIP-405).
//!
//! Tiered storage is a **preview** until it has run on a real cloud. Later releases will read its buckets.
//!
//! Pass an [`ObjectStore`] to [`LogBuilder::object_store`](crate::LogBuilder::object_store), and enable
//! [`TopicConfig::remote_storage`](crate::TopicConfig::remote_storage) for each topic that should use it. The guide's
//! page on tiered storage has the details.

mod attach;
pub(crate) mod bucket;
pub(crate) mod format;
pub(crate) mod manifest_reader;
mod probe;
mod restore;
pub(crate) mod retries;
pub(crate) mod store;

pub use attach::{AttachMode, AttachReport};
/// The `object_store` crate, whose stores [`CloudStore`] wraps.
#[cfg(feature = "cloud")]
pub use object_store;
pub use restore::{LoweredOffset, RestoreMode, RestoreReport, RestoredPartition, UnreadableObject};
#[cfg(feature = "cloud")]
pub use store::cloud::CloudStore;
pub use store::directory::DirectoryStore;
#[doc(hidden)]
#[cfg(feature = "internals")]
pub use store::memory::{MemoryObjectStore, StoreFault, StoreMethod, StoreRequest};
pub use store::{Object, ObjectStore, ObjectVersion, PutCondition, PutOutcome};
