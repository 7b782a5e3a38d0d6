//! Tests the state of transactions that a partition rebuilds after a truncation or a crash.

use taffrail::config::Durability;
use taffrail::partition::TruncateMode;
use taffrail::record::{EndTxnMarker, TransactionResult, marker_batch, set_base_offset, set_leader_epoch};
use taffrail::storage::MemoryStorage;
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::{ProducerEpoch, ProducerId, Sequence};
use taffrail::{Offset, Partition, ReadOptions, Result, Timestamp};

use crate::support::wal::{DIRECTORY, append, batch, config, far_future, open, try_open};

fn append_transactional(partition: &Partition, producer: i64, records: u64, value: &str) {
    let mut batch = batch(records, value);
    batch.set_producer(ProducerId(producer), ProducerEpoch(0), Sequence(0));
    batch.set_transactional(true);
    partition.append(&mut batch).unwrap().wait().unwrap();
}

fn append_marker(partition: &Partition, producer: i64, result: TransactionResult) -> Result<()> {
    let mut bytes = marker_batch(&EndTxnMarker::new(result, ProducerId(producer), ProducerEpoch(0), 0, Timestamp(1)));
    set_base_offset(&mut bytes, partition.log_end_offset());
    set_leader_epoch(&mut bytes, partition.leader_epoch());
    partition.append_as_follower(&bytes, partition.leader_epoch())?.wait()
}

fn committed_record_offsets(partition: &Partition) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut offset = partition.log_start_offset();
    loop {
        let fetched = partition.read(offset, ReadOptions::new()).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        if fetched.next_offset() == offset {
            return offsets;
        }
        offset = fetched.next_offset();
    }
}

/// Records whose abort marker was truncated must not become visible as committed.
#[test]
fn truncating_marker_reopens_transaction() {
    for durability in [Durability::Sync, Durability::Os] {
        let partition = try_open(&MemoryStorage::new(1), DIRECTORY, config().durability(durability)).unwrap();
        append_transactional(&partition, 7, 3, "t");
        append(&partition, 2, "x");
        append_marker(&partition, 7, TransactionResult::Aborted).unwrap();
        assert_eq!(committed_record_offsets(&partition), [3, 4]);
        partition.truncate_to(Offset(5), TruncateMode::Force).unwrap();
        assert_eq!((partition.last_stable_offset(), committed_record_offsets(&partition)), (Offset(0), vec![]));
        append_marker(&partition, 7, TransactionResult::Committed).unwrap();
        assert_eq!(committed_record_offsets(&partition), [0, 1, 2, 3, 4]);
    }
}

/// A torn or incomplete transaction index must neither fail the open nor expose aborted records.
#[test]
fn corrupt_transaction_indexes_are_rebuilt() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    for producer in 0..5 {
        append_transactional(&partition, producer, 1, "t");
        append_marker(&partition, producer, TransactionResult::Aborted).unwrap();
        append(&partition, 2, "x");
    }
    partition.maintain_at(far_future()).unwrap();
    append(&partition, 1, "after");
    let expected = committed_record_offsets(&partition);
    let killed = storage.snapshot();
    partition.close().unwrap();
    for original in [storage, killed] {
        let paths: Vec<_> = original.paths();
        for path in paths.iter().filter(|path| path.extension().is_some_and(|e| e == "txnindex")) {
            let valid = original.contents(path).unwrap().to_vec();
            // The index is empty, one byte short, one byte too long, or lacks its first 34-byte entry.
            for invalid in
                [vec![], valid[..valid.len() - 1].to_vec(), [&valid[..], &[7]].concat(), valid[34..].to_vec()]
            {
                let corrupted = original.snapshot();
                corrupted.set_contents(path, &invalid).unwrap();
                assert_eq!(
                    committed_record_offsets(&open(&corrupted, config())),
                    expected,
                    "{} of {} bytes",
                    invalid.len(),
                    valid.len()
                );
            }
        }
    }
}

/// A producer snapshot beyond the log end offset is stale. If recovery kept it, the snapshot would look valid once the
/// log grew past its offset, and could introduce an open transaction that does not exist.
#[test]
fn recovery_deletes_snapshots_beyond_log_end() {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage, config());
    append_transactional(&partition, 1, 1, "t");
    append_marker(&partition, 1, TransactionResult::Committed).unwrap();
    append(&partition, 2, "x");
    let storage = storage.kill();
    // A snapshot at offset 10 with one entry: producer 77 has a transaction open since offset 5.
    let mut snapshot = Vec::new();
    snapshot.extend_from_slice(&1_i32.to_be_bytes());
    snapshot.extend_from_slice(&77_i64.to_be_bytes());
    snapshot.extend_from_slice(&[0; 30]);
    snapshot.extend_from_slice(&5_i64.to_be_bytes());
    let mut file = 1_i16.to_be_bytes().to_vec();
    file.extend_from_slice(&crc_fast::crc32_iscsi(&snapshot).to_be_bytes());
    file.extend_from_slice(&snapshot);
    storage.set_contents(format!("{DIRECTORY}/00000000000000000010.snapshot"), &file).unwrap();
    let partition = open(&storage, config());
    append(&partition, 12, "y");
    partition.close().unwrap();
    let partition = open(&storage, config());
    assert_eq!((partition.last_stable_offset(), partition.log_end_offset()), (Offset(16), Offset(16)));
}
