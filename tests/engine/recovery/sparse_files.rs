//! Tests that an implausible file length never determines the size of an allocation.
//!
//! With `ReadMode::Buffered`, reading a multi-terabyte sparse file in full would abort the process. An oversized index
//! is rebuilt, and an oversized checkpoint is treated as corrupt.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use taffrail::storage::{FileStorage, ReadMode};
use taffrail::{BatchBuilder, ErrorKind, Offset, Partition, PartitionConfig, ReadOptions, Record};

/// 8 TiB, far more than can be allocated.
const SPARSE_FILE_BYTES: u64 = 1 << 43;

fn open(path: &Path, read_mode: ReadMode) -> taffrail::Result<Partition> {
    Partition::builder(path)
        .config(PartitionConfig::new())
        .storage(Arc::new(FileStorage::new().read_mode(read_mode)))
        .open()
}

#[test]
fn huge_sparse_file_is_not_read_into_memory() {
    let temp_dir = tempfile::tempdir().unwrap();
    // Each case has a file name, and whether the partition must stay usable when that file is oversized.
    let cases = [
        ("recovery-point-offset-checkpoint", true),
        ("log-start-offset-checkpoint", true),
        ("leader-epoch-checkpoint", true),
        ("flags.taffrail", true),
        ("00000000000000000000.index", true),
        ("00000000000000000000.timeindex", true),
        ("00000000000000000000.txnindex", false),
    ];
    for (index, (name, must_recover)) in cases.into_iter().enumerate() {
        for read_mode in [ReadMode::Buffered, ReadMode::Mapped] {
            for clean in [true, false] {
                let path = temp_dir.path().join(format!("wal{read_mode:?}{clean}-{index}"));
                let partition = open(&path, read_mode).unwrap();
                let mut batch = BatchBuilder::new();
                (0..3).for_each(|_| batch.push(&Record::new("v")).unwrap());
                partition.append(&mut batch).unwrap().wait().unwrap();
                partition.close().unwrap();
                if !clean {
                    fs::remove_file(path.join(".kafka_cleanshutdown")).unwrap();
                }
                let file = fs::File::options().create(true).truncate(false).write(true).open(path.join(name));
                file.unwrap().set_len(SPARSE_FILE_BYTES).unwrap();
                let result = open(&path, read_mode).and_then(|partition| {
                    let records = partition.read(Offset(0), ReadOptions::new())?.records().count();
                    partition.offset_for_timestamp(taffrail::Timestamp(1))?;
                    partition.truncate_to(Offset(0), taffrail::partition::TruncateMode::Force)?;
                    Ok(records)
                });
                match result {
                    Ok(records) => assert_eq!(records, 3, "{name}"),
                    Err(error) => {
                        assert!(!must_recover, "{name}: {error}");
                        assert!(matches!(error.kind(), ErrorKind::Corruption | ErrorKind::Poisoned), "{name}: {error}");
                    }
                }
            }
        }
    }
}
