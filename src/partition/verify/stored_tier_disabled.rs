//! Replaces the module `stored_tier` without the feature `tiering`. The verifier rejects tiered partitions.
#![allow(clippy::unnecessary_wraps, clippy::unused_self, reason = "the signatures are those of the real module")]

use std::path::Path;

use crate::config::PartitionConfig;
use crate::error::Result;
use crate::partition::Partition;
use crate::storage::{DirEntry, Storage};
use crate::types::{Offset, TierId};

#[derive(Clone, Debug, Default)]
pub(crate) struct StoredTier {
    pub(crate) expected_id: Option<TierId>,
    pub(crate) local_log_start: Offset,
}

impl StoredTier {
    pub(super) fn read_file(&mut self, _: &dyn Storage, _: &Path, _: &[DirEntry]) -> Result<()> {
        Ok(())
    }

    pub(crate) fn id(&self) -> Option<TierId> {
        None
    }

    pub(super) fn log_start(&self) -> Option<Offset> {
        None
    }

    pub(super) fn configure(&self, config: PartitionConfig) -> PartitionConfig {
        config
    }

    pub(super) fn download_missing(&self, _: &Partition) -> Result<()> {
        Ok(())
    }
}
