//! The state machine that openraft's test suite needs beside a log store. It has no data, and does not use taffrail.

use std::io::Cursor;
use std::sync::{Arc, Mutex};

use openraft::storage::RaftStateMachine;
use openraft::{
    Entry, EntryPayload, LogId, RaftSnapshotBuilder, Snapshot, SnapshotMeta, StorageError, StoredMembership,
};

use crate::Types;

type Meta = SnapshotMeta<u64, ()>;
type StorageResult<T> = Result<T, StorageError<u64>>;

#[derive(Clone, Debug, Default)]
pub(crate) struct StateMachine {
    applied: Meta,
    /// Shared with the snapshot builders.
    snapshot: Arc<Mutex<Option<Meta>>>,
}

fn snapshot(meta: Meta) -> Snapshot<Types> {
    Snapshot { meta, snapshot: Box::default() }
}

impl RaftSnapshotBuilder<Types> for StateMachine {
    async fn build_snapshot(&mut self) -> StorageResult<Snapshot<Types>> {
        *self.snapshot.lock().unwrap() = Some(self.applied.clone());
        Ok(snapshot(self.applied.clone()))
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> StorageResult<(Option<LogId<u64>>, StoredMembership<u64, ()>)> {
        Ok((self.applied.last_log_id, self.applied.last_membership.clone()))
    }

    async fn apply<I: IntoIterator<Item = Entry<Types>> + Send>(&mut self, entries: I) -> StorageResult<Vec<()>> {
        let mut responses = Vec::new();
        for entry in entries {
            self.applied.last_log_id = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                self.applied.last_membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            responses.push(());
        }
        Ok(responses)
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> StorageResult<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &Meta, _data: Box<Cursor<Vec<u8>>>) -> StorageResult<()> {
        self.applied = meta.clone();
        self.build_snapshot().await.map(drop)
    }

    async fn get_current_snapshot(&mut self) -> StorageResult<Option<Snapshot<Types>>> {
        Ok(self.snapshot.lock().unwrap().clone().map(snapshot))
    }
}
