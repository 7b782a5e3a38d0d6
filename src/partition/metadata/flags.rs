//! `flags.taffrail`, which stores facts about everything that a partition has ever contained.
//!
//! Version 1 has this payload:
//!
//! ```text
//! position  size  field
//!        0     1  bit 0: the log has had an offset gap between batches
//!                 bit 1: the log has had a transactional batch
//!                 bit 2: the log has had a batch with a producer id
//!                 bit 3: user-metadata.taffrail must exist
//!                 bit 4: findings.taffrail must exist
//!                 bit 5: tier-<id>-*.taffrail must exist
//!                 bit 6: a segment may have been started before the previous one was synced
//!        1     4  highest leader epoch ever started, big-endian, or -1 for the last entry of the epoch checkpoint
//!        5     4  leader epoch in which a replica caught up, or -1
//!        9     8  offset that the log must reach for that epoch to count
//!       17     8  offset below which a replica may have removed tombstones and transaction markers
//! ```
//!
//! Each bit is written at a time that keeps it true after a crash:
//!
//! - Bits 0 and 1 are synced before the first batch after a gap, or the first transactional batch, is written.
//! - Bit 2 is synced before the recovery point passes the first batch with a producer id. That is early enough, because
//!   recovery scans everything above the recovery point.
//! - Bits 3 and 4 are set once their files are durable, and bit 4 is cleared before its file is removed. A crash
//!   therefore cannot make a file look lost.
//! - Bit 6 is synced before the first roll that does not wait for the sync of the previous segment.
//!
//! If there are segments but no file, as in a directory copied from a broker, bits 0 to 2 count as set.
//!
//! The fields at positions 5 and 9 state one fact about a replica: if its log reaches that offset, it has every record
//! that was committed before that epoch. With epoch 7 and offset 500, for example, a log that ends at 500 or later has
//! every record that was committed in epochs 0 to 6. If the log ends at 480, the fields prove nothing.
//!
//! As in Kafka, truncation drops epochs without records from the epoch checkpoint. The highest epoch is saved in this
//! file first, so that it is never reused.

use std::path::Path;

use super::dir_files::DirFiles;
use super::file_names::FLAGS_FILE;
use crate::error::{Error, Result};
use crate::partition::replica::history::ReplicaHistory;
use crate::partition::tier::state::TierTracker;
use crate::storage::checkpoint::framed;
use crate::storage::{Storage, formats};
use crate::types::LeaderEpoch;

pub(crate) const FLAGS_VERSION: u16 = formats::FLAGS.version;
/// Larger than the current format needs, so that a newer file is reported as unsupported rather than corrupt.
pub(crate) const MAX_FLAGS_BYTES: u64 = 4096;
const HAS_GAPS_BIT: u8 = 1 << 0;
const HAS_TRANSACTIONS_BIT: u8 = 1 << 1;
const HAS_PRODUCERS_BIT: u8 = 1 << 2;
const HAS_USER_METADATA_BIT: u8 = 1 << 3;
/// Bit 4 of the flags. It is not part of [`PartitionFlags`], because a copy of the partition gets the flags, but not
/// the findings of this directory.
const REQUIRES_FINDINGS_BIT: u8 = 1 << 4;
/// Bit 5 of the flags. Like bit 4, it describes only this directory.
const REQUIRES_TIER_FILE_BIT: u8 = 1 << 5;
const HAS_UNSYNCED_ROLLS_BIT: u8 = 1 << 6;

/// Persistent facts about everything the partition has ever contained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is an independent bit in the file")]
pub(crate) struct PartitionFlags {
    pub(crate) has_gaps: bool,
    pub(crate) has_transactions: bool,
    /// Set from the start in the partitions of a log, and otherwise by the first batch with a producer id.
    pub(crate) has_producers: bool,
    pub(crate) has_user_metadata: bool,
    /// Whether a segment may have been started before the previous one was synced. If not, no crash explains damage to
    /// a sealed segment.
    pub(crate) has_unsynced_rolls: bool,
    /// The highest leader epoch ever started, if the epoch checkpoint may lack it.
    pub(crate) highest_epoch: Option<LeaderEpoch>,
    pub(crate) replica: ReplicaHistory,
}

impl PartitionFlags {
    /// Flags for a new, empty partition.
    pub(crate) const NONE: Self = Self {
        has_gaps: false,
        has_transactions: false,
        has_producers: false,
        has_user_metadata: false,
        has_unsynced_rolls: false,
        highest_epoch: None,
        replica: ReplicaHistory::NONE,
    };
    /// Conservative flags for a partition with unknown contents.
    pub(crate) const UNKNOWN: Self = Self { has_gaps: true, has_transactions: true, has_producers: true, ..Self::NONE };

    /// Reads the file in a partition directory, or returns `None` if it is missing.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        let file = FlagsFile::read(storage, directory)?;
        Ok(file.map(|file| file.flags))
    }

    /// Like [`Self::read`], but a corrupt file counts as [`Self::UNKNOWN`].
    pub(crate) fn read_or_unknown(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        match Self::read(storage, directory) {
            Err(Error::CorruptFile { .. }) => Ok(Some(Self::UNKNOWN)),
            result => result,
        }
    }

    pub(crate) fn to_file(self) -> Vec<u8> {
        framed::frame(FLAGS_VERSION, &self.to_bytes())
    }

    pub(crate) fn parse(bytes: &[u8]) -> Self {
        let Some((&[flags, epoch @ ..], rest)) = bytes.split_first_chunk::<5>() else { return Self::UNKNOWN };
        let Some(replica) = ReplicaHistory::decode(rest) else { return Self::UNKNOWN };
        let highest_epoch = LeaderEpoch::from_i32(i32::from_be_bytes(epoch));
        Self {
            has_gaps: flags & HAS_GAPS_BIT != 0,
            has_transactions: flags & HAS_TRANSACTIONS_BIT != 0,
            // Transactions imply producers, even if the bit for producers is clear.
            has_producers: flags & (HAS_PRODUCERS_BIT | HAS_TRANSACTIONS_BIT) != 0,
            has_user_metadata: flags & HAS_USER_METADATA_BIT != 0,
            has_unsynced_rolls: flags & HAS_UNSYNCED_ROLLS_BIT != 0,
            highest_epoch,
            replica,
        }
    }

    fn to_bytes(self) -> Vec<u8> {
        let mut flags = 0;
        if self.has_gaps {
            flags |= HAS_GAPS_BIT;
        }
        if self.has_transactions {
            flags |= HAS_TRANSACTIONS_BIT;
        }
        if self.has_producers {
            flags |= HAS_PRODUCERS_BIT;
        }
        if self.has_user_metadata {
            flags |= HAS_USER_METADATA_BIT;
        }
        if self.has_unsynced_rolls {
            flags |= HAS_UNSYNCED_ROLLS_BIT;
        }
        let mut bytes = vec![flags];
        let highest_epoch = self.highest_epoch.map_or(-1, |epoch| epoch.0);
        bytes.extend(highest_epoch.to_be_bytes());
        self.replica.encode(&mut bytes);
        bytes
    }
}

/// The content of `flags.taffrail`.
#[derive(Clone, Copy)]
pub(crate) struct FlagsFile {
    pub(crate) flags: PartitionFlags,
    /// Whether `findings.taffrail` must exist.
    pub(crate) requires_findings: bool,
    pub(crate) requires_tier_file: bool,
}

impl FlagsFile {
    /// Reads the file in a partition directory, or returns `None` if it is missing.
    pub(crate) fn read(storage: &dyn Storage, directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(FLAGS_FILE);
        let Some(bytes) = framed::read_correcting(storage, &path, FLAGS_VERSION, MAX_FLAGS_BYTES)? else {
            return Ok(None);
        };
        let bits = bytes.first().copied().unwrap_or_default();
        Ok(Some(Self {
            flags: PartitionFlags::parse(&bytes),
            requires_findings: bits & REQUIRES_FINDINGS_BIT != 0,
            requires_tier_file: bits & REQUIRES_TIER_FILE_BIT != 0,
        }))
    }
}

/// Reads and writes the flags of an open partition.
pub(crate) struct FlagsStore<'a> {
    pub(super) files: &'a DirFiles,
    /// Decides whether the flags require the tier file.
    pub(super) tier: &'a TierTracker,
}

impl FlagsStore<'_> {
    /// Reads the flags file, or returns `None` if it is missing.
    pub(crate) fn read(&self) -> Result<Option<PartitionFlags>> {
        PartitionFlags::read(&*self.files.storage, &self.files.path)
    }

    /// Reads the flags file. A corrupt or missing one counts as [`PartitionFlags::UNKNOWN`].
    pub(crate) fn read_or_unknown(&self) -> Result<PartitionFlags> {
        let flags = PartitionFlags::read_or_unknown(&*self.files.storage, &self.files.path)?;
        Ok(flags.unwrap_or(PartitionFlags::UNKNOWN))
    }

    /// Replaces the flags, without changing whether `findings.taffrail` must exist.
    pub(crate) fn write(&self, flags: PartitionFlags) -> Result<()> {
        let requires_findings = requires_findings_file(&*self.files.storage, &self.files.path)?;
        self.replace_file(flags, requires_findings)
    }

    /// Records whether `findings.taffrail` must exist, without changing the flags.
    pub(crate) fn set_requires_findings(&self, requires_findings: bool) -> Result<()> {
        self.replace_file(self.read_or_unknown()?, requires_findings)
    }

    fn replace_file(&self, flags: PartitionFlags, requires_findings: bool) -> Result<()> {
        let mut bytes = flags.to_bytes();
        if requires_findings {
            bytes[0] |= REQUIRES_FINDINGS_BIT;
        }
        if self.tier.requires_file() {
            bytes[0] |= REQUIRES_TIER_FILE_BIT;
        }
        self.files.write_file(FLAGS_FILE, &framed::frame(FLAGS_VERSION, &bytes))
    }
}

/// Returns whether the flags in a partition directory show that `findings.taffrail` must exist.
pub(crate) fn requires_findings_file(storage: &dyn Storage, directory: &Path) -> Result<bool> {
    match FlagsFile::read(storage, directory) {
        Ok(Some(file)) => Ok(file.requires_findings),
        Ok(None) | Err(Error::CorruptFile { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Offset;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn flags_file_is_pinned() {
        let none = PartitionFlags::NONE;
        let each_bit = [
            ("01", PartitionFlags { has_gaps: true, ..none }),
            ("06", PartitionFlags { has_transactions: true, has_producers: true, ..none }),
            ("04", PartitionFlags { has_producers: true, ..none }),
            ("08", PartitionFlags { has_user_metadata: true, ..none }),
            ("40", PartitionFlags { has_unsynced_rolls: true, ..none }),
        ];
        for (bits, flags) in each_bit {
            let content = format!("{bits} ffffffff ffffffff 0000000000000000 0000000000000000");
            assert_eq!(flags.to_file(), frame(1, &content));
            assert_eq!(PartitionFlags::parse(&hex(&content)), flags);
        }
        assert_eq!([REQUIRES_FINDINGS_BIT, REQUIRES_TIER_FILE_BIT], [0x10, 0x20]);

        let content = "00 00000001 00000002 0000000000000003 0000000000000004";
        let flags = PartitionFlags::parse(&hex(content));
        assert_eq!(flags.highest_epoch, Some(LeaderEpoch(1)));
        assert_eq!(flags.replica.caught_up.map(|point| (point.epoch, point.offset)), Some((LeaderEpoch(2), Offset(3))));
        assert_eq!(flags.replica.tombstone_horizon, Offset(4));
        assert_eq!(flags.to_file(), frame(1, content));
    }
}
