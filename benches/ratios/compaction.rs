//! Compares compaction with a baseline that reads a file of the same size, checksums it (CRC-32C), writes half of it to
//! a new file, and syncs.
//!
//! Records have 16-byte keys and 1 KiB values. Each key occurs twice, so half of the records are removed. Throughput is
//! measured in input bytes. Unlike the baseline, compaction reads the retained records twice and its time includes
//! deleting the old files. Recreating the log is not timed.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::Instant;

use std::hint::black_box;

use taffrail::config::{CleanupPolicy, Durability};
use taffrail::partition::CompactionReport;
use taffrail::{BatchBuilder, Partition, PartitionConfig, Record};

use crate::data::RecordSource;
use crate::measure::Workload;
use crate::positional::FileExt as _;
use crate::raw::crc;

/// The name of this benchmark's row in the output table.
pub(crate) const NAME: &str = "compact 1 KiB";
const RECORD_BYTES: usize = 1024;
const BLOCK_BYTES: usize = 1 << 20;
const CONFIG: PartitionConfig =
    PartitionConfig::new().durability(Durability::Os).cleanup_policy(CleanupPolicy::Compact).segment_bytes(1 << 30);

/// Returns the log size in bytes, and a workload that recreates and compacts the log.
pub(crate) fn subject(directory: &Path, records: usize) -> (u64, Workload) {
    let path = directory.join("compacted-0");
    let log_bytes = create_partition(&path, records).stats().bytes;
    let workload = move || {
        let _ = fs::remove_dir_all(&path);
        let partition = create_partition(&path, records);
        let started = Instant::now();
        let report: CompactionReport = partition.compact_all().expect("failed to compact the partition");
        let elapsed = started.elapsed();
        assert_eq!(report.records_dropped as usize, records / 2);
        elapsed
    };
    (log_bytes, Box::new(workload))
}

/// Returns the memory that the cleaner's key-to-offset map uses per key, in bytes.
pub(crate) fn bytes_per_key(records: usize) -> f64 {
    let directory = tempfile::TempDir::new().expect("failed to create a temporary directory");
    let partition = create_partition(&directory.path().join("keys-0"), records);
    let report = partition.compact_all().expect("failed to compact the partition");
    report.map_bytes as f64 / report.keys as f64
}

fn create_partition(path: &Path, records: usize) -> Partition {
    let partition = Partition::open(path, CONFIG).expect("failed to open the partition");
    let mut source = RecordSource::new(RECORD_BYTES);
    let mut batch = BatchBuilder::new();
    for index in 0..records {
        let key = format!("{:016}", index % (records / 2));
        batch.push(&Record::new(source.next_record()).key(&key)).expect("failed to add a record");
        if batch.len() == 100 || index + 1 == records {
            let _append = partition.append(&mut batch).expect("failed to append a batch");
        }
    }
    partition.roll().expect("failed to roll the segment");
    partition.sync().expect("failed to sync the partition");
    partition
}

/// Reads and checksums a file of `bytes` bytes, writes every other block to a new file, and syncs it.
pub(crate) fn baseline(directory: &Path, bytes: u64) -> Workload {
    let from = directory.join("raw-from");
    let to = directory.join("raw-to");
    let blocks = usize::try_from(bytes).expect("value out of range").div_ceil(BLOCK_BYTES);
    let mut file = File::create_new(&from).expect("failed to create the file");
    for index in 0..blocks {
        file.write_all(&vec![u8::try_from(index % 251).expect("value out of range"); BLOCK_BYTES])
            .expect("failed to write the file");
    }
    file.sync_all().expect("failed to sync the file");
    let mut buffer = vec![0; BLOCK_BYTES];
    Box::new(move || {
        let _ = fs::remove_file(&to);
        let started = Instant::now();
        let file = File::open(&from).expect("failed to open the file");
        let mut out = File::create_new(&to).expect("failed to create the file");
        for index in 0..blocks {
            file.read_exact_at(&mut buffer, (index * BLOCK_BYTES) as u64).expect("failed to read the file");
            black_box(crc(&buffer));
            if index % 2 == 1 {
                out.write_all(&buffer).expect("failed to write the file");
            }
        }
        out.sync_data().expect("failed to sync the file");
        started.elapsed()
    })
}
