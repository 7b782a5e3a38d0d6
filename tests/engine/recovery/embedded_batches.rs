//! A record's value can hold valid batches. No crash and no damage may turn them into records of the log.

use taffrail::config::{Durability, Retention};
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::{Compression, LeaderEpoch};
use taffrail::{BatchBuilder, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

use crate::support::sample;

const SEGMENT: &str = "t-0/00000000000000000000.log";
const INDEX: &str = "t-0/00000000000000000000.index";

fn open(storage: &MemoryStorage) -> Partition {
    let config = PartitionConfig::new().durability(Durability::Os).retention(Retention::forever());
    Partition::builder("t-0").config(config).storage(storage.shared()).open().unwrap()
}

fn builder(value: &[u8]) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new(value).timestamp(Timestamp(1))).unwrap();
    batch
}

fn encode(offset: u64, value: &[u8]) -> Vec<u8> {
    let mut batch = builder(value);
    batch.set_base_offset(Offset(offset));
    batch.set_leader_epoch(LeaderEpoch(0));
    batch.encode().unwrap().to_vec()
}

/// Returns the files of a process that was killed after it had appended `values`.
fn killed_after(values: &[&[u8]]) -> MemoryStorage {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    for value in values {
        partition.append(&mut builder(value)).unwrap().wait().unwrap();
    }
    storage.kill()
}

fn values(partition: &Partition) -> Vec<Vec<u8>> {
    let mut values = Vec::new();
    let mut next = Offset(0);
    while next < partition.log_end_offset() {
        let fetched = partition.try_read(next, ReadOptions::new()).unwrap();
        values.extend(fetched.records().map(|record| record.value().unwrap().to_vec()));
        next = fetched.next_offset();
    }
    values
}

const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Returns the state of CRC-32C after `bytes`.
fn crc_state(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * POLYNOMIAL);
    bytes.iter().fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

/// Returns a value for offset 1 that holds batches from offset 2 on. They start 256 bytes before the end of the outer
/// batch, whose checksum also fits that shorter length.
fn forged_value() -> Vec<u8> {
    let mut value = [vec![7; 20], encode(2, b"forged"), encode(3, b"forged")].concat();
    value.resize(20 + 255, 7);
    let batch = encode(1, &value);
    // Choose the value's last four bytes. Only a header count of zero follows them.
    let unshift = |crc: u32, _| ((crc ^ ((crc >> 31) * POLYNOMIAL)) << 1) | (crc >> 31);
    let target = crc_state(&batch[21..batch.len() - 256]);
    let patch = (0..40).fold(target, unshift) ^ crc_state(&batch[21..batch.len() - 5]);
    value[271..].copy_from_slice(&patch.to_le_bytes());
    assert_eq!(crc_state(&encode(1, &value)[21..]), target);
    value
}

#[test]
fn torn_write_is_cut_whatever_its_value_holds() {
    let first = encode(0, b"first");
    let torn = encode(1, &forged_value());
    let killed = killed_after(&[b"first"]);
    for written in sample((1..torn.len() - 1).rev()) {
        for len in [written, torn.len(), 4096] {
            let mut bytes = [&first, &torn[..written]].concat();
            bytes.resize(first.len() + len, 0);
            let storage = killed.snapshot();
            storage.set_contents(SEGMENT, &bytes).unwrap();
            let problems = Verifier::new("t-0").storage(storage.shared()).verify().unwrap().problems;
            assert!(problems.is_empty(), "{written} of {len} bytes: {problems:?}");
            let partition = open(&storage);
            assert!(partition.recovery().is_intact(), "{written} of {len} bytes: {:?}", partition.recovery());
            assert_eq!(values(&partition), [b"first"]);
        }
    }
}

#[test]
fn torn_write_is_cut_even_if_it_lacks_only_one_bit() {
    let killed = killed_after(&[]);
    for trailing_zeros in [0, 2, 3, 8] {
        for bit in 0..8 {
            let value = [&b"value"[..], &[1 << bit], &vec![0; trailing_zeros]].concat();
            let mut bytes = encode(0, &value);
            let last_nonzero = bytes.iter().rposition(|byte| *byte != 0).unwrap();
            bytes.truncate(last_nonzero);
            bytes.resize(4096, 0);
            let storage = killed.snapshot();
            storage.set_contents(SEGMENT, &bytes).unwrap();
            let partition = open(&storage);
            assert!(partition.recovery().is_intact(), "{value:?}: {:?}", partition.recovery());
        }
    }
}

#[test]
fn flipped_bit_loses_only_its_batch_and_invents_none() {
    let start = encode(0, b"first").len() as u64;
    let killed = killed_after(&[b"first", &forged_value(), b"third", b"fourth"]);
    let closed = killed.snapshot();
    open(&closed).close().unwrap();
    // The first flip shortens the length by 256. Flips of the codec or of the records' framing are left out. They leave
    // only the ambiguous checksum to confirm the length.
    for bit in sample((80..22 * 8).chain(23 * 8..57 * 8).chain(63 * 8..70 * 8).chain(0..80)) {
        for intact in [&killed, &closed] {
            let storage = intact.snapshot();
            storage.flip_bit(SEGMENT, start + bit / 8, (bit % 8) as u8).unwrap();
            Verifier::new("t-0").storage(storage.shared()).repair(RepairMode::Write).unwrap();
            assert_eq!(values(&open(&storage)), [&b"first"[..], b"third", b"fourth"], "bit {bit}");
        }
    }
}

#[test]
fn every_observer_resumes_at_the_index_entry_after_a_destroyed_header() {
    let start = encode(0, b"first").len();
    let storage = killed_after(&[b"first", &forged_value(), &[1; 5000], b"indexed", b"last"]);
    open(&storage).close().unwrap();
    let mut bytes = storage.contents(SEGMENT).unwrap().to_vec();
    bytes[start..start + 61].fill(0);
    storage.set_contents(SEGMENT, &bytes).unwrap();
    let without_index = storage.snapshot();
    without_index.remove(INDEX.as_ref()).unwrap();

    let intact = [&b"first"[..], b"indexed", b"last"];
    for (mut storage, end, kept) in [(storage, 3, &intact[..]), (without_index, 5, &intact[..1])] {
        // Each recovery rebuilds the index.
        for _ in 0..3 {
            let problems = Verifier::new("t-0").storage(storage.shared()).verify().unwrap().problems;
            assert_eq!(problems[0].offsets, Some(Offset(1)..Offset(end)));
            let partition = open(&storage);
            assert_eq!(partition.verify().unwrap()[0].offsets, Offset(1)..Offset(end));
            storage = storage.kill();
        }
        let partition = open(&storage);
        partition.acknowledge_corruption().unwrap();
        assert_eq!(values(&partition), kept);
    }
}

#[test]
fn stale_index_entry_inside_a_torn_write_is_ignored() {
    let storage = killed_after(&[b"first"]);
    let bytes = [encode(0, b"first"), encode(1, &forged_value())].concat();
    storage.set_contents(SEGMENT, &bytes[..bytes.len() - 10]).unwrap();
    let entry = [2, u32::try_from(bytes.len() - 256).unwrap()];
    storage.set_contents(INDEX, &entry.map(u32::to_be_bytes).concat()).unwrap();
    assert_eq!(values(&open(&storage)), [b"first"]);
}

#[test]
fn flipped_bit_in_the_last_batch_is_told_from_a_torn_write() {
    let killed = killed_after(&[]);
    let mut batches = vec![builder(b"value")];
    if cfg!(feature = "zstd") {
        batches.push(builder(&[7; 500]).compression(Compression::Zstd));
    }
    for mut batch in batches {
        batch.set_leader_epoch(LeaderEpoch(0));
        let bytes = batch.encode().unwrap().to_vec();
        let last_nonzero = bytes.iter().rposition(|byte| *byte != 0).unwrap();
        for zeros in [&[][..], &[0; 1000]] {
            for position in sample(0..last_nonzero) {
                let torn = killed.snapshot();
                torn.set_contents(SEGMENT, &[&bytes[..=position], zeros].concat()).unwrap();
                assert!(!open(&torn).is_offline(), "torn after byte {position}");

                let flipped = killed.snapshot();
                flipped.set_contents(SEGMENT, &[&bytes, zeros].concat()).unwrap();
                flipped.flip_bit(SEGMENT, position as u64, 1).unwrap();
                assert!(open(&flipped).is_offline(), "byte {position} of {}", bytes.len());
            }
        }
    }
}

#[test]
#[cfg(feature = "zstd")]
fn batches_that_a_corrupt_length_hides_keep_their_offsets() {
    let original = MemoryStorage::new(1);
    let partition = open(&original);
    partition.append(&mut builder(&[7; 500]).compression(Compression::Zstd)).unwrap().wait().unwrap();
    partition.sync().unwrap();
    for value in [&b"second"[..], b"third"] {
        partition.append(&mut builder(value)).unwrap().wait().unwrap();
    }
    let killed = original.kill();
    for bit in sample(8 * 8..12 * 8) {
        for storage in [killed.snapshot(), crate::support::damage::reboot(&killed.snapshot())] {
            let flip = || storage.flip_bit(SEGMENT, bit / 8, (bit % 8) as u8).unwrap();
            flip();
            let damaged = open(&storage);
            assert_eq!(damaged.recovery().lost_offsets, Some(Offset(0)..Offset(3)), "bit {bit}");
            damaged.close().unwrap();

            flip();
            let restored = open(&storage);
            assert!(restored.recovery().is_intact(), "bit {bit}: {:?}", restored.recovery());
            assert_eq!(values(&restored), [&[7; 500][..], b"second", b"third"]);
        }
    }
}

#[test]
fn destroyed_header_after_a_kill_is_reported_and_synced_records_keep_their_offsets() {
    let written = [&b"first"[..], b"second", b"third", b"fourth"];
    let start = encode(0, written[0]).len();
    for synced in 0..=written.len() {
        let original = MemoryStorage::new(1);
        let partition = open(&original);
        for (index, value) in written.iter().enumerate() {
            partition.append(&mut builder(value)).unwrap().wait().unwrap();
            if index < synced {
                partition.sync().unwrap();
            }
        }
        let storage = original.kill();
        let mut bytes = storage.contents(SEGMENT).unwrap().to_vec();
        bytes[start..start + 61].fill(0);
        storage.set_contents(SEGMENT, &bytes).unwrap();

        let damaged = open(&storage);
        assert!(damaged.is_offline(), "{synced} synced");
        assert!(damaged.log_end_offset() >= Offset(synced as u64), "{synced} synced");
        let holds_last_value = |bytes: &[u8]| bytes.windows(6).any(|window| window == b"fourth");
        let is_kept = storage.paths().iter().any(|path| holds_last_value(&storage.contents(path).unwrap()));
        assert!(is_kept, "{synced} synced");
    }
}
