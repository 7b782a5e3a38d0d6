//! Checks the memory use of compaction. The offset map, which holds the latest offset of each key, takes 24 bytes per
//! slot at a load factor of 0.9, and must fit in `CleanerConfig::dedupe_buffer_size`.
//!
//! The full-size run fits 10,000,000 keys of 16 bytes in 300 MB:
//!
//! ```text
//! TEST_SCALE=soak cargo test --release --features slow-tests --test process compaction_memory -- --nocapture
//! ```

use taffrail::config::{CleanerConfig, CleanupPolicy, Durability};
use taffrail::partition::{CompactionStatus, CompactionStopReason};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, Record, Timestamp};

use crate::heap;
use crate::support::child::isolated;
use crate::support::counts;

#[test]
fn offset_map_fits_in_dedupe_buffer() {
    isolated(|| {
        let count = counts::COMPACTION_KEYS.get();
        let directory = tempfile::tempdir().unwrap();
        // 28 bytes per key is 280 MB for ten million keys, which leaves 20 MB for other allocations.
        let buffer_size = usize::try_from(count * 28).unwrap();
        let config = PartitionConfig::new()
            .cleanup_policy(CleanupPolicy::Compact)
            .durability(Durability::Os)
            .segment_bytes(256 << 20);
        let cleaner = CleanerConfig::new().dedupe_buffer_size(buffer_size);
        let partition =
            Partition::builder(directory.path().join("keys-0")).config(config).cleaner(cleaner).open().unwrap();
        let mut batch = BatchBuilder::new();
        for round in 0..2 {
            for n in 0..count {
                let key = format!("{n:016}");
                batch.push(&Record::new(&[round]).key(&key).timestamp(Timestamp(1))).unwrap();
                if batch.len() == 1000 || n + 1 == count {
                    let _pending = partition.append(&mut batch).unwrap();
                }
            }
        }
        partition.roll().unwrap();
        drop(batch);
        heap::reset_thread();
        let report = loop {
            if let CompactionStatus::Finished(report) = partition.compact(1 << 20).unwrap() {
                break report;
            }
        };
        let used = heap::thread_peak_bytes();
        println!(
            "{count} keys: offset map {} bytes, peak {used} bytes, {} bytes per key",
            report.map_bytes,
            used as u64 / count
        );
        assert_eq!(
            (report.stop_reason.clone(), report.keys),
            (CompactionStopReason::Complete, count),
            "expected a single round: {report}"
        );
        assert_eq!(report.records_dropped, count);
        assert_eq!(report.cleaned_offset, Offset(2 * count));
        assert!(report.map_bytes <= buffer_size as u64 && report.map_bytes / count <= 28);
        assert!(used as u64 >= report.map_bytes, "the measurement must include the offset map");
        // Allow for the read and write buffers.
        assert!(used <= buffer_size + (8 << 20), "used {used} bytes with a dedupe buffer of {buffer_size} bytes");
    });
}

#[test]
fn memory_follows_the_keys_and_not_their_updates() {
    const KEYS: u64 = 500;
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        let config = PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact).durability(Durability::Os);
        let cleaner = CleanerConfig::new().io_buffer_size(16 << 10);
        let partition =
            Partition::builder(directory.path().join("keys-0")).config(config).cleaner(cleaner).open().unwrap();
        let mut batch = BatchBuilder::new();
        for _update in 0..100 {
            for key in 0..KEYS {
                batch.push(&Record::new("v").key(&key.to_be_bytes()).timestamp(Timestamp(1))).unwrap();
            }
            let _pending = partition.append(&mut batch).unwrap();
        }
        partition.roll().unwrap();
        heap::reset_thread();
        let report = partition.compact_all().unwrap();
        let used = heap::thread_peak_bytes();
        assert_eq!((report.keys, report.records_kept), (KEYS, KEYS));
        assert!(report.map_bytes <= 100 * KEYS, "the map has {} bytes", report.map_bytes);
        assert!(used <= 512 << 10, "used {used} bytes");
    });
}
