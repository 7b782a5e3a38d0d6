//! Tracks the scrub that a replica must finish before a reassignment may delete other replicas.
//!
//! Those replicas may have the only intact copy of a batch whose corruption nothing has read yet. A replica that will
//! remain therefore reports none of its records as intact until it has read them all, and has repaired what it found.

use super::assignment::Assignment;
use crate::partition::ScrubCursor;

/// The progress of a replica's scrub for the running reassignment.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verification {
    NotRequired,
    /// The next step starts here.
    Due(ScrubCursor),
    /// A step is running without the replica's lock.
    Reading,
    Finished,
}

impl Verification {
    /// Applies a new assignment. The progress survives elections, but counts for only one reassignment.
    pub(super) fn update(&mut self, previous: Option<&Assignment>, assignment: &Assignment) {
        if previous.is_none_or(|previous| previous.reassignment != assignment.reassignment) {
            *self = Self::NotRequired;
        }
        if matches!(self, Self::NotRequired) && assignment.outlasts_pending_deletion() {
            *self = Self::Due(ScrubCursor::START);
        }
    }

    pub(super) const fn is_unfinished(self) -> bool {
        matches!(self, Self::Due(_) | Self::Reading)
    }

    /// Returns where the next step starts, if one is due. The caller must then call [`Self::end_step`].
    pub(super) const fn begin_step(&mut self) -> Option<ScrubCursor> {
        let Self::Due(cursor) = *self else { return None };
        *self = Self::Reading;
        Some(cursor)
    }

    /// Continues with `next`, unless the reassignment has changed during the step.
    pub(super) const fn end_step(&mut self, next: Self) {
        if matches!(self, Self::Reading) {
            *self = next;
        }
    }
}
