//! Tests that a partition rejects invalid input with a specific error and leaves its state unchanged.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::config::{CleanupPolicy, HighWatermarkMode, Retention, TimestampType};
use taffrail::storage::{Fault, MemoryStorage, Storage};
use taffrail::types::{Compression, IsolationLevel, LeaderEpoch};
use taffrail::{BatchBuilder, Error, ErrorKind, Offset, Partition, PartitionConfig, ReadOptions, Record, Timestamp};

const NOW: Timestamp = Timestamp(1_000_000);

fn open_on(storage: &MemoryStorage, config: PartitionConfig) -> taffrail::Result<Partition> {
    Partition::builder("data/wal-0")
        .config(config)
        .storage(storage.shared())
        .clock(Arc::new(ManualClock::at(NOW)))
        .open()
}

fn open(config: PartitionConfig) -> Partition {
    open_on(&MemoryStorage::new(1), config).unwrap()
}

fn batch(records: &[Record<'_>]) -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    for record in records {
        batch.push(record).unwrap();
    }
    batch
}

/// Asserts that `batch` is rejected without side effects and that a valid batch is still accepted. Returns the error.
fn assert_rejected(partition: &Partition, batch: &mut BatchBuilder) -> Error {
    let end = partition.log_end_offset();
    let bytes = partition.stats().bytes;
    let records = batch.len();
    let error = partition.append(batch).unwrap_err();
    assert_eq!(
        (partition.log_end_offset(), partition.stats().bytes),
        (end, bytes),
        "the rejected batch changed the log"
    );
    assert_eq!(batch.len(), records, "the builder must keep its records");
    let mut good = self::batch(&[Record::new("good").key("k").timestamp(NOW)]);
    partition.append(&mut good).unwrap().wait().unwrap();
    assert_eq!(partition.log_end_offset(), end.plus(1));
    error
}

#[test]
fn rejects_oversized_batch() {
    let partition = open(PartitionConfig::new().max_message_bytes(1_000));
    let value = vec![0; 2_000];
    let error = assert_rejected(&partition, &mut batch(&[Record::new(&value)]));
    assert!(matches!(error, Error::BatchTooLarge { size: 2_000.., limit: 1_000, .. }), "{error}");
    let partition = open(PartitionConfig::new().segment_bytes(500));
    let error = assert_rejected(&partition, &mut batch(&[Record::new(&value)]));
    assert!(matches!(error, Error::BatchTooLarge { limit: 500, .. }), "{error}");
}

#[test]
fn rejects_empty_batch() {
    let error = assert_rejected(&open(PartitionConfig::new()), &mut BatchBuilder::new());
    assert!(matches!(error, Error::InvalidRecord { .. }), "{error}");
}

#[test]
fn rejects_null_key_on_compacted_partition() {
    let partition = open(PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact));
    let error = assert_rejected(&partition, &mut batch(&[Record::new("a").key("k"), Record::new("b")]));
    assert!(matches!(error, Error::NullKey { index: 1, .. }), "{error}");
}

#[test]
fn rejects_out_of_range_timestamps() {
    let mut builder = BatchBuilder::new();
    let error = builder.push(&Record::new("v").timestamp(Timestamp(-2))).unwrap_err();
    assert!(matches!(error, Error::InvalidTimestamp { timestamp: Timestamp(-2), .. }), "{error}");
    assert!(builder.is_empty());

    let second = Some(Duration::from_secs(1));
    let partition = open(PartitionConfig::new().max_timestamp_before(second).max_timestamp_after(second));
    for invalid in [NOW.0 - 1_001, NOW.0 + 1_001] {
        let error = assert_rejected(&partition, &mut batch(&[Record::new("v").timestamp(Timestamp(invalid))]));
        assert!(matches!(error, Error::InvalidTimestamp { timestamp, .. } if timestamp.0 == invalid), "{error}");
    }
    for valid in [NOW.0 - 1_000, NOW.0 + 1_000] {
        partition.append(&mut batch(&[Record::new("v").timestamp(Timestamp(valid))])).unwrap().wait().unwrap();
    }
}

#[test]
fn rejects_out_of_range_offsets() {
    let partition = open(PartitionConfig::new());
    for _ in 0..5 {
        partition.append(&mut batch(&[Record::new("v")])).unwrap().wait().unwrap();
    }
    partition.delete_records(Offset(2)).unwrap();
    for invalid in [0, 1, 6, u64::MAX] {
        let error = partition.read(Offset(invalid), ReadOptions::new()).unwrap_err();
        assert!(
            matches!(
                error,
                Error::OffsetOutOfRange { requested, log_start_offset: Offset(2), log_end_offset: Offset(5), .. }
                    if requested.0 == invalid
            ),
            "{error}"
        );
        assert_eq!(error.kind(), ErrorKind::NonRetriable);
    }
    assert!(partition.read(Offset(5), ReadOptions::new()).unwrap().is_empty());
    assert!(matches!(partition.delete_records(Offset(6)), Err(Error::OffsetOutOfRange { .. })));
    assert!(matches!(partition.pin(Offset(1)), Err(Error::OffsetOutOfRange { .. })));
    assert!(matches!(partition.sync_to(Offset(6)), Err(Error::LogEndOffsetMismatch { .. })));
}

#[test]
fn rejects_locked_directory() {
    let storage = MemoryStorage::new(1);
    let first = open_on(&storage, PartitionConfig::new()).unwrap();
    let error = open_on(&storage, PartitionConfig::new()).unwrap_err();
    assert!(matches!(error, Error::Locked { .. }), "{error}");
    first.close().unwrap();
    open_on(&storage, PartitionConfig::new()).unwrap();
}

#[test]
fn rejects_read_only_directory() {
    let storage = MemoryStorage::new(1);
    storage.fail_from(0, Fault::PermissionDenied);
    let error = open_on(&storage, PartitionConfig::new()).unwrap_err();
    assert!(matches!(error, Error::Io { .. }), "{error}");
    assert_eq!(error.kind(), ErrorKind::NonRetriable);
    assert!(storage.paths().is_empty());
}

#[test]
fn rejects_unknown_format_version() {
    let storage = MemoryStorage::new(1);
    open_on(&storage, PartitionConfig::new()).unwrap().close().unwrap();
    let path = "data/wal-0/flags.taffrail";
    let valid = storage.contents(path).unwrap();
    // A `.taffrail` file consists of the magic "TAFF", a CRC-32, a format version and the payload.
    let mut future_version = 99_u16.to_be_bytes().to_vec();
    future_version.extend_from_slice(b"whatever");
    let mut framed = b"TAFF".to_vec();
    framed.extend_from_slice(&crc32(&future_version).to_be_bytes());
    framed.extend_from_slice(&future_version);
    storage.set_contents(path, &framed).unwrap();
    let error = open_on(&storage, PartitionConfig::new()).unwrap_err();
    assert!(matches!(error, Error::UnsupportedVersion { found: 99, supported: 1, .. }), "{error}");
    storage.set_contents(path, &valid).unwrap();
    open_on(&storage, PartitionConfig::new()).unwrap();
}

/// Returns a v0 or v1 message: magic, attributes, a timestamp (v1 only), a null key and a value.
fn legacy_message(magic: u8) -> Vec<u8> {
    let mut body = vec![magic, 0];
    if magic == 1 {
        body.extend_from_slice(&1_700_000_000_000_i64.to_be_bytes());
    }
    body.extend_from_slice(&(-1_i32).to_be_bytes());
    body.extend_from_slice(&5_i32.to_be_bytes());
    body.extend_from_slice(b"value");
    let mut crc_and_body = crc32(&body).to_be_bytes().to_vec();
    crc_and_body.extend_from_slice(&body);
    let mut message = 0_i64.to_be_bytes().to_vec();
    message.extend_from_slice(&i32::try_from(crc_and_body.len()).unwrap().to_be_bytes());
    message.extend_from_slice(&crc_and_body);
    message
}

#[test]
fn corrupt_length_does_not_turn_a_value_into_a_legacy_message() {
    const SEGMENT: &str = "data/wal-0/00000000000000000000.log";
    for length in 49..110_u32 {
        let storage = MemoryStorage::new(1);
        let partition = open_on(&storage, PartitionConfig::new()).unwrap();
        for _ in 0..3 {
            partition.append(&mut batch(&[Record::new(&legacy_message(1))])).unwrap().wait().unwrap();
        }
        partition.roll().unwrap();
        partition.close().unwrap();
        let mut bytes = storage.contents(SEGMENT).unwrap().to_vec();
        let intact_length = u32::from_be_bytes(bytes[8..12].try_into().unwrap());
        bytes[8..12].copy_from_slice(&length.to_be_bytes());
        storage.set_contents(SEGMENT, &bytes).unwrap();
        let partition = open_on(&storage, PartitionConfig::new()).unwrap();
        assert_eq!(partition.verify().unwrap().len(), usize::from(length != intact_length), "length {length}");
        partition.close().unwrap();
        if let Err(error) = open_on(&storage, PartitionConfig::new()) {
            panic!("length {length}: {error}");
        }
    }
}

#[test]
fn rejects_legacy_message_formats() {
    for magic in [0_u8, 1] {
        let storage = MemoryStorage::new(1);
        let message = legacy_message(magic);
        storage.set_contents("data/wal-0/00000000000000000000.log", &message).unwrap();
        let error = open_on(&storage, PartitionConfig::new()).unwrap_err();
        assert!(
            matches!(
                error,
                Error::LegacyFormat { position: 0, magic: found, .. }
                    if found.cast_unsigned() == magic
            ),
            "{error}"
        );
        let on_disk = storage.contents("data/wal-0/00000000000000000000.log").unwrap();
        assert_eq!(&on_disk[..], &message[..], "the segment must not be truncated");
    }
}

/// Computes CRC-32 (IEEE) without a lookup table.
fn crc32(bytes: &[u8]) -> u32 {
    let mut crc = u32::MAX;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ 0xedb8_8320 } else { crc >> 1 };
        }
    }
    !crc
}

#[cfg(not(feature = "zstd"))]
#[test]
fn rejects_disabled_codec() {
    let mut builder = BatchBuilder::new().compression(Compression::Zstd);
    builder.push(&Record::new("v")).unwrap();
    let error = open(PartitionConfig::new()).append(&mut builder).unwrap_err();
    assert!(matches!(error, Error::CodecDisabled { codec: "zstd", .. }), "{error}");
}

#[cfg(feature = "zstd")]
#[test]
fn rejects_batch_above_decompression_limit() {
    let partition = open(PartitionConfig::new());
    let mut builder = BatchBuilder::new().compression(Compression::Zstd);
    let zeros = vec![0; 100_000];
    builder.push(&Record::new(&zeros)).unwrap();
    partition.append(&mut builder).unwrap().wait().unwrap();
    partition.set_config(PartitionConfig::new().max_decompressed_bytes(10_000)).unwrap();
    let error = partition.read(Offset(0), ReadOptions::new()).unwrap_err();
    assert!(matches!(error, Error::DecompressedSizeExceeded { limit: 10_000, .. }), "{error}");
}

#[test]
fn tolerates_clock_moving_backwards() {
    let storage = MemoryStorage::new(1);
    let clock = Arc::new(ManualClock::at(NOW));
    let config = PartitionConfig::new()
        .timestamp_type(TimestampType::LogAppendTime)
        .max_segment_age(Some(Duration::from_secs(1)))
        .retention(Retention::forever().age(Duration::from_secs(10)));
    let partition =
        Partition::builder("data/wal-0").config(config).storage(storage.shared()).clock(clock.clone()).open();
    let partition = partition.unwrap();
    for (offset, wall) in (0..).zip([NOW.0, NOW.0 - 500_000, NOW.0 - 900_000, NOW.0 + 5_000, 0]) {
        clock.set_wall(Timestamp(wall));
        let appended = partition.append(&mut batch(&[Record::new("v")])).unwrap();
        assert_eq!(appended.offsets.start, Offset(offset));
        appended.wait().unwrap();
        partition.maintain().unwrap();
    }
    let fetched = partition.read(partition.log_start_offset(), ReadOptions::new()).unwrap();
    assert!(fetched.records().next().is_some());
}

#[test]
fn rejects_invalid_config() {
    let second = Some(Duration::from_secs(1));
    for (setting, config) in [
        ("segment_bytes", PartitionConfig::new().segment_bytes(10)),
        ("segment_bytes", PartitionConfig::new().segment_bytes(u32::MAX)),
        ("max_message_bytes", PartitionConfig::new().max_message_bytes(0)),
        ("segment_index_bytes", PartitionConfig::new().segment_index_bytes(20)),
        (
            "timestamp_type",
            PartitionConfig::new().timestamp_type(TimestampType::LogAppendTime).max_timestamp_after(second),
        ),
        (
            "retention",
            PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact).retention(Retention::forever().bytes(1)),
        ),
    ] {
        let storage = MemoryStorage::new(1);
        let error = open_on(&storage, config).expect_err(setting);
        assert!(matches!(error, Error::InvalidConfig { setting: found, .. } if found == setting), "{error}");
        assert!(storage.paths().is_empty(), "no files should be created");
    }
}

#[test]
fn rejects_invalid_directory_names() {
    for name in ["", ".", "..", "wal/..", "/"] {
        let storage = MemoryStorage::new(1);
        let error = Partition::builder(name).storage(storage.shared()).open().expect_err(name);
        assert!(matches!(error, Error::InvalidName { .. }), "{name}: {error}");
    }
}

#[test]
fn rejects_use_after_close() {
    let partition = open(PartitionConfig::new());
    let other = partition.clone();
    partition.close().unwrap();
    assert!(matches!(other.append(&mut batch(&[Record::new("v")])), Err(Error::Closed { .. })));
    assert!(matches!(other.read(Offset(0), ReadOptions::new()), Err(Error::Closed { .. })));
    assert!(matches!(other.reopen(), Err(Error::Closed { .. })));
    assert!(matches!(other.sync(), Err(Error::Closed { .. })));
    other.close().unwrap();
}

#[test]
fn rejects_policy_violations() {
    let partition = open(PartitionConfig::new().cleanup_policy(CleanupPolicy::Compact));
    assert!(matches!(
        partition.advance_high_watermark(Offset(0)),
        Err(Error::InvalidConfig { setting: "high_watermark_mode", .. })
    ));
    let partition = open(PartitionConfig::new().high_watermark_mode(HighWatermarkMode::Manual));
    assert!(matches!(partition.advance_high_watermark(Offset(1)), Err(Error::OffsetOutOfRange { .. })));
    assert!(matches!(partition.begin_leader_epoch(LeaderEpoch(0)), Err(Error::InvalidLeaderEpoch { .. })));
}

#[test]
fn follower_append_validates_before_writing() {
    let partition = open(PartitionConfig::new());
    let mut builder = batch(&[Record::new("a").timestamp(NOW), Record::new("b").timestamp(NOW)]);
    builder.set_base_offset(Offset(0));
    builder.set_leader_epoch(LeaderEpoch(0));
    let valid = builder.encode().unwrap().to_vec();
    for byte in 0..valid.len() {
        for bit in 0..8 {
            let mut bytes = valid.clone();
            bytes[byte] ^= 1 << bit;
            let before = partition.log_end_offset();
            if partition.append_as_follower(&bytes, LeaderEpoch(0)).is_err() {
                assert_eq!(partition.log_end_offset(), before);
            } else {
                // Only a flip in the first 16 bytes can go undetected: the checksum does not cover the base offset, the
                // length or the leader epoch. A wrong length can make the batch look incomplete, and an incomplete
                // batch is ignored without an error.
                assert!(byte < 16, "flipping bit {bit} of byte {byte} went undetected");
                partition.truncate_to(Offset(0), taffrail::partition::TruncateMode::Force).unwrap();
            }
        }
    }
    for len in 0..valid.len() {
        let appended = partition.append_as_follower(&valid[..len], LeaderEpoch(0)).unwrap();
        assert!(appended.offsets.is_empty());
    }
    let appended = partition.append_as_follower(&valid, LeaderEpoch(0)).unwrap();
    assert_eq!(appended.offsets, Offset(0)..Offset(2));
    let error = partition.append_as_follower(&valid, LeaderEpoch(0)).unwrap_err();
    assert!(matches!(error, Error::LogEndOffsetMismatch { .. }), "{error}");
    let options = ReadOptions::new()
        .isolation_level(IsolationLevel::ReadUncommitted)
        .up_to(taffrail::partition::ReadLimit::LogEnd);
    assert_eq!(partition.read(Offset(0), options).unwrap().records().count(), 2);
}

/// Applications supply custom storage as a trait object.
#[test]
fn storage_is_dyn_compatible() {
    let storage: Arc<dyn Storage> = MemoryStorage::new(3).shared();
    Partition::builder("wal-0").storage(storage).open().unwrap().close().unwrap();
}
