//! What a partial backup lacks. The backup stores this, so that its restore can report it.
//!
//! Version 1 of `backup-gaps.taffrail` has four lists, in the order of the fields of [`Gaps`]. Each list is a count (8)
//! followed by its partitions (string). In the last two lists, a start and an end offset (8 each) follow each
//! partition.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::path::Path;

use super::options::BackupReport;
use crate::directory::backup_dir::{FileList, GAPS_FILE};
use crate::error::{Error, Result};
use crate::storage::checkpoint::{framed, read_framed};
use crate::storage::{Storage, formats};
use crate::tools::read_only::stored_log::StoredLog;
use crate::types::{Offset, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::field_reader::{FieldReader, put_string};

const VERSION: u16 = formats::BACKUP_GAPS.version;
const MAX_FILE_BYTES: u64 = 256 << 20;

type OffsetRanges = BTreeMap<TopicPartition, Range<Offset>>;

/// The partitions and offsets that a backup lacks. The application sees them in a [`BackupReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gaps {
    /// The partitions of a cluster that had no replica on the node.
    pub(super) missing: SortedSet<TopicPartition>,
    /// The partitions whose replica on the node was not known to be in sync.
    pub(super) out_of_sync: SortedSet<TopicPartition>,
    /// The offsets that a replica had above its high watermark. Only partitions in `out_of_sync` have an entry.
    pub(super) unconfirmed: OffsetRanges,
    /// The offsets that the option `local_only` has left out, because they are only in the object store.
    pub(super) omitted: OffsetRanges,
}

impl Gaps {
    /// Returns what `log` lacks if it is a backup, and otherwise nothing.
    pub(crate) fn of_backup(log: &StoredLog) -> Result<Self> {
        Self::read(&*log.source.storage, &log.source.directory)
    }

    pub(crate) fn read(storage: &dyn Storage, root: &Path) -> Result<Self> {
        // An update by an earlier release leaves the file behind, but does not list it.
        if !FileList::of_backup(storage, root)?.is_some_and(|list| list.has_gaps()) {
            return Ok(Self::default());
        }
        let path = root.join(GAPS_FILE);
        let decoded = match read_framed(storage, &path, VERSION, MAX_FILE_BYTES)? {
            Some(bytes) => Self::decode(&bytes),
            None => Err("the file is missing".to_owned()),
        };
        decoded.map_err(|reason| Error::malformed_file(path, reason))
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns whether there are gaps other than `omitted`, which concerns only the oldest records.
    pub(super) fn lacks_latest_records(&self) -> bool {
        !self.missing.is_empty() || !self.out_of_sync.is_empty()
    }

    pub(crate) fn may_lack_latest_records(&self, partition: &TopicPartition) -> bool {
        self.missing.contains(partition) || self.out_of_sync.contains(partition)
    }

    /// Returns the report of a backup that has these gaps, without its offsets and sizes.
    pub(crate) fn into_report(self) -> BackupReport {
        BackupReport {
            missing_partitions: self.missing.iter().cloned().collect(),
            out_of_sync_partitions: self.out_of_sync.iter().cloned().collect(),
            unconfirmed_offsets: self.unconfirmed,
            omitted_offsets: self.omitted,
            ..BackupReport::default()
        }
    }

    /// Returns the content of the file.
    pub(super) fn to_file(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for partitions in [&self.missing, &self.out_of_sync] {
            bytes.extend((partitions.len() as u64).to_be_bytes());
            for partition in partitions {
                put_string(&partition.to_string(), &mut bytes);
            }
        }
        for ranges in [&self.unconfirmed, &self.omitted] {
            bytes.extend((ranges.len() as u64).to_be_bytes());
            for (partition, offsets) in ranges {
                put_string(&partition.to_string(), &mut bytes);
                bytes.extend(offsets.start.0.to_be_bytes());
                bytes.extend(offsets.end.0.to_be_bytes());
            }
        }
        framed::frame(VERSION, &bytes)
    }

    fn decode(bytes: &[u8]) -> std::result::Result<Self, String> {
        let mut reader = FieldReader::new(bytes);
        let mut gaps = Self::default();
        for partitions in [&mut gaps.missing, &mut gaps.out_of_sync] {
            for _ in 0..reader.u64("a count")? {
                partitions.insert(read_partition(&mut reader)?);
            }
        }
        for ranges in [&mut gaps.unconfirmed, &mut gaps.omitted] {
            for _ in 0..reader.u64("a count")? {
                let partition = read_partition(&mut reader)?;
                let start = Offset(reader.u64("an offset")?);
                let end = Offset(reader.u64("an offset")?);
                ranges.insert(partition, start..end);
            }
        }
        reader.finish()?;
        Ok(gaps)
    }
}

/// Lists the partitions that are affected.
impl fmt::Display for Gaps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let partitions: SortedSet<_> =
            self.missing.iter().chain(&self.out_of_sync).chain(self.omitted.keys()).collect();
        let names: Vec<_> = partitions.iter().map(ToString::to_string).collect();
        f.write_str(&names.join(", "))
    }
}

fn read_partition(reader: &mut FieldReader<'_>) -> std::result::Result<TopicPartition, String> {
    TopicPartition::from_directory_name(reader.string("a partition")?).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::pinned_bytes::{frame, hex};

    #[test]
    fn gaps_of_a_backup_are_pinned() {
        let content = "0000000000000001 0003742d30 0000000000000001 0003742d31 \
                       0000000000000001 0003742d31 0000000000000002 0000000000000003 \
                       0000000000000001 0003742d32 0000000000000004 0000000000000005";
        let gaps = Gaps {
            missing: [("t", 0).into()].into_iter().collect(),
            out_of_sync: [("t", 1).into()].into_iter().collect(),
            unconfirmed: [(("t", 1).into(), Offset(2)..Offset(3))].into(),
            omitted: [(("t", 2).into(), Offset(4)..Offset(5))].into(),
        };
        assert_eq!(gaps.to_file(), frame(1, content));
        assert_eq!(Gaps::decode(&hex(content)), Ok(gaps));
    }
}
