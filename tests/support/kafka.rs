//! Helpers for the fixtures that Kafka wrote.
//!
//! Kafka's own log classes generated the expected results in `tests/data/kafka-partition-a/expected.json`.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use taffrail::types::{IsolationLevel, LeaderEpoch};
use taffrail::{Offset, Partition, ReadOptions, Timestamp};

use super::repository;

/// The path of a broker's bootstrap snapshot in its log directory.
pub(crate) const BOOTSTRAP_SNAPSHOT: &str = "__cluster_metadata-0/00000000000000000000-0000000000.checkpoint";
/// The files that `kafka-storage format` writes for broker 1.
pub(crate) const FORMATTED_BROKER: [(&str, &[u8]); 2] = [
    ("meta.properties", b"node.id=1\nversion=1\ncluster.id=ASNFZ4mrze_-3LqYdlQyEA\n"),
    (BOOTSTRAP_SNAPSHOT, include_bytes!("../data/kafka-broker/bootstrap.checkpoint")),
];

/// Creates the directory of a broker that has never started.
pub(crate) fn format_broker(directory: &Path) {
    fs::create_dir_all(directory.join("__cluster_metadata-0")).unwrap();
    for (name, bytes) in FORMATTED_BROKER {
        fs::write(directory.join(name), bytes).unwrap();
    }
}

/// Returns a message in the format that Kafka wrote before 0.10 (`magic` 0) or before 0.11 (`magic` 1).
pub(crate) fn legacy_message(offset: u64, magic: u8) -> Vec<u8> {
    let timestamp: &[u8] = if magic == 1 { &1_500_000_000_000_i64.to_be_bytes() } else { &[] };
    let body = [&[magic, 0], timestamp, b"\0\0\0\x01k\0\0\0\x01v"].concat();
    let length = u32::try_from(body.len() + 4).unwrap();
    let checksum = u32::try_from(crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32IsoHdlc, &body)).unwrap();
    [&offset.to_be_bytes()[..], &length.to_be_bytes(), &checksum.to_be_bytes(), &body].concat()
}

pub(crate) fn fixture_path() -> PathBuf {
    repository().join("tests/data/kafka-partition-a")
}

fn expected() -> Value {
    let text = fs::read_to_string(fixture_path().join("expected.json")).unwrap();
    serde_json::from_str(&text).unwrap()
}

/// Copies the fixture partition into `to` and returns its path. If `with_broker_files` is set, also copies the broker's
/// own files, such as checkpoints, from the log directory that contains the partition.
pub(crate) fn copy_fixture(to: &Path, with_broker_files: bool) -> PathBuf {
    let partition = to.join("orders-0");
    fs::create_dir(&partition).unwrap();
    for entry in fs::read_dir(fixture_path().join("orders-0")).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), partition.join(entry.file_name())).unwrap();
    }
    if with_broker_files {
        for entry in fs::read_dir(fixture_path()).unwrap() {
            let entry = entry.unwrap();
            if entry.path().is_file() {
                fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
            }
        }
    }
    partition
}

/// Returns the offsets of all records visible at `isolation`, reading up to `max_bytes` at a time.
pub(crate) fn read_all(partition: &Partition, isolation: IsolationLevel, max_bytes: usize) -> Vec<u64> {
    let mut offsets = Vec::new();
    let mut offset = partition.log_start_offset();
    loop {
        let options = ReadOptions::new().isolation_level(isolation).max_bytes(max_bytes);
        let fetched = partition.read(offset, options).unwrap();
        offsets.extend(fetched.records().map(|record| record.offset().0));
        if fetched.next_offset() == offset {
            return offsets;
        }
        offset = fetched.next_offset();
    }
}

fn as_i64(value: &Value) -> i64 {
    value.as_i64().unwrap_or_else(|| panic!("{value} is not an integer"))
}

/// Asserts that both isolation levels return the same record offsets as in Kafka.
pub(crate) fn check_content(partition: &Partition) {
    let expected = expected();
    assert_eq!(partition.log_start_offset(), Offset(0));
    assert_eq!(partition.log_end_offset(), Offset(354));
    assert_eq!(partition.last_stable_offset(), Offset(354));
    let committed: Vec<u64> =
        expected["read_committed_offsets"].as_array().unwrap().iter().map(|v| v.as_u64().unwrap()).collect();
    for max_bytes in [1, 700, 1 << 20] {
        assert_eq!(read_all(partition, IsolationLevel::ReadCommitted, max_bytes), committed, "max_bytes = {max_bytes}");
    }
    let batches = expected["batches"].as_array().unwrap();
    let data: Vec<u64> = batches
        .iter()
        .filter(|batch| !batch["control"].as_bool().unwrap())
        .flat_map(|batch| batch["records"].as_array().unwrap())
        .map(|record| record["offset"].as_u64().unwrap())
        .collect();
    assert_eq!(read_all(partition, IsolationLevel::ReadUncommitted, 1 << 20), data);
}

/// Asserts that timestamp lookups return the same results as in Kafka.
pub(crate) fn check_timestamps(partition: &Partition) {
    for lookup in expected()["timestamp_lookups"].as_array().unwrap() {
        let target = Timestamp(as_i64(&lookup["timestamp"]));
        let actual = partition.offset_for_timestamp(target).unwrap();
        let expected_result = &lookup["found"];
        match actual {
            None => assert!(expected_result.is_null(), "at {target}: {expected_result}"),
            Some(actual) => {
                assert_eq!(actual.timestamp.0, as_i64(&expected_result["timestamp"]), "at {target}");
                assert_eq!(actual.offset.0, expected_result["offset"].as_u64().unwrap(), "at {target}");
                assert_eq!(
                    i64::from(actual.leader_epoch.unwrap().0),
                    as_i64(&expected_result["leader_epoch"]),
                    "at {target}"
                );
            }
        }
    }
}

/// Asserts that each leader epoch has the same end offset as in Kafka, which reports an unknown epoch as -1.
pub(crate) fn check_epochs(partition: &Partition) {
    for query in expected()["leader_epoch_end_offsets"].as_array().unwrap() {
        let requested = LeaderEpoch(i32::try_from(as_i64(&query["requested"])).unwrap());
        let actual = partition
            .end_offset_for_epoch(requested)
            .map_or((-1, -1), |(epoch, end)| (i64::from(epoch.0), end.to_i64()));
        assert_eq!(actual, (as_i64(&query["epoch"]), as_i64(&query["end_offset"])), "epoch {requested}");
    }
}
