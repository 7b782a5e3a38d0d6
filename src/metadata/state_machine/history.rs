//! Keeps two histories of a log apart, after a rollback of its metadata log or a restore.
//!
//! A metadata log can be *rolled back* to an older state, for example by restoring an old copy of its directory. It
//! then continues with other events than before, and has two *histories*. A node that has applied one history must not
//! mistake the other for it.
//!
//! The version of a metadata image is the number of events applied to it. Comparing versions is not enough, because new
//! events soon bring a rolled-back log to its former version. Nor is comparing quorum epochs, which two copies of a log
//! count up independently. However, every new controller records its election with a random incarnation id. Two
//! histories can part only at an election, so their latest elections differ at every later version. The image remembers
//! the most recent elections for this comparison.
//!
//! For example, a node has applied version 120, whose latest election has the id A. The log is rolled back to version
//! 100, and a controller is elected with the id B. When the log reaches version 120 again, its latest election is B, so
//! it does not include the node's position (120, A).
//!
//! A log that is restored from a backup or a bucket protects its clients in another way: it skips leader epochs and
//! producer ids. The original may have continued after its last backup or upload, and clients may still have the epochs
//! and ids of that *lost history*.

use std::collections::VecDeque;

use crate::ids::IncarnationId;
use crate::protocol::stored_struct;
use crate::types::LeaderEpoch;
use crate::util::random::Random;

/// The number of elections to remember. An image that is older than all of these elections cannot be used to detect a
/// rollback.
const MAX_ELECTIONS: usize = 1024;
/// Allows for a billion blocks of producer ids that the lost history has assigned.
pub(crate) const SKIPPED_PRODUCER_IDS: i64 = 1 << 40;
/// More leader epochs than a partition can have had in the lost history.
const MIN_SKIPPED_EPOCHS: u64 = 100_000;
/// Leaves room for over 2,000 restores, each from a backup of the previous one.
const MAX_SKIPPED_EPOCHS: u64 = 1_000_000;

stored_struct! {
    /// How far a log had come when it was backed up. Within one history, a later backup never compares as lower.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
    pub(crate) struct BackupPoint {
        pub(crate) metadata_version: u64,
        /// The sum of the end offsets of all partitions.
        pub(crate) total_offsets: u64,
    }
}

stored_struct! {
    /// Identifies a metadata image and the events that led to it.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub(crate) struct MetadataPosition {
        /// The image version, which is the number of events applied.
        pub(crate) version: u64,
        /// The incarnation id of the latest election of a controller, or zeros if there was none.
        pub(crate) incarnation_id: IncarnationId,
    }
}

stored_struct! {
    /// The positions of the most recent elections, oldest first. For compatibility with [format
    /// 1](super::image::format_1), this can also list registrations of nodes, and a version can have two entries.
    #[derive(Clone, Debug, Default, PartialEq, Eq)]
    pub(super) struct History {
        entries: VecDeque<MetadataPosition>,
    }
}

impl History {
    pub(super) fn push(&mut self, entry: MetadataPosition) {
        if self.entries.len() >= MAX_ELECTIONS
            && let Some(oldest) = self.entries.pop_front()
        {
            // If the oldest version has two entries, forget both.
            self.entries.retain(|other| other.version != oldest.version);
        }
        self.entries.push_back(entry);
    }

    /// Returns the position of the image that had `version`. Its id is zeros if no election is remembered up to then.
    pub(super) fn position_at(&self, version: u64) -> MetadataPosition {
        let incarnation_id = self.latest_entry(version).map_or_default(|entry| entry.incarnation_id);
        MetadataPosition { version, incarnation_id }
    }

    /// Returns `false` if the image that had the version of `position` is known to have had another id.
    pub(super) fn agrees_with(&self, position: MetadataPosition) -> bool {
        // Without an election to compare, a rollback cannot be detected.
        let Some(latest) = self.latest_entry(position.version) else { return true };
        // That version may have two entries, and the id of either is valid.
        self.entries.contains(&MetadataPosition { version: latest.version, ..position })
    }

    /// Returns each entry together with the next one.
    pub(super) fn neighbours(&self) -> impl Iterator<Item = (&MetadataPosition, &MetadataPosition)> {
        self.entries.iter().zip(self.entries.iter().skip(1))
    }

    fn latest_entry(&self, version: u64) -> Option<&MetadataPosition> {
        self.entries.iter().rfind(|entry| entry.version <= version)
    }
}

/// Returns the leader epoch with which a restored log continues after `highest`, or `None` if too few are left.
///
/// A reader detects the loss of its last record only if that record's epoch is not used again (KIP-320). The same
/// backup can be restored twice, so the number of skipped epochs is random.
pub(crate) fn epoch_after_restore(highest: LeaderEpoch, seed: u64) -> Option<LeaderEpoch> {
    let skipped = MIN_SKIPPED_EPOCHS + Random::seeded(seed).below(MAX_SKIPPED_EPOCHS - MIN_SKIPPED_EPOCHS);
    let skipped = i32::try_from(skipped).ok()?;
    highest.0.checked_add(skipped).map(LeaderEpoch)
}
