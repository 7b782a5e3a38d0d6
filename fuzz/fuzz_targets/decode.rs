//! Fuzzes decompression and record decoding.
//!
//! The input's length, magic and checksum are corrected so that it passes header validation. Accepted records must
//! round-trip.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use taffrail::record::{Batch, BatchHeader, Batches, HEADER_BYTES};
use taffrail::{BatchBuilder, Record};

const MAX_DECOMPRESSED_BYTES: usize = 1 << 20;

fuzz_target!(|data: &[u8]| {
    let Some(bytes) = with_valid_framing(data) else { return };
    let Ok(batches) = Batches::parse(bytes, MAX_DECOMPRESSED_BYTES) else { return };
    for batch in &batches {
        assert!(batch.records().len() == batch.records().count());
        check_round_trip(batch);
    }
});

/// Corrects the length (bytes 8..12), magic (byte 16) and checksum (bytes 17..21). If the checksum is wrong, the error
/// from `verify_checksum` supplies the correct one.
fn with_valid_framing(data: &[u8]) -> Option<Bytes> {
    let mut bytes = data.to_vec();
    let length = u32::try_from(bytes.len().checked_sub(12)?).ok()?;
    bytes.get_mut(8..12)?.copy_from_slice(&length.to_be_bytes());
    *bytes.get_mut(16)? = 2;
    let header = BatchHeader::parse(&bytes).ok()?;
    if let Err(taffrail::error::Corruption::Checksum { computed, .. }) =
        taffrail::record::verify_checksum(&bytes, &header)
    {
        bytes[17..21].copy_from_slice(&computed.to_be_bytes());
    }
    assert!(bytes.len() >= HEADER_BYTES);
    Some(Bytes::from(bytes))
}

fn check_round_trip(batch: Batch<'_>) {
    let mut builder = BatchBuilder::new();
    let mut pushed = 0;
    for original in batch.records() {
        let mut record = match (original.key(), original.value()) {
            (None, None) => Record::null(),
            (Some(key), None) => Record::tombstone(key),
            (None, Some(value)) => Record::new(value),
            (Some(key), Some(value)) => Record::new(value).key(key),
        };
        for header in original.headers() {
            let Some(name) = header.name_str() else { return };
            record = match header.value() {
                Some(value) => record.header(name, value),
                None => record.null_header(name),
            };
        }
        let Some(timestamp) = original.timestamp() else { return };
        builder.push(&record.timestamp(timestamp)).expect("a decoded record should be encodable");
        pushed += 1;
    }
    if pushed == 0 {
        return;
    }
    let bytes = Bytes::copy_from_slice(builder.encode().expect("the batch is not empty"));
    let reparsed = Batches::parse(bytes, MAX_DECOMPRESSED_BYTES).expect("an encoded batch should parse");
    let reparsed = reparsed.iter().next().expect("one batch was encoded");
    for (original, copy) in batch.records().zip(reparsed.records()) {
        assert_eq!(
            (original.key(), original.value(), original.timestamp()),
            (copy.key(), copy.value(), copy.timestamp())
        );
        assert!(original.headers().eq(copy.headers()));
    }
}
