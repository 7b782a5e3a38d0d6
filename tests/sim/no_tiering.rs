//! Replaces the module `tiering` without the feature `slow-tests`. No seed is tiered, so the hooks do nothing.
#![expect(clippy::unused_self, reason = "the signatures match those in `tiering`")]

use taffrail::partition::FetchData;
use taffrail::{Error, LogBuilder, Offset, Partition, ReadOptions, Result, TopicConfig};

use crate::model::PartitionId;
use crate::world::World;

impl World {
    pub(crate) fn is_tiered(&self) -> bool {
        false
    }

    pub(crate) fn with_object_store(&mut self, builder: LogBuilder) -> LogBuilder {
        builder
    }

    pub(crate) fn with_tiering(&mut self, _name: &str, config: TopicConfig) -> TopicConfig {
        config
    }

    pub(crate) fn before_config_change(&mut self, _name: &str, _config: &TopicConfig) {}

    pub(crate) fn try_step_tier(&mut self) -> bool {
        false
    }

    pub(crate) fn complete_late_store_requests(&self) {}

    pub(crate) fn run_downloads(&mut self) -> bool {
        false
    }

    pub(crate) fn read_for_check(&self, partition: &Partition, offset: u64, options: ReadOptions) -> Result<FetchData> {
        partition.try_read(Offset(offset), options)
    }

    pub(crate) fn is_injected_store_error(&self, _error: &Error) -> bool {
        false
    }

    pub(crate) fn check_tier(&mut self) {}

    pub(crate) fn remote_bytes(&self, _partition_id: PartitionId) -> u64 {
        0
    }

    pub(crate) fn expect_offsets_download(&mut self) {}

    pub(crate) fn stop_store_faults(&mut self) {}

    pub(crate) fn await_uploads(&mut self) {}

    pub(crate) fn run_final_tier_phase(&mut self) {}
}
