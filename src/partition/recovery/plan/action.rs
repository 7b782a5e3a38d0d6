//! The changes that a plan can ask for, in the order in which they are made.
//!
//! # Crash safety
//!
//! A crash can follow any action. The next recovery must then reach the same records, and report at least the same
//! losses. Four rules of order ensure that:
//!
//! 1. **Evidence comes before what would hide it.** A new segment hides a lost end, and so do an updated checkpoint, an
//!    updated inventory and the removal of a journal stamp. The findings are therefore saved before each of these. A
//!    placeholder hides nothing, because the inventory still lists the size that its segment should have.
//! 2. **A cut proceeds from the end.** The later segments leave the log before the torn one is cut, and a tail is
//!    copied before it is cut. An interrupted cut therefore leaves the damage that caused it, and the next recovery
//!    continues.
//! 3. **Deletions wait for proof.** The segments below the log start offset are deleted only after the log has been
//!    seen to reach that offset.
//! 4. **Data is durable before anything vouches for it.** The segments are rewritten and synced before a pending
//!    segment joins them, before the marker of a failed sync is removed, and before the recovery point or the inventory
//!    advances.
//!
//! The clean-shutdown file is removed before recovery begins, so an interrupted recovery always counts as a crash.
//!
//! # Terms
//!
//! The *inventory* is the file that lists the segments, their sizes and the synced offset. A journal *stamp* is a file
//! that ties journal entries to this partition. A sealed segment is *torn* if it has lost unsynced writes.

use std::ops::Range;

use crate::error::Corruption;
use crate::partition::metadata::flags::PartitionFlags;
use crate::partition::metadata::leader_epochs::LeaderEpochCache;
use crate::partition::metadata::offset_checkpoints::CheckpointKind;
use crate::types::{LeaderEpoch, Offset};

/// An action of the first round, which establishes the list of segments. Offsets are base offsets unless stated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FileAction {
    /// Replaces corrupt flags with [`PartitionFlags::UNKNOWN`].
    ResetFlags,
    /// Writes the log start offset that is in memory. After a failed write, the file may hold another one.
    SaveLogStart,
    /// Creates an empty file for a missing sealed segment, so that the log start offset stays the same and every
    /// missing range belongs to a segment.
    CreatePlaceholder(Offset),
    /// Replaces a corrupt checkpoint with the log start offset.
    ResetCheckpoint(CheckpointKind),
    /// Saves the finding that these offsets were lost with all segments.
    RecordLossOfAllSegments(Range<Offset>),
    CreateFlags(PartitionFlags),
    CreateFirstSegment(Offset),
    /// Replaces outdated leader epochs.
    StoreEpochs(LeaderEpochCache),
    /// Moves all segments after this one to `.cut-` files.
    CutSegmentsAfter(Offset),
}

/// An action of the second round, which establishes where the valid batches end. Positions are in the last segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TailAction {
    /// Removes preallocated space.
    TrimZeros {
        position: u64,
    },
    /// Copies the tail to a `.cut-` file if the disk has room, and truncates the segment.
    CutTail {
        position: u64,
        reason: Corruption,
    },
    /// Syncs the log, and appends this pending segment to it. The segment must then be scanned.
    AdoptPending {
        base: Offset,
        len: u64,
    },
    DeletePending {
        base: Offset,
    },
}

/// An action of the third round, which records the losses, makes the log durable and adjusts the metadata to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum EndAction {
    /// Saves the finding that the last segment lacks `offsets`, and starts a segment after them. The offsets are thus
    /// not reused, and their records can still be restored. `was_durable` is the field of the `CorruptRange`.
    SkipLostOffsets {
        offsets: Range<Offset>,
        position: u64,
        reason: Corruption,
        was_durable: bool,
    },
    /// Deletes the segments with these base offsets, which lie below the log start offset.
    DeleteObsolete(Vec<Offset>),
    /// Saves the restart as a finding, sets all segments aside as `.kept` files, including these obsolete ones, and
    /// starts an empty log at the log start offset.
    RestartLog {
        obsolete: Vec<Offset>,
    },
    /// Saves the corrupt ranges and the losses.
    SaveFindings,
    /// Durably removes from the inventory what is gone, before the log grows again.
    RetractInventory,
    /// Removes the producer snapshots beyond the log end, which would not match future appends.
    RemoveLaterSnapshots,
    /// Rewrites and syncs the records above the recovery point, except those below `synced_end`. Then removes the
    /// marker of a failed sync, and moves the recovery point to the log end.
    SyncLog {
        synced_end: Offset,
    },
    RemoveJournalStamps,
    /// Removes the marker of a failed sync that left no unsynced records to rewrite.
    ClearFailedSync,
    /// Lowers a checkpoint that is beyond the log end to this offset.
    LowerCheckpoint(CheckpointKind, Offset),
    /// Adjusts a tiered partition's record of its uploads to the log, so that new records do not count as uploaded.
    FitTierToLog,
    /// Trims the leader epochs to the log, starts the given epoch at its end, and stores the epochs.
    UpdateEpochs {
        start: Option<LeaderEpoch>,
    },
    /// Syncs the directory if it is new.
    FinishCreation,
    WriteInventory,
    /// Writes the inventory unless the stored one already describes the log.
    WriteInventoryIfChanged,
    /// Removes the producer snapshots that are no longer needed.
    PruneSnapshots,
    /// Removes the `.cut-` files whose segments are gone.
    ExpireSavedTails,
    /// Records the checksum of the active segment's transaction index.
    RecordActiveTxnChecksum,
    /// Records the checksums of the transaction indexes that have none.
    RecordMissingTxnChecksums,
}
