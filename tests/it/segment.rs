//! Tests segments on instrumented storage. Most segment tests are unit tests, in `src/segment/tests`.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use taffrail::record::BatchHeader;
use taffrail::segment::SegmentConfig;
use taffrail::storage::{FileStorage, MemoryStorage, Storage};
use taffrail::{BatchBuilder, Offset, Record, Segment, Timestamp};

use crate::support::hooked_storage::{HookPoint, HookedStorage};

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
    let segment = Arc::new(Segment::load(&storage, Path::new("/"), Offset(0), 0, &SegmentConfig::default()).unwrap());

    let same_segment = Arc::clone(&segment);
    hooks.set_non_reentrant_hook(HookPoint::BeforeSync, move |_| {
        same_segment.sync().unwrap();
        assert_eq!(memory.durable_contents(TXN_INDEX).unwrap().len(), TXN_INDEX_ENTRY_BYTES);
    });
    segment.sync().unwrap();
    hooks.clear_hooks();
}

#[test]
fn sealed_index_of_several_blocks_finds_the_closest_entry() {
    let directory = tempfile::tempdir().unwrap();
    let storage: Arc<dyn Storage> = Arc::new(FileStorage::new());
    let config = SegmentConfig::default();
    let mut segment = Segment::create(&storage, directory.path(), Offset(0), &config, Timestamp(0)).unwrap();
    let value = [7; 2100];
    for offset in 0..3000 {
        let mut batch = BatchBuilder::new();
        batch.base_offset(Offset(offset));
        batch.push(&Record::new(&value)).unwrap();
        let bytes = batch.encode().unwrap();
        segment.append(bytes, &[BatchHeader::parse(bytes).unwrap()]).unwrap();
    }
    let batch_bytes = segment.size() / 3000;
    segment.seal().unwrap();
    // Every second batch has an index entry. The index is written in blocks of 512 entries, so this one has three.
    let index = segment.offset_index();
    for offset in 0..3000 {
        assert_eq!(index.lookup(Offset(offset)).position, offset / 2 * 2 * batch_bytes, "{offset}");
    }
}
