//! Fuzzes the transaction index. Parsing must not panic, and range queries must match a linear scan.
#![no_main]

use libfuzzer_sys::fuzz_target;
use taffrail::Offset;
use taffrail::segment::TxnIndex;

const BASE_OFFSET: Offset = Offset(1000);

fuzz_target!(|data: &[u8]| {
    let Ok(mut index) = TxnIndex::from_bytes(BASE_OFFSET, data) else { return };
    assert_eq!(index.to_bytes(), data);
    let entries = index.entries();
    for from in entries.iter().flat_map(|entry| [entry.first_offset, entry.last_offset, entry.last_offset.plus(1)]) {
        let expected: Vec<_> = entries.iter().filter(|entry| entry.last_offset >= from).copied().collect();
        // A query stops after the first entry whose last stable offset reaches the end of the queried range, because no
        // later entry can overlap that range.
        let stable = expected.iter().position(|entry| entry.last_stable_offset >= Offset(u64::MAX));
        assert_eq!(index.overlapping(from, Offset(u64::MAX)), expected[..stable.map_or(expected.len(), |i| i + 1)]);
    }
    if let Some(last) = index.last() {
        index.truncate(last.last_offset);
        assert_eq!(index.entries(), entries[..entries.len() - 1]);
    }
});
