//! Fuzzes the transaction index. Parsing must not panic, and must accept only ordered entries.
#![no_main]

use libfuzzer_sys::fuzz_target;
use taffrail::Offset;
use taffrail::segment::TxnIndex;

const BASE_OFFSET: Offset = Offset(1000);

fuzz_target!(|data: &[u8]| {
    let Ok(index) = TxnIndex::from_bytes(BASE_OFFSET, data) else { return };
    assert_eq!(index.to_bytes(), data);
    assert!(index.entries().is_sorted_by(|earlier, later| earlier.last_offset < later.last_offset));
});
