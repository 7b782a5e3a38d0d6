//! An openraft log store on an unmanaged partition.
//!
//! Each entry is a record whose offset is the entry's index, and small entries share a batch. The vote and the id of the
//! last purged entry are the partition's user metadata.
//!
//! For brevity, the calls block. An application would wait for syncs on another thread.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;

use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{LogState, RaftLogReader};
use serde::{Deserialize, Serialize};
use taffrail::config::Retention;
use taffrail::partition::TruncateMode;
use taffrail::record::OwnedRecord;
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record};

use crate::Types;

/// A batch takes no more entries once its values reach this size.
const TARGET_BATCH_BYTES: usize = 64 << 10;

type AnyResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

#[derive(Clone, Debug)]
pub(crate) struct LogStore {
    pub(crate) partition: Partition,
}

#[derive(Default, Serialize, Deserialize)]
struct Metadata {
    vote: Option<VoteOf<Types>>,
    last_purged: Option<LogIdOf<Types>>,
}

impl LogStore {
    pub(crate) fn open(directory: &Path) -> AnyResult<Self> {
        let config = PartitionConfig::new().retention(Retention::forever());
        let store = Self { partition: Partition::open(directory, config)? };
        // A crash may have interrupted a purge.
        store.delete_purged_entries()?;
        Ok(store)
    }

    fn metadata(&self) -> AnyResult<Metadata> {
        let value = self.partition.user_metadata()?;
        Ok(value.map(|value| serde_json::from_slice(&value)).transpose()?.unwrap_or_default())
    }

    fn update_metadata(&self, change: impl FnOnce(&mut Metadata)) -> AnyResult<()> {
        let mut metadata = self.metadata()?;
        change(&mut metadata);
        Ok(self.partition.set_user_metadata(&serde_json::to_vec(&metadata)?)?)
    }

    fn delete_purged_entries(&self) -> AnyResult<()> {
        let start = Offset(self.metadata()?.last_purged.map_or(0, |id| id.index + 1));
        if start > self.partition.log_end_offset() {
            // A snapshot has replaced the whole log.
            self.partition.reset_to(start)?;
        } else {
            self.partition.delete_records(start)?;
        }
        Ok(())
    }

    fn read(&self, indexes: &impl RangeBounds<u64>) -> AnyResult<Vec<EntryOf<Types>>> {
        let start = match indexes.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        // For a range that includes purged entries, openraft expects the remaining entries instead of an error.
        let start = Bound::Included(Offset(start).max(self.partition.log_start_offset()));
        let end = indexes.end_bound().map(|index| Offset(*index));
        self.partition.range((start, end)).map(|record| decode(&record?)).collect()
    }

    fn write(&self, entries: impl IntoIterator<Item = EntryOf<Types>>) -> AnyResult<()> {
        // Purged entries are already in the snapshot, so they need not be stored again.
        let start = self.partition.log_start_offset();
        let mut entries = entries.into_iter().skip_while(|entry| Offset(entry.log_id.index) < start).peekable();
        let Some(first) = entries.peek().map(|entry| Offset(entry.log_id.index)) else { return Ok(()) };
        // openraft forbids gaps between entries, but its test suite leaves some. As a compromise, allow a gap only
        // before the first entry of an empty log.
        if first > self.partition.log_end_offset() && self.partition.last()?.is_none() {
            self.partition.reset_to(first)?;
        }
        let mut end = first;
        while entries.peek().is_some() {
            let mut batch = BatchBuilder::new();
            let base_offset = end;
            let mut bytes = 0;
            while let Some(entry) = entries.next_if(|_| bytes < TARGET_BATCH_BYTES) {
                let value = serde_json::to_vec(&entry)?;
                batch.push(&Record::new(&value))?;
                end += 1;
                bytes += value.len();
            }
            // There is no need to wait for each append, because the sync below covers all of them.
            let _ = self.partition.append_at(base_offset, &mut batch)?;
        }
        self.partition.sync_to(end)?;
        Ok(())
    }

    fn log_state(&self) -> AnyResult<LogState<Types>> {
        let last_purged_log_id = self.metadata()?.last_purged;
        let last = self.partition.last()?.as_ref().map(decode).transpose()?;
        Ok(LogState { last_purged_log_id, last_log_id: last.map(|entry| entry.log_id).or(last_purged_log_id) })
    }
}

fn decode(record: &OwnedRecord) -> AnyResult<EntryOf<Types>> {
    Ok(serde_json::from_slice(record.value().unwrap_or_default())?)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<EntryOf<Types>>>
    where
        R: RangeBounds<u64> + Clone + Debug + Send,
    {
        self.read(&range).map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.metadata().map_err(io::Error::other)?.vote)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        self.log_state().map_err(io::Error::other)
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        self.update_metadata(|metadata| metadata.vote = Some(*vote)).map_err(io::Error::other)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
    {
        self.write(entries).map_err(io::Error::other)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last_kept: Option<LogIdOf<Types>>) -> io::Result<()> {
        let end = last_kept.map_or(Offset(0), |id| Offset(id.index + 1)).max(self.partition.log_start_offset());
        // `Force` is needed because the partition treats every synced record as committed, even if Raft has not
        // committed it.
        self.partition.truncate_to(end, TruncateMode::Force).map(drop).map_err(io::Error::other)
    }

    async fn purge(&mut self, last_removed: LogIdOf<Types>) -> io::Result<()> {
        self.update_metadata(|metadata| metadata.last_purged = Some(last_removed)).map_err(io::Error::other)?;
        self.delete_purged_entries().map_err(io::Error::other)
    }
}
