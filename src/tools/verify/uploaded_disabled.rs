//! Replaces the module `uploaded` without the feature `tiering`. No records are uploaded.
#![allow(clippy::unnecessary_wraps, clippy::unused_self, reason = "the signatures are those of the real module")]

use std::ops::Range;

use super::scan::{Layout, VerifiedDirectory};
use crate::error::Result;
use crate::partition::VerifiedPartition;
use crate::types::Offset;

#[derive(Default)]
pub(super) struct UploadedRecords {}

impl UploadedRecords {
    pub(super) fn prepare_repair(&self, verified: VerifiedDirectory, _: Layout) -> Result<VerifiedDirectory> {
        Ok(verified)
    }
}

pub(super) fn offsets_to_discard(_: &VerifiedPartition) -> Option<Vec<Range<Offset>>> {
    None
}
