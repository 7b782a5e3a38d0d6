//! Tests for transaction state within one partition: marker validation under transaction versions 1 and 2 (KIP-890),
//! and the transaction index.
//!
//! `storage.kill()` simulates a process crash, and `storage.crash(seed)` a power loss. Both return the storage as the
//! next process finds it.
//!
//! `append_data` takes the producer epoch, the first and last sequence numbers, and whether the batch is transactional.
//! `append_marker` takes the result, the producer epoch, the coordinator epoch and the transaction version.

use taffrail::clock::{ClockReading, MonotonicTime};
use taffrail::config::{Durability, HighWatermarkMode};
use taffrail::partition::{AppendInfo, TruncateMode};
use taffrail::record::{EndTxnMarker, TransactionResult, TransactionVersion};
use taffrail::storage::{Fault, MemoryStorage, Operation, OperationKind};
use taffrail::testkit::PartitionTestExt as _;
use taffrail::types::{IsolationLevel, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record, Result, Timestamp};

use crate::support::{fault_stride, sample};

const PRODUCER_ID: ProducerId = ProducerId(7);
const DIRECTORY: &str = "data/wal-0";

fn config() -> PartitionConfig {
    PartitionConfig::default().durability(Durability::Os).high_watermark_mode(HighWatermarkMode::Manual)
}

fn open(storage: &MemoryStorage) -> Partition {
    Partition::builder(DIRECTORY).config(config()).storage(storage.shared()).open().unwrap()
}

fn batch(count: u32) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for _ in 0..count {
        batch.push(&Record::new("v").timestamp(Timestamp(5))).unwrap();
    }
    batch
}

/// Opens a partition whose log end offset and high watermark are both 100.
fn open_at_offset_100(storage: &MemoryStorage) -> Partition {
    let partition = open(storage);
    partition.append(&mut batch(100)).unwrap().wait().unwrap();
    partition.advance_high_watermark(Offset(100)).unwrap();
    partition
}

/// Appends a batch with one record per sequence number. Returns its start offset and exclusive end offset.
fn append_data(
    partition: &Partition,
    producer_epoch: i16,
    first_sequence: i32,
    last_sequence: i32,
    transactional: bool,
) -> Result<(u64, u64)> {
    let mut batch = batch((last_sequence - first_sequence + 1).cast_unsigned());
    batch.set_producer(PRODUCER_ID, ProducerEpoch(producer_epoch), Sequence(first_sequence));
    batch.set_transactional(transactional);
    partition.append(&mut batch).map(|appended| offset_range(&appended))
}

/// Appends a transaction marker. Returns its start and exclusive end offsets, which are equal if nothing was written.
fn append_marker(
    partition: &Partition,
    result: TransactionResult,
    producer_epoch: i16,
    coordinator_epoch: i32,
    version: TransactionVersion,
) -> Result<(u64, u64)> {
    let marker = EndTxnMarker::new(result, PRODUCER_ID, ProducerEpoch(producer_epoch), coordinator_epoch, Timestamp(6));
    partition.append_marker(&marker, version).map(|appended| offset_range(&appended))
}

fn offset_range(appended: &AppendInfo<'_>) -> (u64, u64) {
    (appended.offsets.start.0, appended.offsets.end.0)
}

/// Returns the first segment's transaction index entries: producer id, first offset, last offset and last stable
/// offset.
fn txn_index_entries(storage: &MemoryStorage) -> Vec<[i64; 4]> {
    let Some(bytes) = storage.contents(format!("{DIRECTORY}/00000000000000000000.txnindex")) else { return Vec::new() };
    let word = |entry: &[u8], position: usize| i64::from_be_bytes(entry[position..position + 8].try_into().unwrap());
    // Each 34-byte entry has a 2-byte version followed by the four fields.
    let (entries, _) = bytes.as_chunks::<34>();
    entries.iter().map(|entry| [word(entry, 2), word(entry, 10), word(entry, 18), word(entry, 26)]).collect()
}

/// Returns the last stable offset and the high watermark.
fn lso_and_high_watermark(partition: &Partition) -> (u64, u64) {
    (partition.last_stable_offset().0, partition.high_watermark().0)
}

/// Returns the record offsets from one read at offset 100.
fn offsets(partition: &Partition, isolation: IsolationLevel) -> Vec<u64> {
    let fetched = partition.read(Offset(100), ReadOptions::new().isolation_level(isolation)).unwrap();
    fetched.records().map(|record| record.offset().0).collect()
}

#[test]
fn transaction_v1_state_transitions() {
    use TransactionResult::{Aborted, Committed};
    use TransactionVersion::V1;
    let storage = MemoryStorage::new(1);
    let partition = open_at_offset_100(&storage);
    assert_eq!(append_data(&partition, 0, 0, 1, /* transactional */ true).unwrap(), (100, 102));
    partition.advance_high_watermark(Offset(102)).unwrap();
    assert_eq!(lso_and_high_watermark(&partition), (100, 102));
    let plain = append_data(&partition, 0, 2, 2, /* transactional */ false);
    assert!(matches!(plain, Err(Error::InvalidTransactionState { .. })), "{plain:?}");
    assert_eq!(append_marker(&partition, Aborted, 0, 3, V1).unwrap(), (102, 103));
    assert_eq!(txn_index_entries(&storage), [[7, 100, 102, 103]]);
    assert_eq!(lso_and_high_watermark(&partition), (100, 102), "the marker itself is not below the high watermark");
    partition.advance_high_watermark(Offset(103)).unwrap();
    assert_eq!(lso_and_high_watermark(&partition), (103, 103));
    assert_eq!(append_marker(&partition, Committed, 0, 3, V1).unwrap(), (103, 104));
    assert_eq!(txn_index_entries(&storage).len(), 1, "an empty transaction must not be indexed");
    let stale_coordinator = append_marker(&partition, Committed, 0, 2, V1);
    assert!(
        matches!(
            stale_coordinator,
            Err(Error::CoordinatorFenced { producer_id: PRODUCER_ID, epoch: 2, current: 3, .. })
        ),
        "{stale_coordinator:?}"
    );
    assert_eq!(append_marker(&partition, Aborted, 1, 4, V1).unwrap(), (104, 105));
    assert_eq!(txn_index_entries(&storage).len(), 1, "an empty transaction must not be indexed");
    let fenced = append_data(&partition, 0, 2, 2, /* transactional */ true);
    let epoch = ProducerEpoch(0);
    let current = ProducerEpoch(1);
    assert!(
        matches!(fenced, Err(Error::ProducerFenced { producer_id: PRODUCER_ID, epoch: e, current: c, .. })
            if (e, c) == (epoch, current)),
        "{fenced:?}"
    );
    let out_of_order = append_data(&partition, 1, 2, 2, /* transactional */ true);
    assert!(
        matches!(
            out_of_order,
            Err(Error::OutOfOrderSequence { producer_id: PRODUCER_ID, expected: Sequence(0), found: Sequence(2), .. })
        ),
        "{out_of_order:?}"
    );
    assert_eq!(partition.log_end_offset(), Offset(105), "rejected batches must not be appended");
    assert_eq!(append_data(&partition, 1, 0, 0, /* transactional */ true).unwrap(), (105, 106));
    partition.advance_high_watermark(Offset(106)).unwrap();
    assert_eq!(lso_and_high_watermark(&partition), (105, 106));
    assert!(offsets(&partition, IsolationLevel::ReadCommitted).is_empty());
    assert_eq!(offsets(&partition, IsolationLevel::ReadUncommitted), [100, 101, 105]);
}

/// In version 2, each marker bumps the producer epoch, and the next transaction uses the new epoch.
#[test]
fn transaction_v2_state_transitions() {
    use TransactionResult::{Aborted, Committed};
    use TransactionVersion::V2;
    let storage = MemoryStorage::new(1);
    let partition = open_at_offset_100(&storage);
    assert_eq!(append_data(&partition, 0, 0, 1, /* transactional */ true).unwrap(), (100, 102));
    let same_epoch = append_marker(&partition, Aborted, 0, 3, V2);
    assert!(
        matches!(
            same_epoch,
            Err(Error::ProducerFenced {
                producer_id: PRODUCER_ID,
                epoch: ProducerEpoch(0),
                current: ProducerEpoch(0),
                ..
            })
        ),
        "this could be a delayed marker of the previous transaction: {same_epoch:?}"
    );
    assert_eq!(append_marker(&partition, Aborted, 1, 3, V2).unwrap(), (102, 103));
    assert_eq!(txn_index_entries(&storage), [[7, 100, 102, 103]]);
    partition.advance_high_watermark(Offset(103)).unwrap();
    assert_eq!(lso_and_high_watermark(&partition), (103, 103));
    assert_eq!(append_marker(&partition, Aborted, 1, 3, V2).unwrap(), (103, 103));
    assert_eq!(append_marker(&partition, Aborted, 1, 4, V2).unwrap(), (103, 103));
    let stale_coordinator = append_marker(&partition, Aborted, 1, 2, V2);
    assert!(
        matches!(stale_coordinator, Err(Error::CoordinatorFenced { epoch: 2, current: 3, .. })),
        "{stale_coordinator:?}"
    );
    let stale_producer = append_marker(&partition, Aborted, 0, 3, V2);
    assert!(
        matches!(stale_producer, Err(Error::ProducerFenced { current: ProducerEpoch(1), .. })),
        "{stale_producer:?}"
    );
    let fenced = append_data(&partition, 0, 2, 2, /* transactional */ true);
    assert!(matches!(fenced, Err(Error::ProducerFenced { current: ProducerEpoch(1), .. })), "{fenced:?}");
    let out_of_order = append_data(&partition, 1, 2, 2, /* transactional */ true);
    assert!(matches!(out_of_order, Err(Error::OutOfOrderSequence { expected: Sequence(0), .. })), "{out_of_order:?}");
    assert_eq!(partition.log_end_offset(), Offset(103), "no batch should have been appended");
    assert_eq!(append_data(&partition, 1, 0, 0, /* transactional */ true).unwrap(), (103, 104));
    let late = append_marker(&partition, Aborted, 1, 3, V2);
    assert!(matches!(late, Err(Error::ProducerFenced { current: ProducerEpoch(1), .. })), "{late:?}");
    assert_eq!(append_marker(&partition, Committed, 2, 3, V2).unwrap(), (104, 105));
    assert_eq!(append_marker(&partition, Committed, 3, 3, V2).unwrap(), (105, 106));
    assert_eq!(txn_index_entries(&storage).len(), 1);
    partition.advance_high_watermark(Offset(106)).unwrap();
    assert_eq!(lso_and_high_watermark(&partition), (106, 106));
    assert_eq!(offsets(&partition, IsolationLevel::ReadCommitted), [103]);
}

#[test]
fn transaction_state_survives_restart() {
    use TransactionVersion::{V1, V2};
    let storage = MemoryStorage::new(1);
    let partition = open_at_offset_100(&storage);
    append_data(&partition, 0, 0, 1, /* transactional */ true).unwrap();
    append_marker(&partition, TransactionResult::Committed, 1, 3, V2).unwrap();
    append_data(&partition, 1, 0, 2, /* transactional */ true).unwrap();
    partition.sync().unwrap();
    let killed = storage.snapshot();
    partition.close().unwrap();
    for (context, storage) in [("closed", storage), ("killed", killed)] {
        let partition = open(&storage);
        partition.advance_high_watermark(Offset(106)).unwrap();
        assert_eq!(
            (partition.log_end_offset(), partition.last_stable_offset()),
            (Offset(106), Offset(103)),
            "{context}"
        );
        assert_eq!(append_data(&partition, 1, 0, 2, /* transactional */ true).unwrap(), (103, 106), "{context}");
        let stale_coordinator = append_marker(&partition, TransactionResult::Committed, 1, 2, V1);
        assert!(
            matches!(stale_coordinator, Err(Error::CoordinatorFenced { current: 3, .. })),
            "{context}: {stale_coordinator:?}"
        );
        assert_eq!(append_data(&partition, 1, 3, 3, /* transactional */ true).unwrap(), (106, 107), "{context}");
        assert_eq!(append_marker(&partition, TransactionResult::Aborted, 2, 3, V2).unwrap(), (107, 108), "{context}");
        assert_eq!(txn_index_entries(&storage), [[7, 103, 107, 108]], "{context}");
    }
}

#[test]
fn power_loss_keeps_the_checksums_of_older_transaction_indexes() {
    let abort_and_roll = |partition: &Partition, epoch| {
        append_data(partition, epoch, 0, 0, true).unwrap();
        append_marker(partition, TransactionResult::Aborted, epoch + 1, 3, TransactionVersion::V2).unwrap();
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        partition.roll().unwrap();
    };
    for seed in 0..16 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage);
        abort_and_roll(&partition, 0);
        partition.close().unwrap();
        let storage = crate::support::damage::reboot(&storage);
        let partition = open(&storage);
        abort_and_roll(&partition, 1);

        let storage = storage.crash(seed);
        storage.set_contents(format!("{DIRECTORY}/00000000000000000000.txnindex"), &[]).unwrap();
        open(&storage);
        assert_eq!(txn_index_entries(&storage), [[7, 0, 1, 2]], "seed {seed}");
    }
}

/// Kafka's transaction index format has no checksum. To detect corruption that occurs while the log is closed, taffrail
/// stores a checksum in a separate file, `aborted.taffrail`.
#[test]
fn corrupt_transaction_index_exposes_no_aborted_records() {
    use TransactionVersion::V2;
    let storage = MemoryStorage::new(1);
    let config = config().high_watermark_mode(HighWatermarkMode::Automatic);
    let open = |storage: &MemoryStorage| {
        Partition::builder(DIRECTORY).config(config.clone()).storage(storage.shared()).open().unwrap()
    };
    let send = |partition: &Partition, id: i64, epoch: i16, first: i32| {
        let mut batch = batch(1);
        batch.set_producer(ProducerId(id), ProducerEpoch(epoch), Sequence(first));
        batch.set_transactional(true);
        partition.append(&mut batch).unwrap().wait().unwrap();
    };
    let end_transaction = |partition: &Partition, id: i64, epoch: i16, result: TransactionResult| {
        let producer_id = ProducerId(id);
        let producer_epoch = ProducerEpoch(epoch);
        let marker = EndTxnMarker::new(result, producer_id, producer_epoch, 3, Timestamp(6));
        partition.append_marker(&marker, V2).unwrap().wait().unwrap();
    };
    let partition = open(&storage);
    for epoch in 0..4 {
        for id in [1, 2, 3] {
            send(&partition, id, epoch, 0);
        }
        if epoch == 2 {
            partition.roll().unwrap();
        }
        end_transaction(&partition, 1, epoch + 1, TransactionResult::Aborted);
        send(&partition, 2, epoch, 1);
        end_transaction(&partition, 3, epoch + 1, TransactionResult::Committed);
        end_transaction(&partition, 2, epoch + 1, TransactionResult::Aborted);
    }
    let read = |partition: &Partition| -> Vec<u64> {
        let mut offset = partition.log_start_offset();
        let mut visible = Vec::new();
        loop {
            // Fetch one batch at a time, so that the reader cannot rely on a marker in the same fetch.
            let fetched = partition.try_read(offset, ReadOptions::new().max_bytes(1)).unwrap();
            visible.extend(fetched.records().map(|record| record.offset().0));
            if fetched.next_offset() <= offset {
                return visible;
            }
            offset = fetched.next_offset();
        }
    };
    let expected = read(&partition);
    assert_eq!(expected.len(), 4);
    partition.close().unwrap();
    let mut flips = 0;
    for path in
        storage.paths().into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "txnindex"))
    {
        let length = storage.contents(&path).unwrap().len() as u64;
        for (position, bit) in sample((0..length).flat_map(|position| (0..8).map(move |bit| (position, bit)))) {
            let flipped = storage.snapshot();
            flipped.flip_bit(&path, position, bit).unwrap();
            let partition = open(&flipped);
            assert_eq!(read(&partition), expected, "{} byte {position}, bit {bit}", path.display());
            partition.close().unwrap();
            assert_eq!(
                read(&open(&flipped)),
                expected,
                "after another restart: {} byte {position}, bit {bit}",
                path.display()
            );
            flips += 1;
        }
    }
    assert!(flips * fault_stride() > 1000, "{flips}");
}

/// A reader can filter out aborted records without the index if their abort marker is in the same fetch.
#[test]
fn fetched_abort_marker_hides_records_without_index() {
    let storage = MemoryStorage::new(1);
    let partition = open_at_offset_100(&storage);
    append_data(&partition, 0, 0, 0, /* transactional */ true).unwrap();
    append_marker(&partition, TransactionResult::Committed, 1, 3, TransactionVersion::V2).unwrap();
    append_data(&partition, 1, 0, 1, /* transactional */ true).unwrap();
    append_marker(&partition, TransactionResult::Aborted, 2, 3, TransactionVersion::V2).unwrap();
    append_data(&partition, 2, 0, 0, /* transactional */ true).unwrap();
    append_marker(&partition, TransactionResult::Committed, 3, 3, TransactionVersion::V2).unwrap();
    partition.close().unwrap();
    // Also remove `aborted.taffrail`, which has the index's checksum and would cause the index to be rebuilt.
    for name in ["00000000000000000000.txnindex", "aborted.taffrail"] {
        storage.shared().remove(std::path::Path::new(&format!("{DIRECTORY}/{name}"))).unwrap();
    }
    let partition = open(&storage);
    partition.advance_high_watermark(partition.log_end_offset()).unwrap();
    assert_eq!(offsets(&partition, IsolationLevel::ReadCommitted), [100, 105]);
}

/// Returns the offsets of the records visible to read-committed readers, starting at `from`.
fn committed_record_offsets(partition: &Partition, from: u64) -> Vec<u64> {
    let mut offset = Offset(from);
    let mut visible = Vec::new();
    while offset < partition.last_stable_offset() {
        let fetched = partition.try_read(offset, ReadOptions::new()).unwrap();
        visible.extend(fetched.records().map(|record| record.offset().0));
        offset = fetched.next_offset();
    }
    visible
}

/// If an abort marker in a sealed segment is corrupt, the producer's next commit must not expose the aborted records.
#[test]
fn corrupt_abort_marker_exposes_no_aborted_records() {
    let storage = MemoryStorage::new(1);
    let partition = open_at_offset_100(&storage);
    append_data(&partition, 0, 0, 0, /* transactional */ true).unwrap();
    partition.roll().unwrap();
    append_marker(&partition, TransactionResult::Aborted, 1, 3, TransactionVersion::V2).unwrap();
    partition.append(&mut batch(1)).unwrap().wait().unwrap();
    partition.roll().unwrap();
    append_data(&partition, 1, 0, 0, /* transactional */ true).unwrap();
    append_marker(&partition, TransactionResult::Committed, 2, 3, TransactionVersion::V2).unwrap();
    partition.advance_high_watermark(partition.log_end_offset()).unwrap();
    assert_eq!(committed_record_offsets(&partition, 100), [102, 103]);
    let storage = storage.kill();
    storage.flip_bit(format!("{DIRECTORY}/00000000000000000101.log"), 70, 0).unwrap();
    storage.shared().remove(std::path::Path::new(&format!("{DIRECTORY}/00000000000000000101.txnindex"))).unwrap();
    for extension in ["snapshot", "taffrail"] {
        for path in storage.paths().into_iter().filter(|path| path.extension().is_some_and(|found| found == extension))
        {
            storage.shared().remove(&path).unwrap();
        }
    }
    for round in 0..2 {
        let builder = Partition::builder(DIRECTORY).config(config()).storage(storage.shared());
        let partition = builder.corruption_policy(taffrail::config::CorruptionPolicy::Tolerate).open().unwrap();
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        let first = partition.try_read(Offset(100), ReadOptions::new());
        assert!(matches!(first, Err(taffrail::Error::Corrupt { .. })), "round {round}: {first:?}");
        assert_eq!(committed_record_offsets(&partition, 102), [102, 103], "round {round}");
        partition.close().unwrap();
    }
}

/// Recovery would not replay the abort if a producer snapshot followed it, for example after a failed roll.
#[test]
fn new_transaction_index_survives_power_loss_once_it_is_synced() {
    for seed in 0..60 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage);
        append_data(&partition, 0, 0, 0, /* transactional */ true).unwrap();
        append_marker(&partition, TransactionResult::Aborted, 1, 3, TransactionVersion::V2).unwrap();
        partition.sync().unwrap();
        assert_eq!(txn_index_entries(&storage.crash(seed)).len(), 1, "seed {seed}");
    }
}

/// Recovery must sync a rebuilt index, because later recoveries do not rescan batches below the recovery point.
#[test]
fn rebuilt_transaction_index_survives_power_loss() {
    for seed in 0..60 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage);
        append_data(&partition, 0, 0, 0, /* transactional */ true).unwrap();
        append_marker(&partition, TransactionResult::Aborted, 1, 3, TransactionVersion::V2).unwrap();
        partition.sync().unwrap();
        let far_future = ClockReading::new(Timestamp(1_000_000), MonotonicTime(1 << 60));
        partition.maintain_at(far_future).unwrap();
        let storage = storage.kill();
        let index = format!("{DIRECTORY}/00000000000000000000.txnindex");
        let bytes = storage.contents(&index).unwrap();
        storage.set_contents(&index, &bytes[..30]).unwrap();
        let partition = open(&storage);
        partition.roll().unwrap();
        let storage = storage.kill();
        let partition = open(&storage);
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        // The partition must still be open, because closing it would sync its files.
        let storage = storage.crash(seed);
        // The file may not exist after the crash.
        let _ = storage.shared().remove(std::path::Path::new(&format!("{DIRECTORY}/aborted.taffrail")));
        let partition = open(&storage);
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        assert_eq!(committed_record_offsets(&partition, 0), [0_u64; 0], "seed {seed}");
    }
}

/// If the index entry cannot be written, the marker must not be appended and the partition must stay writable.
#[test]
fn failed_abort_append_has_no_effect() {
    let faults: [(OperationKind, Fault); 4] = [
        (OperationKind::Create, Fault::NoSpace),
        (OperationKind::Write, Fault::NoSpace),
        (OperationKind::Write, Fault::ShortWrite(20)),
        (OperationKind::Write, Fault::Io),
    ];
    for (index_exists, (kind, fault)) in
        [false, true].into_iter().flat_map(|index_exists| faults.map(|fault| (index_exists, fault)))
    {
        let storage = MemoryStorage::new(1);
        let partition = open(&storage);
        let mut epoch = 0;
        if index_exists {
            append_data(&partition, 0, 0, 0, /* transactional */ true).unwrap();
            append_marker(&partition, TransactionResult::Aborted, 1, 3, TransactionVersion::V2).unwrap();
            epoch = 1;
        }
        append_data(&partition, epoch, 0, 0, /* transactional */ true).unwrap();
        let end = partition.log_end_offset();
        let indexed = txn_index_entries(&storage).len();
        let index_fault = move |operation: &Operation| {
            let is_index = operation.path.extension().is_some_and(|extension| extension == "txnindex");
            (is_index && operation.kind == kind).then_some(fault)
        };
        storage.fail_when(index_fault);
        let result = append_marker(&partition, TransactionResult::Aborted, epoch + 1, 3, TransactionVersion::V2);
        if result.is_ok() {
            assert!(
                index_exists && kind == OperationKind::Create,
                "only a create fault on an existing index may have no effect"
            );
            continue;
        }
        assert_eq!(
            (partition.log_end_offset(), txn_index_entries(&storage).len()),
            (end, indexed),
            "{kind:?}, {fault:?}: {result:?}"
        );
        storage.clear_faults();
        let log_fault = |operation: &Operation| {
            let is_log = operation.path.extension().is_some_and(|extension| extension == "log");
            (is_log && operation.kind == OperationKind::Write).then_some(Fault::NoSpace)
        };
        storage.fail_when(log_fault);
        append_marker(&partition, TransactionResult::Aborted, epoch + 1, 3, TransactionVersion::V2).unwrap_err();
        assert_eq!(
            (partition.log_end_offset(), txn_index_entries(&storage).len()),
            (end, indexed),
            "{kind:?}, {fault:?}"
        );
        storage.clear_faults();
        append_marker(&partition, TransactionResult::Aborted, epoch + 1, 3, TransactionVersion::V2).unwrap();
        assert_eq!(txn_index_entries(&storage).len(), indexed + 1);
        append_data(&partition, epoch + 1, 0, 0, /* transactional */ true).unwrap();
        append_marker(&partition, TransactionResult::Committed, epoch + 2, 3, TransactionVersion::V2).unwrap();
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        let visible = committed_record_offsets(&partition, 0);
        assert_eq!(visible, [end.0 + 1], "{kind:?}, {fault:?}");
        let partition = open(&storage.kill());
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        assert_eq!(committed_record_offsets(&partition, 0), visible, "{kind:?}, {fault:?}, recovered");
    }
}

/// A failed write can still reach the disk, so the removal of its index entry must be synced too.
#[test]
fn power_loss_does_not_restore_index_entry_of_failed_abort() {
    for seed in 0..64 {
        let storage = MemoryStorage::new(seed);
        let partition = open(&storage);
        append_data(&partition, 0, 0, 0, /* transactional */ true).unwrap();
        partition.sync().unwrap();
        storage.fail_when(|operation| {
            let is_index = operation.path.extension().is_some_and(|extension| extension == "txnindex");
            (is_index && operation.kind == OperationKind::Write).then_some(Fault::ShortWrite(34))
        });
        append_marker(&partition, TransactionResult::Aborted, 1, 3, TransactionVersion::V2).unwrap_err();
        storage.clear_faults();
        append_marker(&partition, TransactionResult::Committed, 1, 3, TransactionVersion::V2).unwrap();
        // Recovery does not scan a segment that is sealed and synced.
        partition.roll().unwrap();
        partition.close().unwrap();

        let partition = open(&storage.crash(seed));
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        assert_eq!(committed_record_offsets(&partition, 0), [0], "seed {seed}");
    }
}

/// Closing the partition takes a producer state snapshot at an offset in the middle of the segment. A replay from that
/// offset does not see the earlier aborts, but the rebuilt index must still list them.
#[test]
fn rebuilt_transaction_index_keeps_aborts_before_snapshot() {
    let abort_transaction = |partition: &Partition, epoch| {
        append_data(partition, epoch, 0, 1, /* transactional */ true).unwrap();
        append_marker(partition, TransactionResult::Aborted, epoch + 1, 3, TransactionVersion::V2).unwrap();
    };
    let storage = MemoryStorage::new(1);
    let partition = open_at_offset_100(&storage);
    abort_transaction(&partition, 0);
    partition.close().unwrap();
    let partition = open(&storage);
    abort_transaction(&partition, 1);
    // Move the recovery point well past the second abort, so that recovery replays it without verifying it.
    for _ in 0..4 {
        partition.append(&mut batch(1_000)).unwrap().wait().unwrap();
    }
    partition.sync().unwrap();
    assert!(partition.maintain_at(crate::support::wal::far_future()).unwrap().checkpointed);
    let storage = storage.kill();
    let path = format!("{DIRECTORY}/00000000000000000000.txnindex");
    let first_entry = storage.contents(&path).unwrap()[..34].to_vec();
    storage.set_contents(&path, &first_entry).unwrap();
    let _recovered = open(&storage);
    assert_eq!(txn_index_entries(&storage), [[7, 100, 102, 103], [7, 103, 105, 106]]);
}

/// A power loss can leave zeros in any part of an unsynced entry. What remains may be a valid entry with lower offsets.
#[test]
fn torn_transaction_index_entry_is_replaced() {
    const ENTRY_BYTES: usize = 34;
    let open_with_dense_index = |storage: &MemoryStorage| {
        Partition::builder(DIRECTORY).config(config().index_interval_bytes(0)).storage(storage.shared()).open().unwrap()
    };
    let path = format!("{DIRECTORY}/00000000000000000000.txnindex");
    let lost_starts = (1..=ENTRY_BYTES).map(|end| 0..end);
    let lost_ends = (1..ENTRY_BYTES).map(|start| start..ENTRY_BYTES);
    for lost in lost_starts.chain(lost_ends) {
        let storage = MemoryStorage::new(1);
        let partition = open_with_dense_index(&storage);
        append_data(&partition, 0, 0, 0, /* transactional */ true).unwrap();
        // The marker's offset needs two bytes, and the recovery point is in the middle of the segment.
        for count in [260, 1, 1] {
            partition.append(&mut batch(count)).unwrap().wait().unwrap();
        }
        partition.sync().unwrap();
        assert!(partition.maintain_at(crate::support::wal::far_future()).unwrap().checkpointed);
        append_marker(&partition, TransactionResult::Aborted, 1, 3, TransactionVersion::V2).unwrap();
        let storage = storage.kill();
        let mut entry = storage.contents(&path).unwrap().to_vec();
        entry[lost.clone()].fill(0);
        storage.set_contents(&path, &entry).unwrap();

        let partition = open_with_dense_index(&storage);
        partition.advance_high_watermark(partition.log_end_offset()).unwrap();
        let first_batch = partition.read(Offset::ZERO, ReadOptions::new().max_bytes(1)).unwrap();
        assert_eq!(first_batch.records().count(), 0, "bytes {lost:?}");
        assert_eq!(txn_index_entries(&storage), [[7, 0, 263, 264]], "bytes {lost:?}");
    }
}

#[test]
fn retries_of_committed_batches_are_recognized_after_a_truncation() {
    let partition = open(&MemoryStorage::new(1));
    let append = |sequence| append_data(&partition, 0, sequence, sequence, /* transactional */ false).unwrap();
    for sequence in 0..4 {
        append(sequence);
    }
    partition.advance_high_watermark(Offset(4)).unwrap();
    partition.roll().unwrap();
    append(4);
    partition.truncate_to(Offset(4), TruncateMode::Force).unwrap();
    assert_eq!([0, 1, 2, 3, 4].map(append), [(0, 1), (1, 2), (2, 3), (3, 4), (4, 5)]);
    assert_eq!(partition.log_end_offset(), Offset(5));
}
