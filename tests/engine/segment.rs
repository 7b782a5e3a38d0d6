//! Tests the public API of segments. Most segment tests are unit tests, in `src/segment/tests`.

use std::fs;
use std::io::{ErrorKind, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use taffrail::error::Corruption;
use taffrail::segment::{IndexEntry, TimeIndex, TimeIndexEntry, TxnIndex};
use taffrail::storage::{Fault, FileStorage, MemoryStorage, OperationKind, Storage};
use taffrail::{
    BatchBuilder, Error, Log, Offset, OffsetIndex, Partition, PartitionConfig, Record, Segment, Timestamp, TopicConfig,
};

use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::on_disk::FIRST_SEGMENT;

/// A second sync starts while the first is in progress. It must make the transaction index durable itself, instead of
/// assuming that the first has done so.
#[test]
fn overlapping_sync_makes_txn_index_durable() {
    const TXN_INDEX: &str = "/00000000000000000000.txnindex";
    const TXN_INDEX_ENTRY_BYTES: usize = 34;
    let memory = MemoryStorage::new(1);
    let hooks = HookedStorage::new(memory.shared());
    let storage = hooks.shared();
    storage.create(Path::new("/00000000000000000000.log"), 0).unwrap();
    storage.create(Path::new(TXN_INDEX), 0).unwrap().write(0, &[IoSlice::new(&[0; TXN_INDEX_ENTRY_BYTES])]).unwrap();
    storage.sync_directory(Path::new("/")).unwrap();
    let mut segment = Segment::builder("/", Offset(0)).storage(storage).open().unwrap();
    segment.append(&mut batch()).unwrap();
    let segment = Arc::new(segment);

    let same_segment = Arc::clone(&segment);
    let mut second_sync = Some(move || {
        same_segment.sync().unwrap();
        memory.durable_contents(TXN_INDEX).unwrap().len()
    });
    let (sender, second_thread) = mpsc::channel();
    hooks.set_non_reentrant_hook(HookPoint::BeforeSync, move |_| {
        if let Some(sync) = second_sync.take() {
            sender.send(thread::spawn(sync)).unwrap();
            // This only gives a sync that does not wait the time to finish.
            thread::sleep(Duration::from_millis(50));
        }
    });
    segment.sync().unwrap();
    assert_eq!(second_thread.recv().unwrap().join().unwrap(), TXN_INDEX_ENTRY_BYTES);
}

#[test]
fn sync_keeps_failing_after_a_failure_that_is_reported_once() {
    let hooks = HookedStorage::new(MemoryStorage::new(1).shared());
    let segment = Segment::builder("/", Offset(0)).storage(hooks.shared()).create().unwrap();
    hooks.set_hook(HookPoint::BeforeSync, |_| Err(std::io::Error::other("the writeback failed")));
    segment.sync().unwrap_err();
    hooks.clear_hooks();
    segment.sync().unwrap_err();
}

#[test]
fn sealed_index_of_several_blocks_finds_the_closest_entry() {
    let directory = tempfile::tempdir().unwrap();
    let mut segment = Segment::create(&directory, Offset(0)).unwrap();
    let value = [7; 2100];
    for offset in 0..3000 {
        let mut batch = BatchBuilder::new();
        batch.set_base_offset(Offset(offset));
        batch.push(&Record::new(&value)).unwrap();
        let bytes = batch.encode().unwrap();
        segment.append_encoded(bytes).unwrap();
    }
    let batch_bytes = segment.size() / 3000;
    segment.seal().unwrap();
    // Every second batch has an index entry. The index is written in blocks of 512 entries, so this one has three.
    let index = segment.offset_index().unwrap();
    for offset in 0..3000 {
        assert_eq!(index.lookup(Offset(offset)).position, offset / 2 * 2 * batch_bytes, "{offset}");
    }
}

/// Returns a batch of two records.
fn batch() -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for _ in 0..2 {
        batch.push(&Record::new(&[7_u8; 500])).unwrap();
    }
    batch
}

fn encoded_batch(base_offset: u64) -> Vec<u8> {
    let mut batch = batch();
    batch.set_base_offset(Offset(base_offset));
    batch.encode().unwrap().to_vec()
}

fn read_offsets(segment: &Segment, from: u64) -> Vec<u64> {
    segment.read(Offset(from)).map(|record| record.unwrap().offset().0).collect()
}

fn file_path(directory: impl AsRef<Path>, suffix: &str) -> PathBuf {
    directory.as_ref().join(format!("00000000000000000100{suffix}"))
}

#[test]
fn append_continues_at_the_end_offset_after_reopening() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("new");
    let mut segment = Segment::create(&directory, Offset(100)).unwrap();
    assert!(read_offsets(&segment, 0).is_empty());
    for _ in 0..100 {
        segment.append(&mut batch()).unwrap();
    }
    segment.close().unwrap();

    let mut segment = Segment::open(&directory, Offset(100)).unwrap();
    let mut last = batch();
    assert_eq!(segment.append(&mut last).unwrap(), Offset(300)..Offset(302));
    assert!(last.is_empty());
    assert_eq!(read_offsets(&segment, 0), (100..302).collect::<Vec<_>>());
    assert_eq!(read_offsets(&segment, 299), [299, 300, 301]);
    assert!(read_offsets(&segment, 302).is_empty());
}

#[test]
fn invalid_batches_leave_the_segment_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let mut segment = Segment::create(&directory, Offset(100)).unwrap();
    assert!(matches!(segment.append_encoded(&encoded_batch(99)), Err(Error::InvalidBatch { .. })));
    segment.append(&mut batch()).unwrap();
    let mut corrupt = encoded_batch(102);
    corrupt[200] ^= 1;
    let cases = [
        ("overlapping", encoded_batch(101)),
        ("out of range", encoded_batch(99 + (1 << 31))),
        ("repeated", encoded_batch(102).repeat(2)),
        ("incomplete", encoded_batch(102)[..200].to_vec()),
        ("corrupt", corrupt),
    ];
    for (name, bytes) in cases {
        assert!(matches!(segment.append_encoded(&bytes), Err(Error::InvalidBatch { .. })), "{name}");
    }
    assert!(matches!(segment.append_encoded(&[]), Err(Error::InvalidRecord { .. })));
    assert!(matches!(segment.append(&mut BatchBuilder::new()), Err(Error::InvalidRecord { .. })));
    let with_gap = [encoded_batch(102), encoded_batch(110)].concat();
    assert_eq!(segment.append_encoded(&with_gap).unwrap(), Offset(102)..Offset(112));
    assert_eq!(read_offsets(&segment, 0), [100, 101, 102, 103, 110, 111]);
}

#[test]
fn torn_segment_is_readable_but_rejects_appends() {
    let directory = tempfile::tempdir().unwrap();
    let mut bytes = [encoded_batch(100), encoded_batch(102)].concat();
    bytes.pop();
    fs::write(file_path(&directory, ".log"), bytes).unwrap();
    let mut segment = Segment::open(&directory, Offset(100)).unwrap();
    assert!(matches!(segment.append(&mut batch()), Err(Error::CorruptFile { .. })));
    let results: Vec<_> = segment.read(Offset(100)).collect();
    assert!(matches!(results[..], [Ok(_), Ok(_), Err(Error::Corrupt { .. })]), "{results:?}");
}

#[test]
fn poisoned_segment_rejects_later_appends() {
    let storage = MemoryStorage::new(1);
    let mut segment = Segment::builder("/", Offset(100)).storage(storage.shared()).create().unwrap();
    storage.fail_when(|operation| operation.kind.is_mutating().then_some(Fault::Io));
    assert!(matches!(segment.append(&mut batch()), Err(Error::Poisoned { .. })));
    storage.clear_faults();
    assert!(matches!(segment.append(&mut batch()), Err(Error::Poisoned { .. })));
}

#[test]
fn create_rejects_existing_files_and_invalid_offsets() {
    for suffix in [".log", ".txnindex"] {
        let directory = tempfile::tempdir().unwrap();
        fs::write(file_path(&directory, suffix), "old").unwrap();
        assert!(matches!(Segment::create(&directory, Offset(100)), Err(Error::Io { .. })));
        assert!(matches!(Segment::create(&directory, Offset(u64::MAX)), Err(Error::InvalidConfig { .. })));
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }
}

#[test]
fn indexes_open_from_their_paths() {
    let directory = tempfile::tempdir().unwrap();
    let path = |suffix| file_path(&directory, suffix);
    let mut segment = Segment::create(&directory, Offset(100)).unwrap();
    for _ in 0..20 {
        segment.append(&mut batch()).unwrap();
    }
    segment.seal().unwrap();
    let entries = segment.offset_index().unwrap().entries();
    assert!(!entries.is_empty());
    assert_eq!(OffsetIndex::open(path(".index")).unwrap().entries(), entries);
    assert_eq!(TimeIndex::open(path(".timeindex")).unwrap().entries(), segment.time_index().unwrap().entries());
    segment.close().unwrap();

    let mut padded = fs::read(path(".index")).unwrap();
    padded.resize(800, 0);
    fs::write(path(".index"), &padded).unwrap();
    assert_eq!(OffsetIndex::open(path(".index")).unwrap().entries(), entries);
    fs::write(path(".index"), &padded[..11]).unwrap();
    assert!(matches!(OffsetIndex::open(path(".index")), Err(Error::CorruptFile { .. })));
    assert!(matches!(OffsetIndex::open(path(".timeindex")), Err(Error::InvalidName { .. })));

    assert!(matches!(TxnIndex::open(path(".txnindex")), Err(Error::Io { .. })));
    // The version, the producer id, and the first, last and last stable offsets.
    let entry = [vec![0, 0], [1, 100, 102, 103].map(u64::to_be_bytes).concat()].concat();
    fs::write(path(".txnindex"), &entry).unwrap();
    assert_eq!(TxnIndex::open(path(".txnindex")).unwrap().to_bytes(), entry);
}

const LOG: &str = "/00000000000000000100.log";
const INDEX: &str = "/00000000000000000100.index";

fn open_in(storage: &MemoryStorage) -> Segment {
    Segment::builder("/", Offset(100)).storage(storage.shared()).open().unwrap()
}

/// Returns a sealed segment with the offsets 100 to 139.
fn create_in(storage: &MemoryStorage) -> Segment {
    let mut segment = Segment::builder("/", Offset(100)).storage(storage.shared()).create().unwrap();
    for _ in 0..20 {
        segment.append(&mut batch()).unwrap();
    }
    segment.seal().unwrap();
    segment
}

#[test]
fn preallocated_zeros_are_the_end() {
    let storage = MemoryStorage::new(1);
    storage.set_contents(LOG, &[encoded_batch(100), vec![0; 5000]].concat()).unwrap();
    let mut segment = open_in(&storage);
    assert_eq!(read_offsets(&segment, 0), [100, 101]);
    assert_eq!(segment.append(&mut batch()).unwrap(), Offset(102)..Offset(104));
    segment.close().unwrap();
    assert_eq!(read_offsets(&open_in(&storage), 0), [100, 101, 102, 103]);
}

#[test]
fn zeros_before_or_inside_a_batch_are_corruption() {
    let hole = [vec![0; 5000], encoded_batch(104)].concat();
    let torn = [&encoded_batch(102)[..200], &[0; 5000]].concat();
    for tail in [hole, torn] {
        let storage = MemoryStorage::new(1);
        storage.set_contents(LOG, &[encoded_batch(100), tail].concat()).unwrap();
        let results: Vec<_> = open_in(&storage).read(Offset(100)).collect();
        assert!(matches!(results[..], [Ok(_), Ok(_), Err(Error::Corrupt { .. })]), "{results:?}");
    }
}

#[test]
fn batch_that_is_being_written_is_not_corrupt() {
    let hooks = HookedStorage::new(MemoryStorage::new(1).shared());
    let file = hooks.shared().create(Path::new(LOG), 0).unwrap();
    let bytes = [encoded_batch(100), encoded_batch(102)].concat();
    file.write(0, &[IoSlice::new(&bytes[..1500])]).unwrap();
    // The writer continues after the segment has looked at the length of the file.
    hooks.set_hook(HookPoint::BeforeRead, move |_| file.write(1500, &[IoSlice::new(&bytes[1500..])]));
    let segment = Segment::builder("/", Offset(100)).storage(hooks.shared()).open().unwrap();
    assert_eq!(read_offsets(&segment, 0), [100, 101]);
    hooks.clear_hooks();
}

/// Opens the segment at offset 0, and makes its storage close the descriptor.
fn open_and_evict(directory: &Path) -> Segment {
    let storage: Arc<dyn Storage> = Arc::new(FileStorage::new().max_open_files(1));
    let open = || Segment::builder(directory, Offset(0)).storage(Arc::clone(&storage)).open().unwrap();
    let segment = open();
    drop(open());
    segment
}

#[test]
fn evicted_segment_is_readable_after_its_writer_has_rolled() {
    let directory = tempfile::tempdir().unwrap();
    let partition = Partition::open(&directory, PartitionConfig::new()).unwrap();
    for _ in 0..3 {
        partition.append(&mut batch()).unwrap().wait().unwrap();
    }
    let segment = open_and_evict(directory.path());
    let file_len = || fs::metadata(segment.reader().path()).unwrap().len();
    let preallocated_len = file_len();
    partition.roll().unwrap();
    partition.close().unwrap();
    assert!(file_len() < preallocated_len);
    assert_eq!(read_offsets(&segment, 0), [0, 1, 2, 3, 4, 5]);
    assert_eq!(segment.end_offset().unwrap(), Offset(6));
}

#[test]
fn changes_to_an_evicted_segment_are_not_blamed_on_the_disk() {
    type Change = fn(&Path);
    type Check = fn(&Error) -> bool;
    let replace: Change = |path| {
        fs::copy(path, path.with_extension("copy")).unwrap();
        fs::rename(path.with_extension("copy"), path).unwrap();
    };
    let cases: [(Change, Check); 3] = [
        (|path| fs::remove_file(path).unwrap(), is_not_found),
        (replace, is_not_found),
        (
            |path| fs::write(path, &encoded_batch(0)[..200]).unwrap(),
            |error| matches!(error, Error::Corrupt { reason: Corruption::Truncated { .. }, .. }),
        ),
    ];
    for (change, is_expected) in cases {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FIRST_SEGMENT);
        fs::write(&path, encoded_batch(0)).unwrap();
        let segment = open_and_evict(directory.path());
        change(&path);
        let error = segment.read(Offset(0)).next().unwrap().unwrap_err();
        assert!(is_expected(&error), "{error}");
    }
}

fn is_not_found(error: &Error) -> bool {
    matches!(error, Error::Io { source, .. } if source.kind() == ErrorKind::NotFound)
}

#[test]
fn reading_attempts_no_write_whatever_the_index_holds() {
    let storage = MemoryStorage::new(1);
    create_in(&storage).close().unwrap();
    let padded = [&storage.contents(INDEX).unwrap()[..], &[0; 8000]].concat();
    for index in [padded, vec![0xff; 16], Vec::new()] {
        let storage = storage.snapshot();
        storage.set_contents(INDEX, &index).unwrap();
        storage.record_history();
        let segment = open_in(&storage);
        assert_eq!(read_offsets(&segment, 138), [138, 139]);
        segment.close().unwrap();
        let mut kinds: Vec<_> = storage.history().iter().map(|operation| operation.kind).collect();
        kinds.retain(|kind| !matches!(kind, OperationKind::Open | OperationKind::Length | OperationKind::Read));
        assert_eq!(kinds, []);
    }
}

#[test]
fn index_that_cannot_be_loaded_is_an_error() {
    let storage = MemoryStorage::new(1);
    let segments = [create_in(&storage), open_in(&storage)];
    storage.fail_when(|operation| (operation.kind == OperationKind::Read).then_some(Fault::Io));
    for segment in segments {
        for error in [segment.offset_index().unwrap_err(), segment.time_index().unwrap_err()] {
            assert!(error.to_string().contains("00000000000000000100."), "{error}");
        }
    }
}

#[test]
fn rejected_index_entry_is_an_error_with_the_reason() {
    let mut offsets = OffsetIndex::new(Offset(100));
    offsets.append(IndexEntry::new(Offset(105), 50)).unwrap();
    let mut times = TimeIndex::new(Offset(100));
    times.append(TimeIndexEntry::new(Timestamp(1), Offset(105))).unwrap();
    for (offset, reason) in [(Offset(104), "out of order"), (Offset(99), "out of range")] {
        let results =
            [offsets.append(IndexEntry::new(offset, 60)), times.append(TimeIndexEntry::new(Timestamp(2), offset))];
        for error in results.map(Result::unwrap_err) {
            assert!(error.to_string().contains(reason), "{error}");
        }
    }
}

#[test]
fn segment_does_not_write_to_a_directory_that_is_in_use() {
    let root = tempfile::tempdir().unwrap();
    let _partition = Partition::open(root.path().join("wal"), PartitionConfig::new()).unwrap();
    let log = Log::builder(root.path().join("log")).disk_reserve_bytes(0).open().unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    for directory in ["wal", "log/t-0"].map(|name| root.path().join(name)) {
        let appended = Segment::open(&directory, Offset(0)).unwrap().append(&mut batch());
        assert!(matches!(appended, Err(Error::Locked { .. })), "{appended:?}");
        assert!(matches!(Segment::create(&directory, Offset(100)), Err(Error::Locked { .. })));
    }
}

#[test]
fn segment_does_not_overwrite_the_appends_of_another() {
    let storage = MemoryStorage::new(1);
    let mut first = create_in(&storage);
    let mut second = open_in(&storage);
    first.append(&mut batch()).unwrap();
    assert_eq!(second.append(&mut batch()).unwrap(), Offset(142)..Offset(144));
    assert!(matches!(first.append(&mut batch()), Err(Error::Io { .. })));
    first.close().unwrap();
    assert_eq!(read_offsets(&open_in(&storage), 140), [140, 141, 142, 143]);
}
