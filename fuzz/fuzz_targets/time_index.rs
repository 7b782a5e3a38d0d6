//! Fuzzes the time index. Parsing must not panic, lookups must match a linear scan, and a corrupt index file must not
//! affect timestamp searches.
#![no_main]

use libfuzzer_sys::fuzz_target;
use taffrail::segment::{ReadBounds, TimeIndex};
use taffrail::storage::MemoryStorage;
use taffrail::{BatchBuilder, Offset, Record, Segment, Timestamp};

const BASE_OFFSET: u64 = 1000;

fuzz_target!(|data: &[u8]| {
    if let Ok(index) = TimeIndex::from_bytes(Offset(BASE_OFFSET), data) {
        assert_eq!(index.to_bytes(), data);
        let entries = index.entries();
        for target in entries.iter().flat_map(|e| [e.timestamp.0 - 1, e.timestamp.0, e.timestamp.0.saturating_add(1)]) {
            let expected = entries.iter().rfind(|e| e.timestamp.0 <= target).copied();
            assert_eq!(index.lookup(Timestamp(target)), expected);
        }
    }
    let storage = MemoryStorage::new(1);
    let log = build_log();
    storage.set_contents(format!("/{BASE_OFFSET:020}.log"), &log).expect("no storage faults are injected");
    storage.set_contents(format!("/{BASE_OFFSET:020}.timeindex"), data).expect("no storage faults are injected");
    let loaded = Segment::builder("/", Offset(BASE_OFFSET)).storage(storage.shared()).index_interval_bytes(0).open();
    let segment = loaded.expect("no storage faults are injected");
    for timestamp in 0..8 {
        let result = segment.reader().offset_for_timestamp(Timestamp(timestamp), Offset(0), &ReadBounds::default());
        // Record n has the timestamp 2n, and the last one has the timestamp 6.
        let expected = (timestamp <= 6).then(|| Offset(BASE_OFFSET + timestamp.cast_unsigned().div_ceil(2)));
        assert_eq!(result.expect("searching a valid log should succeed").map(|found| found.offset), expected);
    }
});

/// Encodes four single-record batches with timestamps 0, 2, 4 and 6.
fn build_log() -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut builder = BatchBuilder::new();
    for i in 0..4 {
        builder.clear();
        builder.set_base_offset(Offset(BASE_OFFSET + i));
        let record = Record::new("value").timestamp(Timestamp(2 * i.cast_signed()));
        builder.push(&record).expect("the record fits in a batch");
        bytes.extend_from_slice(builder.encode().expect("the batch is not empty"));
    }
    bytes
}
