//! Damage to one file must not make a partition delete the records in other files, nor the damaged ones.

use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::tools::verify::Verifier;
use taffrail::{BatchBuilder, Offset, Record, Retention, Timestamp};

use crate::support::damage::files_in;
use crate::support::wal;

const CHECKPOINT: &str = "data/wal-0/log-start-offset-checkpoint";
const FIRST_SEGMENT: &str = "data/wal-0/00000000000000000000.log";

/// Returns a closed partition with the offsets 10..100.
fn trimmed_partition() -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let partition = wal::open(&storage, wal::config());
    for _ in 0..100 {
        wal::append(&partition, 1, "value");
    }
    partition.delete_records(Offset(10)).unwrap();
    partition.close().unwrap();
    storage
}

#[test]
fn flipped_log_start_offset_is_reported_and_deletes_nothing() {
    for has_checksum in [true, false] {
        let storage = trimmed_partition();
        if !has_checksum {
            storage.set_contents(CHECKPOINT, b"0\n1\nwal 0 10\n").unwrap();
            assert!(wal::open(&storage.snapshot(), wal::config()).recovery().is_intact());
        }
        storage.flip_bit(CHECKPOINT, 10, 3).unwrap();
        assert!(storage.contents(CHECKPOINT).unwrap().starts_with(b"0\n1\nwal 0 90"));
        for is_intact in [false, true] {
            let problems = Verifier::new(wal::DIRECTORY).storage(storage.shared()).verify().unwrap().problems;
            let partition = wal::open(&storage, wal::config());
            assert_eq!(wal::offsets(&partition).unwrap().len(), 90);
            assert_eq!((problems.is_empty(), partition.recovery().is_intact()), (is_intact, is_intact));
            partition.close().unwrap();
        }
    }
}

#[test]
fn flipped_leader_epoch_checkpoint_hides_no_records() {
    let storage = trimmed_partition();
    storage.flip_bit("data/wal-0/leader-epoch-checkpoint", 4, 0).unwrap();
    assert_eq!(wal::offsets(&wal::open(&storage, wal::config())).unwrap().len(), 90);
}

#[test]
fn flipped_timestamp_does_not_expire_a_segment() {
    const NOW: Timestamp = Timestamp(1_000_000);
    let storage = MemoryStorage::new(1);
    storage.set_time(NOW);
    let partition = wal::open(&storage, wal::config().retention(Retention::forever().age(Duration::from_secs(60))));
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("value").timestamp(NOW)).unwrap();
    partition.append(&mut batch).unwrap().wait().unwrap();
    // The largest timestamp is in the bytes 35..43 of a batch.
    storage.flip_bit(FIRST_SEGMENT, 40, 3).unwrap();
    partition.maintain().unwrap();
    assert_eq!(partition.log_start_offset(), Offset(0));
}

#[test]
fn corrupt_swap_file_does_not_delete_its_source() {
    let storage = trimmed_partition();
    let source = storage.contents(FIRST_SEGMENT).unwrap().to_vec();
    let swap = format!("{FIRST_SEGMENT}.swap");
    storage.set_contents(&swap, &source).unwrap();
    storage.flip_bit(&swap, source.len() as u64 - 2, 0).unwrap();
    wal::open(&storage, wal::config()).close().unwrap();
    let has_source = files_in(&storage, wal::DIRECTORY).iter().any(|path| storage.contents(path).unwrap() == source);
    assert!(has_source, "the intact segment was deleted");
}
