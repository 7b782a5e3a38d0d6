//! Checks that the bucket is this log's before a leader writes to it.

use std::sync::Arc;

use super::remote::Remote;
use crate::error::Result;
use crate::log::metadata::cache::MetadataCache;
use crate::tiering::format::PartitionPrefix;

/// Reads the catalog and probes the store, once for all partitions of the node.
pub(crate) struct CatalogGate {
    pub(crate) remote: Arc<Remote>,
    metadata: Arc<MetadataCache>,
}

impl CatalogGate {
    pub(crate) fn new(remote: Arc<Remote>, metadata: Arc<MetadataCache>) -> Self {
        Self { remote, metadata }
    }

    /// Returns the log's generation if this node may write under `prefix`, or `None` if the controller has yet to list
    /// that partition in the catalog. Makes one attempt.
    ///
    /// Fails if the log does not own the bucket, the catalog is gone or has another log id or a later generation, or
    /// the store ignores the conditions of writes.
    pub(crate) async fn authorize(&self, prefix: PartitionPrefix) -> Result<Option<u64>> {
        todo!("catalog")
    }

    /// Returns whether the catalog describes the topics and settings that this node knows now, and every topic that
    /// needs a tier id has one. Makes one attempt, and fails like [`Self::authorize`].
    pub(crate) async fn is_current(&self) -> Result<bool> {
        todo!("catalog")
    }
}
