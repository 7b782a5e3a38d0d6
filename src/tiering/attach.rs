//! The modes and the result of attaching a log to its object store again.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::types::{Offset, TopicPartition};

/// Whether [`Log::attach_store`](crate::Log::attach_store) changes anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum AttachMode {
    /// Only lists what is lost.
    DryRun,
    /// Accepts that loss, and rewrites the bucket.
    Write,
}

/// The result of [`Log::attach_store`](crate::Log::attach_store).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AttachReport {
    /// The uploaded offsets that are neither in an intact object nor on the leader's disk.
    pub lost_offsets: BTreeMap<TopicPartition, Vec<Range<Offset>>>,
}
