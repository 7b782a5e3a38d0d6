//! Connects the partitions of a node to its object store.

use std::sync::Arc;

use super::catalog_gate::CatalogGate;
use super::reader::downloader::Downloader;
use super::remote::{Remote, TierOptions};
use crate::metadata::cache::MetadataCache;
use crate::partition::Partition;
use crate::runtime::scheduler::Scheduler;

/// The access to the object store that all partitions of a node share.
pub(crate) struct NodeTier {
    gate: Arc<CatalogGate>,
    downloader: Arc<Downloader>,
}

impl NodeTier {
    /// Returns `None` if the node has no object store. Sends no request.
    pub(crate) fn new(
        scheduler: &Arc<Scheduler>,
        options: &TierOptions,
        metadata: &Arc<MetadataCache>,
    ) -> Option<Self> {
        let remote = Remote::new(scheduler, options, metadata)?;
        let downloader = Downloader::new(&remote);
        let gate = Arc::new(CatalogGate::new(remote, Arc::clone(metadata)));
        Some(Self { gate, downloader })
    }

    pub(crate) const fn gate(&self) -> &Arc<CatalogGate> {
        &self.gate
    }

    /// Lets `partition` read and restore its uploaded records.
    pub(crate) fn connect(&self, partition: &Partition) {
        partition.downloader().set_copy_source(Arc::downgrade(&self.gate.remote) as _);
        partition.remote().set_chunk_source(Arc::downgrade(&self.downloader) as _);
    }

    /// Wakes the task that verifies uploaded records before their segments are removed from the disk.
    pub(crate) fn request_inspections(&self) {
        self.gate.remote.inspections.fire();
    }
}
