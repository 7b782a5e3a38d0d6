//! Tracks the scrub that a replica must finish before a reassignment may delete other replicas.
//!
//! Those replicas may have the only intact copy of a batch whose corruption nothing has read yet. A replica that will
//! remain therefore reports none of its records as intact until it has read them all, and has repaired what it found.
//!
//! Reading terabytes can take longer than a process lives, so a long scrub stores its progress in the partition's
//! `verification.taffrail`. That file is one checksummed frame, and is not synced. Without it, the scrub starts over.
//!
//! ```text
//!  0                        8                                    16
//!  | id of the reassignment | offset in the segment to read next | offset at which to stop |
//! ```

use std::time::Duration;

use bytes::{Buf, BufMut};

use super::assignment::Assignment;
use crate::clock::MonotonicTime;
use crate::error::Result;
use crate::partition::{Partition, ScrubCursor, ScrubStep};
use crate::segment::IndexEntry;
use crate::storage::checkpoint::{framed, skip_if_disk_full};
use crate::storage::formats;
use crate::types::Offset;
use crate::util::trace;

const FILE_NAME: &str = formats::VERIFICATION.name;
const VERSION: u16 = formats::VERIFICATION.version;
const CONTENT_BYTES: usize = 24;
const STEP_BYTES: u64 = 16 << 20;
/// A shorter scrub stores nothing, and is repeated after a restart.
const MIN_STORED_DURATION: Duration = Duration::from_secs(10);

/// The state of a replica's scrub for the running reassignment.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verification {
    NotRequired,
    /// The next step starts here.
    Due(Progress),
    /// A step is running without the replica's lock.
    Reading,
    Finished,
}

/// How far an unfinished scrub has come.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    reassignment_id: u64,
    /// `None` before the first step, which reads the stored progress.
    cursor: Option<ScrubCursor>,
    /// The time of the first step in this process.
    started_at: Option<MonotonicTime>,
}

impl Verification {
    /// Applies a new assignment. The progress survives elections, but counts for only one reassignment.
    pub(super) fn update(&mut self, previous: Option<&Assignment>, assignment: &Assignment) {
        if previous.and_then(Assignment::reassignment_id) != assignment.reassignment_id() {
            *self = Self::NotRequired;
        }
        if matches!(self, Self::NotRequired)
            && assignment.outlasts_pending_deletion()
            && let Some(reassignment_id) = assignment.reassignment_id()
        {
            *self = Self::Due(Progress { reassignment_id, cursor: None, started_at: None });
        }
    }

    pub(super) const fn is_unfinished(self) -> bool {
        matches!(self, Self::Due(_) | Self::Reading)
    }

    /// Returns where the next step starts, if one is due. The caller must then call [`Self::end_step`].
    pub(super) const fn begin_step(&mut self) -> Option<Progress> {
        let Self::Due(progress) = *self else { return None };
        *self = Self::Reading;
        Some(progress)
    }

    /// Continues with `next`, unless the reassignment has changed during the step.
    pub(super) const fn end_step(&mut self, next: Self) {
        if matches!(self, Self::Reading) {
            *self = next;
        }
    }
}

impl Progress {
    /// Verifies the next batches, and returns the state after that. Blocks on the disk.
    pub(super) fn step(self, partition: &Partition, now: MonotonicTime) -> Result<Verification> {
        let cursor = self.cursor.or_else(|| self.load(partition)).unwrap_or(ScrubCursor::START);
        let next = match cursor.scrub(partition, STEP_BYTES) {
            Some(ScrubStep { error: Some(error), .. }) => return Err(error),
            Some(step) => step.cursor,
            None => {
                partition.health().check_writable()?;
                return Ok(Verification::Finished);
            }
        };
        let started_at = self.started_at.unwrap_or(now);
        let has_finished_segment = next.next.position == 0;
        if has_finished_segment && now.since(started_at) >= MIN_STORED_DURATION {
            self.save(partition, next);
        }
        Ok(Verification::Due(Self { cursor: Some(next), started_at: Some(started_at), ..self }))
    }

    /// Returns the cursor that an earlier process has stored for this reassignment. A failure is only logged.
    fn load(self, partition: &Partition) -> Option<ScrubCursor> {
        let dir = partition.dir();
        let content = match framed::read_framed(&*dir.storage, &dir.join(FILE_NAME), VERSION, CONTENT_BYTES as u64) {
            Ok(content) => content?,
            Err(error) => {
                trace::warn!(partition, error = &error, "ignoring {FILE_NAME}");
                return None;
            }
        };
        self.decode(&content)
    }

    fn decode(self, mut content: &[u8]) -> Option<ScrubCursor> {
        if content.len() != CONTENT_BYTES {
            return None;
        }
        let reassignment_id = content.get_u64();
        let next = IndexEntry::new(Offset(content.get_u64()), 0);
        let end = Offset(content.get_u64());
        (reassignment_id == self.reassignment_id).then_some(ScrubCursor { next, end })
    }

    /// Stores `cursor`, which is at the start of a segment. A failure is only logged.
    fn save(self, partition: &Partition, cursor: ScrubCursor) {
        let result = partition.replication().write_hint_file(FILE_NAME, &self.encode(cursor));
        if let Err(error) = skip_if_disk_full(result) {
            trace::warn!(partition, error = &error, "failed to write {FILE_NAME}");
        }
    }

    fn encode(self, cursor: ScrubCursor) -> Vec<u8> {
        let mut content = Vec::new();
        content.put_u64(self.reassignment_id);
        content.put_u64(cursor.next.offset.0);
        content.put_u64(cursor.end.0);
        framed::frame(VERSION, &content)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn progress_of_verification_is_pinned() {
        let content = "0000000000000001 0000000000000002 0000000000000003";
        let progress = Progress { reassignment_id: 1, cursor: None, started_at: None };
        let cursor = progress.decode(&hex(content)).unwrap();
        assert_eq!((cursor.next.offset, cursor.end), (Offset(2), Offset(3)));
        assert_eq!(progress.encode(cursor), frame(1, content));
    }
}
