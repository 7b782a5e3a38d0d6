//! Runs openraft's storage test suite on a log store that is built on an unmanaged partition.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod log_store;
mod state_machine;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::testing::{blank_ent, log_id};
use openraft::{RaftLogReader, StorageError, Vote};
use taffrail::{Offset, ReadOptions};
use tempfile::TempDir;

use log_store::LogStore;
use state_machine::StateMachine;

openraft::declare_raft_types!(Types: D = String, R = (), Node = ());

struct OnDisk;

impl StoreBuilder<Types, LogStore, StateMachine, TempDir> for OnDisk {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<Types>> {
        let directory = tempfile::tempdir().unwrap();
        let store = LogStore::open(&directory.path().join("wal")).unwrap();
        Ok((directory, store, StateMachine::default()))
    }
}

#[tokio::test]
async fn log_store_passes_the_storage_suite() {
    Suite::test_all(OnDisk).await.unwrap();
}

/// Covers what the suite does not: reopening the store, and truncating in the middle of a batch.
#[tokio::test]
async fn vote_and_entries_survive_a_conflict_and_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = LogStore::open(directory.path()).unwrap();
    store.blocking_append((0..10).map(|index| blank_ent::<Types>(1, 1, index))).await.unwrap();
    assert_eq!(store.partition.read(Offset(0), ReadOptions::new()).unwrap().batches().len(), 1);
    store.save_vote(&Vote::new(2, 2)).await.unwrap();
    store.truncate_after(Some(log_id::<Types>(1, 1, 6))).await.unwrap();
    store.blocking_append([blank_ent::<Types>(2, 2, 7)]).await.unwrap();
    store.purge(log_id::<Types>(1, 1, 4)).await.unwrap();
    drop(store);

    let mut store = LogStore::open(directory.path()).unwrap();
    assert_eq!(store.read_vote().await.unwrap(), Some(Vote::new(2, 2)));
    assert_eq!(store.get_log_state().await.unwrap().last_purged_log_id, Some(log_id::<Types>(1, 1, 4)));
    let ids: Vec<_> = store.try_get_log_entries(..).await.unwrap().iter().map(|entry| entry.log_id).collect();
    assert_eq!(ids, [log_id::<Types>(1, 1, 5), log_id::<Types>(1, 1, 6), log_id::<Types>(2, 2, 7)]);
}
