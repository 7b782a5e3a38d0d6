//! Methods that only this repository's tests and benchmarks need. Not part of the public API.
//!
//! Each method of a trait calls the private inherent method of the same name.

use crate::clock::ClockReading;
use crate::error::Result;
use crate::log::handle::Log;
use crate::partition::{CompactionReport, CompactionStatus, MaintenanceReport, Partition};

/// Lets a test put the partitions of a [`Log`] into states that its clients cannot produce.
#[doc(hidden)]
pub trait LogTestExt {
    /// Returns the [`Partition`] behind [`Log::partition`].
    ///
    /// Appending to it or truncating it bypasses the log's coordinators, and can break the log's guarantees.
    /// [`Partition::close`] and [`Partition::set_config`] fail.
    fn raw_partition(&self, topic: &str, partition: u32) -> Result<Partition>;
}

impl LogTestExt for Log {
    fn raw_partition(&self, topic: &str, partition: u32) -> Result<Partition> {
        Self::raw_partition(self, topic, partition)
    }
}

/// Runs the maintenance of a [`Partition`] as if its clock read `now`.
#[doc(hidden)]
pub trait PartitionTestExt {
    fn maintain_at(&self, now: ClockReading) -> Result<MaintenanceReport>;
    fn compact_at(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus>;
    fn compact_all_at(&self, now: ClockReading) -> Result<CompactionReport>;
}

impl PartitionTestExt for Partition {
    fn maintain_at(&self, now: ClockReading) -> Result<MaintenanceReport> {
        Self::maintain_at(self, now)
    }

    fn compact_at(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus> {
        Self::compact_at(self, now, budget_bytes)
    }

    fn compact_all_at(&self, now: ClockReading) -> Result<CompactionReport> {
        Self::compact_all_at(self, now)
    }
}
