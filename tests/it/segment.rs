//! Tests segments on instrumented storage. Most segment tests are unit tests, in `src/segment/tests`.

use std::io::IoSlice;
use std::path::Path;
use std::sync::Arc;

use taffrail::segment::SegmentConfig;
use taffrail::storage::MemoryStorage;
use taffrail::{Offset, Segment};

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
