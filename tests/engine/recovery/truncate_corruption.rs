//! Tests that a partition can be truncated at a corrupt batch.
//!
//! A replica repairs itself by truncating at the corrupt batch and fetching the data again, so the corruption must not
//! make the truncation fail.

use std::path::PathBuf;

use taffrail::config::{CleanupPolicy, CorruptionPolicy, HighWatermarkMode};
use taffrail::partition::{ReadLimit, TruncateMode};
use taffrail::record::BatchHeader;
use taffrail::storage::MemoryStorage;
use taffrail::types::LeaderEpoch;
use taffrail::{BatchBuilder, Error, Offset, Partition, PartitionConfig, ReadOptions, Record};

use crate::support::damage::reboot;
use crate::support::sample;

fn open(storage: &MemoryStorage) -> Partition {
    let config = PartitionConfig::new()
        .segment_bytes(1_500)
        .index_interval_bytes(200)
        .high_watermark_mode(HighWatermarkMode::Manual);
    Partition::builder("data/wal-0").config(config).storage(storage.shared()).open().unwrap()
}

fn append(partition: &Partition) {
    let mut batch = BatchBuilder::new();
    (0..2).for_each(|_| batch.push(&Record::new(&"v".repeat(100))).unwrap());
    partition.append(&mut batch).unwrap().wait().unwrap();
}

/// Writes ten two-record batches. Also returns the second segment's path and the byte positions of its batches.
fn setup() -> (MemoryStorage, Partition, PathBuf, Vec<u64>) {
    let storage = MemoryStorage::new(1);
    let partition = open(&storage);
    (0..10).for_each(|_| append(&partition));
    let is_log = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "log");
    let path = storage.paths().into_iter().filter(is_log).nth(1).unwrap();
    let bytes = storage.contents(&path).unwrap();
    let mut position = 0;
    let mut positions = Vec::new();
    while let Ok(header) = BatchHeader::parse(bytes.get(position..).unwrap_or_default()) {
        positions.push(position as u64);
        position += usize::try_from(header.size()).unwrap();
    }
    (storage, partition, path, positions)
}

fn read_all(partition: &Partition) -> Vec<u64> {
    let mut offset = partition.log_start_offset();
    let mut offsets = Vec::new();
    while offset < partition.log_end_offset() {
        let fetched = partition.try_read(offset, ReadOptions::new().up_to(ReadLimit::LogEnd)).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        offset = fetched.next_offset();
    }
    offsets
}

#[test]
fn truncation_at_corruption_keeps_preceding_batches() {
    let (_, partition, path, positions) = setup();
    let segment_base: u64 = path.file_stem().and_then(|stem| stem.to_str()).unwrap().parse().unwrap();
    drop(partition);
    // Corrupt the payload, length, last offset delta (twice), base offset and checksum.
    for (byte, bit) in [(80, 1), (11, 2), (26, 0), (26, 4), (7, 1), (17, 3)] {
        // Each case has the index of the corrupt batch in its segment, and the truncation target relative to the
        // segment's base offset.
        for (batch_index, relative_offset) in [(1, 2), (1, 3), (0, 0), (0, 1)] {
            for reopened in [false, true] {
                let (storage, mut partition, path, _) = setup();
                let expected = Offset(segment_base + 2 * batch_index);
                storage.flip_bit(&path, positions[usize::try_from(batch_index).unwrap()] + byte, bit).unwrap();
                if reopened {
                    partition.close().unwrap();
                    partition = open(&storage);
                }
                let result =
                    partition.truncate_as_follower(Offset(segment_base + relative_offset), TruncateMode::Force);
                let context =
                    format!("byte {byte} of batch {batch_index}, truncated to {relative_offset}, reopened: {reopened}");
                assert_eq!(result.expect(&context), expected, "{context}");
                assert_eq!(read_all(&partition), (0..expected.0).collect::<Vec<_>>(), "{context}");
                append(&partition);
                partition.close().unwrap();
                assert_eq!(read_all(&open(&storage)), (0..expected.0 + 2).collect::<Vec<_>>(), "{context}");
            }
        }
    }
}

#[test]
fn unforced_truncation_at_corruption_respects_high_watermark() {
    let (storage, partition, path, positions) = setup();
    partition.advance_high_watermark(partition.log_end_offset()).unwrap();
    storage.flip_bit(&path, positions[1] + 80, 1).unwrap();
    let result = partition.truncate_to(Offset(11), TruncateMode::UncommittedOnly);
    assert!(matches!(result, Err(Error::BelowHighWatermark { .. })), "{result:?}");
}

/// The checksum does not cover a batch's base offset, and a power loss can zero that field in the last unsynced batch.
/// Recovery must discard that batch and keep the synced batch before it. This must hold even in a compacted log, where
/// offset gaps are legitimate.
#[test]
fn torn_base_offset_does_not_invalidate_previous_batch() {
    for records in 1..4 {
        let storage = MemoryStorage::new(1);
        let config = PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact);
        let open = |storage: &MemoryStorage| {
            let builder = Partition::builder("data/wal-0").config(config.clone());
            builder.storage(storage.shared()).open().unwrap()
        };
        let partition = open(&storage);
        let append = |count: u64| {
            let mut batch = BatchBuilder::new();
            (0..count).for_each(|_| batch.push(&Record::new("v").key("k")).unwrap());
            partition.append(&mut batch).unwrap().offsets.start
        };
        append(records);
        partition.sync().unwrap();
        append(2);
        let storage = reboot(&storage);
        let segment_path = "data/wal-0/00000000000000000000.log";
        let mut bytes = storage.contents(segment_path).unwrap().to_vec();
        let second = usize::try_from(BatchHeader::parse(&bytes).unwrap().size()).unwrap();
        bytes[second..second + 8].fill(0);
        storage.set_contents(segment_path, &bytes).unwrap();
        let partition = open(&storage);
        assert_eq!(partition.log_end_offset(), Offset(records), "{:?}", partition.recovery());
        assert_eq!(partition.recovery().lost_offsets, None);
    }
}

/// A way to damage an encoded batch.
#[derive(Clone, Copy, Debug)]
enum Damage {
    None,
    ZeroedHeader,
    Payload,
    LastOffsetDelta,
    BaseOffset,
}

impl Damage {
    fn apply(self, batch: &mut [u8]) {
        match self {
            Self::None => {}
            Self::ZeroedHeader => batch[..30].fill(0),
            Self::Payload => batch[66] ^= 1,
            Self::LastOffsetDelta => batch[26] ^= 16,
            Self::BaseOffset => batch[5] ^= 1,
        }
    }
}

fn replicate_one_record(partition: &Partition, offset: u64) {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("v").key("k")).unwrap();
    batch.set_base_offset(Offset(offset));
    batch.set_leader_epoch(LeaderEpoch(0));
    partition.append_as_follower(batch.encode().unwrap(), LeaderEpoch(0)).unwrap().wait().unwrap();
}

/// Opens a compacted partition with one batch at each of `offsets`, after damaging the first batches.
fn open_damaged(offsets: &[u64], damages: &[Damage]) -> Partition {
    let storage = MemoryStorage::new(1);
    let config =
        PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact).high_watermark_mode(HighWatermarkMode::Manual);
    let open = || Partition::builder("data/wal-0").config(config.clone()).storage(storage.shared()).open().unwrap();
    let partition = open();
    for offset in offsets {
        replicate_one_record(&partition, *offset);
    }
    partition.roll().unwrap();
    partition.close().unwrap();

    let path = "data/wal-0/00000000000000000000.log";
    let mut bytes = storage.contents(path).unwrap().to_vec();
    let batch_bytes = bytes.len() / offsets.len();
    for (batch, damage) in bytes.chunks_mut(batch_bytes).zip(damages) {
        damage.apply(batch);
    }
    storage.set_contents(path, &bytes).unwrap();
    open()
}

/// A follower fetches again from the end that its truncation leaves. If the truncation also removed corrupt batches
/// below that end, their offsets would look like a gap from compaction, and nothing would restore them.
#[test]
fn truncation_does_not_turn_corrupt_batches_into_a_gap() {
    let kinds = [Damage::None, Damage::ZeroedHeader, Damage::Payload, Damage::LastOffsetDelta];
    for offsets in [[0, 1, 2, 3, 4], [0, 3, 6, 9, 12]] {
        for combination in sample(0..256) {
            let damages = [1, 4, 16, 64].map(|digit| kinds[combination / digit % 4]);
            for target in [offsets[3], offsets[4]] {
                let context = format!("offsets {offsets:?} with {damages:?}, truncated to {target}");
                let partition = open_damaged(&offsets, &damages);
                let was_readable = offsets.map(|offset| is_readable(&partition, offset, &context));
                let end = partition.truncate_as_follower(Offset(target), TruncateMode::Force).expect(&context);
                assert!(end.0 <= target, "{context}: the log ends at {end}");
                for (offset, was_readable) in offsets.into_iter().zip(was_readable) {
                    if offset >= end.0 {
                        assert!(offset >= target || !was_readable, "{context}: the intact record {offset} is gone");
                        replicate_one_record(&partition, offset);
                    }
                }
                for (offset, was_readable) in offsets.into_iter().zip(was_readable) {
                    let must_be_readable = was_readable || offset >= end.0;
                    assert!(is_readable(&partition, offset, &context) || !must_be_readable, "{context}: {offset}");
                }
            }
        }
    }
}

/// Returns `false` if the record at `offset` is reported as corrupt. Panics if a read skips it.
fn is_readable(partition: &Partition, offset: u64, context: &str) -> bool {
    match partition.try_read(Offset(offset), ReadOptions::new().up_to(ReadLimit::LogEnd)) {
        Ok(fetched) => {
            let first = fetched.records().next().map(|record| record.offset());
            assert_eq!(first, Some(Offset(offset)), "{context}");
            true
        }
        Err(Error::Corrupt { .. }) => false,
        Err(error) => panic!("{context}: {error}"),
    }
}

/// The corrupt batch that follows it cannot show that the base offset is wrong. Only the bounds of the segment can.
#[test]
fn truncation_keeps_the_records_after_a_corrupt_base_offset() {
    let partition = open_damaged(&[0, 1, 2, 3, 4], &[Damage::None, Damage::BaseOffset, Damage::Payload]);
    assert_eq!(partition.truncate_to(Offset(4), TruncateMode::Force).unwrap(), Offset(4));
    assert!(is_readable(&partition, 3, "truncated between batches"));

    let mut batch = BatchBuilder::new();
    for key in ["a", "b"] {
        batch.push(&Record::new("v").key(key)).unwrap();
    }
    partition.append(&mut batch).unwrap().wait().unwrap();
    assert_eq!(partition.truncate_to(Offset(5), TruncateMode::Force).unwrap(), Offset(5));
    let readable = [0, 1, 2, 3, 4].map(|offset| is_readable(&partition, offset, "truncated inside a batch"));
    assert_eq!(readable, [true, false, false, true, true]);
}

/// Recovery reads only the headers of the batches below the recovery point.
#[test]
fn corrupt_header_below_the_recovery_point_does_not_cost_later_records() {
    // Corrupt the last offset delta, and the length in both directions.
    for (byte, bit) in [(26, 4), (11, 1), (11, 2)] {
        let config = PartitionConfig::new().index_interval_bytes(1).high_watermark_mode(HighWatermarkMode::Manual);
        let open = |storage: &MemoryStorage| {
            let builder = Partition::builder("data/wal-0").corruption_policy(CorruptionPolicy::Tolerate);
            builder.config(config.clone()).storage(storage.shared()).open().unwrap()
        };
        let storage = MemoryStorage::new(1);
        let partition = open(&storage);
        for offset in 0..4 {
            replicate_one_record(&partition, offset);
        }
        partition.close().unwrap();
        let partition = open(&storage);
        replicate_one_record(&partition, 4);

        let storage = storage.kill();
        let path = "data/wal-0/00000000000000000000.log";
        let batch_bytes = BatchHeader::parse(&storage.contents(path).unwrap()).unwrap().size();
        storage.flip_bit(path, 2 * batch_bytes + byte, bit).unwrap();
        let partition = open(&storage);
        let context = format!("bit {bit} of byte {byte}: {:?}", partition.recovery());
        assert_eq!(partition.log_end_offset(), Offset(5), "{context}");
        let readable = [0, 1, 2, 3, 4].map(|offset| is_readable(&partition, offset, &context));
        assert_eq!(readable, [true, true, false, true, true], "{context}");
    }
}
