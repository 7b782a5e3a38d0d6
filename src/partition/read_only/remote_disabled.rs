//! Replaces the module `remote` without the feature `tiering`. Tiered partitions are rejected.

use std::convert::Infallible;
use std::ops::Range;
use std::path::Path;

use super::Visitor;
use crate::error::Result;
use crate::partition::metadata::file_names::check_not_tiered;
use crate::storage::{DirEntry, Storage};
use crate::types::{Offset, TopicPartition};

#[derive(Debug, Default)]
pub(super) struct RemoteSource;

/// No value of this type exists.
#[derive(Clone, Debug)]
pub(crate) struct RemoteRecords {
    pub(crate) offsets: Range<Offset>,
    never: Infallible,
}

impl RemoteRecords {
    pub(super) fn find(
        _: &RemoteSource,
        _: &dyn Storage,
        directory: &Path,
        entries: &[DirEntry],
        _: &TopicPartition,
        _: Offset,
    ) -> Result<Option<Self>> {
        check_not_tiered(directory, entries)?;
        Ok(None)
    }

    pub(super) fn check_readable(&self) -> Result<()> {
        match self.never {}
    }

    pub(crate) fn scan_as_segments(&self, _: Range<Offset>, _: u32, _: Visitor<'_>) -> Result<()> {
        match self.never {}
    }
}
