//! Tests changing `max_decompressed_bytes` while a segment is open.

use super::support::{append, memory_dir};
use crate::error::Error;
use crate::record::{BatchBuilder, Record};
use crate::segment::{ReadBounds, Segment, SegmentConfig};
use crate::types::{Compression, Offset};

/// Returns a segment with two batches that exceed its original limit but not its current one.
fn segment_with_raised_limit() -> Segment {
    let config = SegmentConfig { max_decompressed_bytes: 100, ..SegmentConfig::default() };
    let mut segment = memory_dir().create_segment(0, &config);
    for offset in 0..2 {
        let mut batch = BatchBuilder::new().compression(Compression::Gzip);
        batch.set_base_offset(Offset(offset));
        batch.push(&Record::new(&[0_u8; 1000])).unwrap();
        append(&mut segment, batch.encode().unwrap());
    }
    let result = segment.reader().read(Offset(0), 1, &ReadBounds::default());
    assert!(matches!(result, Err(Error::DecompressedSizeExceeded { .. })), "{result:?}");
    segment.reader().set_max_decompressed_bytes(10_000);
    segment
}

#[test]
fn compaction_reads_use_current_limit() {
    let segment = segment_with_raised_limit();
    assert_eq!(segment.reader().read_batches_at(0, 10_000, Offset(0), ReadBounds::default()).unwrap().len(), 2);
}

#[test]
fn truncation_keeps_current_limit() {
    let mut segment = segment_with_raised_limit();
    segment.truncate(Offset(1), &ReadBounds::default()).unwrap();
    assert_eq!(segment.reader().read(Offset(0), 10_000, &ReadBounds::default()).unwrap().batches.len(), 1);
}
