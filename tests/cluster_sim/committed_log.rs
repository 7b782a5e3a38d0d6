//! The model's copy of everything that a partition's high watermark has ever passed, including the records that
//! compaction or retention has since removed.

use std::collections::BTreeMap;
use std::ops::Range;

use taffrail::partition::{FetchData, ReadLimit};
use taffrail::record::{Batches, ControlRecord, RecordView};
use taffrail::types::{IsolationLevel, LeaderEpoch, ProducerId};
use taffrail::{Offset, Partition, ReadOptions, Result};

/// Returns the id in a record's first header. The id is the record's index in the `History`. Returns `None` for
/// transaction markers and for records of internal topics.
pub(crate) fn record_id(record: &RecordView<'_>) -> Option<usize> {
    Some(usize::from_be_bytes(record.headers().next()?.value()?.try_into().ok()?))
}

/// Returns the first offset on a replica's disk.
pub(crate) fn local_log_start(replica: &Partition) -> Offset {
    #[cfg(feature = "tiering")]
    return replica.local_log_start_offset();
    #[cfg(not(feature = "tiering"))]
    replica.log_start_offset()
}

/// Reads from a replica, and waits only for a download.
fn read(replica: &Partition, offset: Offset, options: ReadOptions) -> Result<FetchData> {
    if offset < local_log_start(replica) { replica.read(offset, options) } else { replica.try_read(offset, options) }
}

/// Visits the records in `offsets` that a consumer sees. Returns the offset at which the last read ended.
pub(crate) fn read_committed(
    replica: &Partition,
    offsets: Range<Offset>,
    visit: &mut dyn FnMut(&RecordView<'_>),
) -> Offset {
    let mut next = offsets.start;
    while next < offsets.end {
        let data = read(replica, next, ReadOptions::new().isolation_level(IsolationLevel::ReadCommitted)).unwrap();
        assert!(data.next_offset() > next, "a read of {} makes no progress at {next}", replica.name());
        for record in data.records() {
            visit(&record);
        }
        next = data.next_offset();
    }
    next
}

/// The record, transaction marker or empty batch at one offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) offset: Offset,
    pub(crate) id: Option<usize>,
    pub(crate) is_empty_batch: bool,
    leader_epoch: Option<LeaderEpoch>,
    /// The producer of a transactional record or a marker.
    transaction: Option<ProducerId>,
    control: Option<ControlRecord>,
    pub(crate) key: Option<Vec<u8>>,
    pub(crate) value: Option<Vec<u8>>,
}

impl Entry {
    /// Reads the entries in `offsets` from a replica, including aborted records and transaction markers.
    pub(crate) fn read(replica: &Partition, offsets: Range<Offset>) -> Result<Vec<Self>> {
        let options = ReadOptions::new().up_to(ReadLimit::LogEnd).isolation_level(IsolationLevel::ReadUncommitted);
        let mut entries = Vec::new();
        let mut next = offsets.start;
        while next < offsets.end {
            let data = read(replica, next, options)?;
            assert!(data.next_offset() > next, "a read of {} makes no progress at {next}", replica.name());
            entries.extend(Self::decode(data.batches(), &(next..offsets.end)));
            next = data.next_offset();
        }
        Ok(entries)
    }

    /// Returns the entries of `batches` that are in `offsets`.
    pub(crate) fn decode(batches: &Batches, offsets: &Range<Offset>) -> Vec<Self> {
        let mut entries = Vec::new();
        for batch in batches {
            let header = batch.header();
            let offset = header.base_offset();
            if header.record_count() == 0 && offsets.contains(&offset) {
                entries.push(Self {
                    offset,
                    is_empty_batch: true,
                    leader_epoch: header.leader_epoch(),
                    ..Self::default()
                });
            }
            let transaction = if header.is_transactional() { header.producer_id() } else { None };
            let records = batch.records().filter(|record| offsets.contains(&record.offset()));
            entries.extend(records.map(|record| Self {
                offset: record.offset(),
                id: record_id(&record),
                is_empty_batch: false,
                leader_epoch: header.leader_epoch(),
                transaction,
                control: batch.control(),
                key: record.key().map(<[u8]>::to_vec),
                value: record.value().map(<[u8]>::to_vec),
            }));
        }
        entries
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    /// A non-transactional record, or one whose transaction has committed.
    Visible,
    /// A record whose transaction is still open.
    Undecided,
    Aborted,
    Marker,
}

#[derive(Default)]
pub(crate) struct CommittedLog {
    /// Indexed by offset.
    entries: Vec<(Entry, Status)>,
    /// The offsets of the records in each producer's open transaction.
    open_transactions: BTreeMap<ProducerId, Vec<usize>>,
}

impl CommittedLog {
    pub(crate) fn end(&self) -> Offset {
        Offset(self.entries.len() as u64)
    }

    pub(crate) fn get(&self, offset: Offset) -> Option<&(Entry, Status)> {
        self.entries.get(offset.0 as usize)
    }

    pub(crate) fn has_open_transactions(&self) -> bool {
        !self.open_transactions.is_empty()
    }

    /// Returns the first offset of the oldest open transaction, or else the end of the log.
    pub(crate) fn last_stable_offset(&self) -> Offset {
        self.open_transactions.values().flatten().min().map_or(self.end(), |index| Offset(*index as u64))
    }

    /// Appends an entry. For a transaction marker, returns `(record id, is_commit)` for each record of the transaction.
    pub(crate) fn push(&mut self, entry: Entry) -> Vec<(usize, bool)> {
        assert_eq!(entry.offset, self.end(), "committed offsets have a gap");
        let mut decided = Vec::new();
        let status = match (entry.transaction, &entry.control) {
            _ if entry.is_empty_batch => Status::Marker,
            (None, _) => Status::Visible,
            (Some(producer), None) => {
                self.open_transactions.entry(producer).or_default().push(self.entries.len());
                Status::Undecided
            }
            (Some(producer), Some(marker)) => {
                let is_commit = matches!(marker, ControlRecord::Commit { .. });
                for index in self.open_transactions.remove(&producer).unwrap_or_default() {
                    let (entry, status) = &mut self.entries[index];
                    *status = if is_commit { Status::Visible } else { Status::Aborted };
                    decided.extend(entry.id.map(|id| (id, is_commit)));
                }
                Status::Marker
            }
        };
        self.entries.push((entry, status));
        decided
    }

    /// Returns the entries in `offsets` that a read must not skip.
    pub(crate) fn required_entries(
        &self,
        offsets: Range<Offset>,
        isolation: IsolationLevel,
        is_compacted: bool,
    ) -> impl Iterator<Item = &Entry> {
        let entries = self.entries.iter().take(offsets.end.0 as usize).skip(offsets.start.0 as usize);
        let required = entries.filter(move |(entry, status)| match status {
            Status::Visible => !is_compacted || (entry.value.is_some() && !self.is_superseded(entry)),
            Status::Undecided => true,
            Status::Aborted => !is_compacted && isolation == IsolationLevel::ReadUncommitted,
            Status::Marker => false,
        });
        required.map(|(entry, _)| entry)
    }

    /// Returns `true` if a later visible record has the same key.
    pub(crate) fn is_superseded(&self, entry: &Entry) -> bool {
        let later = &self.entries[entry.offset.0 as usize + 1..];
        later.iter().any(|(other, status)| *status == Status::Visible && other.key == entry.key)
    }
}
