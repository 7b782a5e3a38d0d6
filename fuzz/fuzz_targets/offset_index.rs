//! Fuzzes the offset index. Parsing must not panic, lookups must match a linear scan, and a corrupt index file must not
//! affect reads.
#![no_main]

use libfuzzer_sys::fuzz_target;
use taffrail::segment::ReadBounds;
use taffrail::storage::MemoryStorage;
use taffrail::{BatchBuilder, Offset, OffsetIndex, Record, Segment, Timestamp};

const BASE_OFFSET: u64 = 1000;

fuzz_target!(|data: &[u8]| {
    if let Ok(index) = OffsetIndex::from_bytes(Offset(BASE_OFFSET), data) {
        assert_eq!(index.to_bytes(), data);
        let entries = index.entries();
        for target in entries.iter().flat_map(|e| [e.offset.0 - 1, e.offset.0, e.offset.0 + 1]).map(Offset) {
            let expected = entries.iter().rfind(|e| e.offset <= target);
            assert_eq!(index.lookup(target).position, expected.map_or(0, |e| e.position));
        }
    }
    let storage = MemoryStorage::new(1);
    let log = build_log();
    storage.set_contents(format!("/{BASE_OFFSET:020}.log"), &log).expect("no storage faults are injected");
    storage.set_contents(format!("/{BASE_OFFSET:020}.index"), data).expect("no storage faults are injected");
    let loaded = Segment::builder("/", Offset(BASE_OFFSET)).storage(storage.shared()).index_interval_bytes(0).open();
    let segment = loaded.expect("no storage faults are injected");
    let mut bounds = ReadBounds::default();
    bounds.contiguous = true;
    for offset in BASE_OFFSET..BASE_OFFSET + 8 {
        let fetched = segment.reader().read(Offset(offset), 1, &bounds).expect("reading a valid log should succeed");
        let batch = fetched.batches.iter().next().expect("every offset should be in a batch");
        // Each batch starts at an even offset.
        assert!(batch.header().base_offset().0 == offset / 2 * 2);
    }
});

/// Encodes four batches of two records each.
fn build_log() -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut builder = BatchBuilder::new();
    for i in 0..4 {
        builder.clear();
        builder.set_base_offset(Offset(BASE_OFFSET + i * 2));
        for _ in 0..2 {
            builder.push(&Record::new("value").timestamp(Timestamp(5))).expect("the record fits in a batch");
        }
        bytes.extend_from_slice(builder.encode().expect("the batch is not empty"));
    }
    bytes
}
