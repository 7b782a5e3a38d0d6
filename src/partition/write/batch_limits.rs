//! Lets a producer check records and batches against a partition's settings before it sends them.

use std::sync::Arc;

use crate::clock::Clock;
use crate::config::PartitionConfig;
use crate::error::{Error, Result};
use crate::partition::Partition;
use crate::partition::settings::AtomicSettings;
use crate::record::builder::BatchBuilder;
use crate::record::negative_timestamp_error;
use crate::types::Timestamp;

/// The limits that a partition puts on client batches. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct BatchLimits(Arc<AtomicSettings>);

impl BatchLimits {
    /// Returns the limits of a local partition. They reflect later changes to its configuration.
    pub(crate) fn of(partition: &Partition) -> Self {
        Self(Arc::clone(&partition.inner.settings))
    }

    /// Creates limits for partitions that may be on other nodes.
    pub(crate) fn new(config: &PartitionConfig) -> Self {
        Self(Arc::new(AtomicSettings::new(config, /* is_replicated */ true)))
    }

    /// Changes limits that were created by [`Self::new`].
    pub(crate) fn update(&self, config: &PartitionConfig) {
        self.0.set(config);
    }

    /// Returns the size of the largest batch that the partition accepts.
    #[inline]
    pub(crate) fn max_batch_bytes(&self) -> u64 {
        self.0.max_batch_bytes()
    }

    /// Returns the limit on the decompressed size of a batch's records.
    pub(crate) fn max_decompressed_bytes(&self) -> usize {
        self.0.max_decompressed_bytes()
    }

    /// Returns whether [`Self::check_record`] rejects records without a key.
    #[inline]
    pub(crate) fn requires_keys(&self) -> bool {
        self.0.is_compacted()
    }

    /// Validates a record before it is batched. Rejects a missing key if the partition is compacted, and a negative or
    /// out-of-bounds timestamp. A record without a timestamp is accepted, because it will get the current time.
    #[inline]
    pub(crate) fn check_record(&self, has_key: bool, timestamp: Option<Timestamp>, clock: &dyn Clock) -> Result<()> {
        if !has_key && self.requires_keys() {
            return Err(Error::NullKey { index: 0 });
        }
        let Some(timestamp) = timestamp else { return Ok(()) };
        if timestamp.0 < 0 {
            return Err(negative_timestamp_error(timestamp));
        }
        if self.0.uses_log_append_time() {
            return Ok(());
        }
        self.0.check_timestamps(timestamp, timestamp, clock)
    }

    /// Seals a batch, and checks its compressed and decompressed sizes.
    pub(crate) fn check_size(&self, batch: &mut BatchBuilder) -> Result<()> {
        let header = *batch.seal(None)?;
        self.0.check_decompressed_size(&header, batch.size_bytes())?;
        self.0.check_batch_size(&header)
    }
}
