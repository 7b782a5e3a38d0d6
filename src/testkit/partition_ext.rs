//! Maintenance of a partition at a time that a test chooses.

use super::sealed::Sealed;
use crate::clock::ClockReading;
use crate::error::Result;
use crate::partition::{CompactionReport, CompactionStatus, MaintenanceReport, Partition};

/// Runs the maintenance of a [`Partition`] at a given time, without changing its clock.
pub trait PartitionTestExt: Sealed {
    /// Runs [`Partition::maintain`] as if the clock read `now`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Partition::maintain`].
    fn maintain_at(&self, now: ClockReading) -> Result<MaintenanceReport>;

    /// Runs [`Partition::compact`] as if the clock read `now`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Partition::compact`].
    fn compact_at(&self, now: ClockReading, budget_bytes: u64) -> Result<CompactionStatus>;

    /// Runs [`Partition::compact_all`] as if the clock read `now`.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Partition::compact_all`].
    fn compact_all_at(&self, now: ClockReading) -> Result<CompactionReport>;
}

impl Sealed for Partition {}

// Each method calls the private inherent method of the same name.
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
