//! Unrestricted access to the partitions of a log.

use super::sealed::Sealed;
#[cfg(doc)]
use crate::error::RequestError;
use crate::error::Result;
use crate::log::handle::Log;
use crate::partition::Partition;

/// Lets a test put the partitions of a [`Log`] into states that its clients cannot produce.
pub trait LogTestExt: Sealed {
    /// Returns the [`Partition`] behind [`Log::partition`].
    ///
    /// Appending to it or truncating it bypasses the log's coordinators, and can break the log's guarantees.
    /// [`Partition::close`] and [`Partition::set_config`] return
    /// [`RequestError::ManagedPartition`].
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Log::partition`].
    fn raw_partition(&self, topic: &str, partition: u32) -> Result<Partition>;
}

impl Sealed for Log {}

impl LogTestExt for Log {
    fn raw_partition(&self, topic: &str, partition: u32) -> Result<Partition> {
        // This is the private inherent method of the same name.
        Self::raw_partition(self, topic, partition)
    }
}
