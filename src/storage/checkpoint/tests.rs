//! Tests the metadata file formats against Kafka's output, tolerated variations and malformed input.

use std::path::PathBuf;

use bytes::Bytes;

use super::super::FileStorage;
use super::super::directory::file_exists;
use super::framed::{frame, unframe};
use super::*;
use crate::types::TopicId;

const TOPIC_ID: TopicId = TopicId(0x0123_4567_89ab_cdef_fedc_ba98_7654_3210_u128.to_be_bytes());

struct TempFile {
    _directory: tempfile::TempDir,
    storage: FileStorage,
    path: PathBuf,
}

fn temp_file(name: &str) -> TempFile {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(name);
    TempFile { _directory: directory, storage: FileStorage::new(), path }
}

fn partition(topic: &str, partition: u32) -> TopicPartition {
    TopicPartition { topic: topic.to_owned(), partition }
}

#[test]
fn offset_checkpoint_matches_kafka() {
    let file = temp_file("recovery-point-offset-checkpoint");
    assert!(OffsetCheckpoint::read(&file.storage, &file.path).unwrap().is_none());
    let offsets = SortedMap::from([(partition("orders", 0), Offset(1020)), (partition("a.b_c-d", 12), Offset(5))]);
    OffsetCheckpoint::write(&file.storage, &file.path, &offsets).unwrap();
    assert_eq!(std::fs::read(&file.path).unwrap().trim_ascii_end(), b"0\n2\na.b_c-d 12 5\norders 0 1020");
    assert_eq!(OffsetCheckpoint::read(&file.storage, &file.path).unwrap(), Some(offsets.clone()));
    let kafka_bytes = b"0\n2\norders 0 1020\na.b_c-d 12 5\n";
    assert_eq!(OffsetCheckpoint::parse(kafka_bytes).unwrap(), offsets);
}

#[test]
fn leader_epoch_checkpoint_matches_kafka() {
    let file = temp_file("leader-epoch-checkpoint");
    assert!(read_epochs(&file.storage, &file.path).unwrap().is_none());
    let epochs = [(LeaderEpoch(0), Offset(0)), (LeaderEpoch(3), Offset(1005))];
    write_atomically(&file.storage, &file.path, render_epochs(&epochs).as_bytes()).unwrap();
    assert_eq!(std::fs::read(&file.path).unwrap(), b"0\n2\n0 0\n3 1005\n");
    assert_eq!(read_epochs(&file.storage, &file.path).unwrap(), Some(epochs.to_vec()));
}

#[test]
fn accepts_same_variations_as_kafka() {
    for text in ["", "0", "0\n", "0\r\n", "0\n0", "0\n0\n"] {
        assert_eq!(parse_epochs(text.as_bytes()), Ok(vec![]), "{text:?}");
    }
    for text in ["0\n1\n3 7\n", "0\r\n1\r\n3 7\r\n", "0\n1\n3\t  7 \n"] {
        assert_eq!(parse_epochs(text.as_bytes()), Ok(vec![(LeaderEpoch(3), Offset(7))]), "{text:?}");
    }
    let duplicated = OffsetCheckpoint::parse(b"0\n2\nt 0 1\nt 0 2\n").unwrap();
    assert_eq!(duplicated, SortedMap::from([(partition("t", 0), Offset(2))]));
}

#[test]
fn rejects_malformed_checkpoints() {
    let parse_error = |text: &[u8]| match OffsetCheckpoint::parse(text) {
        Err(ParseError::Malformed(message)) => message,
        result => panic!("{result:?}"),
    };
    assert!(parse_error(b"x\n0\n").starts_with("line 1"));
    assert!(parse_error(b"\n0\n").starts_with("line 1"));
    assert!(parse_error(b"0\n-1\n").starts_with("line 2"));
    assert!(parse_error(b"0\n99999999999999999999\n").starts_with("line 2"));
    assert_eq!(parse_error(b"0\n4000000000\n"), "line 2 declares 4000000000 entries, found 0");
    assert_eq!(parse_error(b"0\n1\nt 0 1\nu 0 1\n"), "line 2 declares 1 entries, found 2");
    for entry in ["t 0", "t 0 1 2", "", "t -1 0", "t 0 -1", "t 4294967296 0", "../t 0 1", "t 0 1x"] {
        assert!(parse_error(format!("0\n1\n{entry}\n").as_bytes()).starts_with("line 3"), "{entry:?}");
    }
    parse_error(b"0\n1\n\xff 0 0\n");
    assert!(matches!(parse_epochs(b"0\n1\n-1 0\n"), Err(ParseError::Malformed(_))));
    assert_eq!(parse_epochs(b"1\n0\n"), Err(ParseError::UnsupportedVersion { found: 1, known: 0 }));
}

#[test]
fn partition_metadata_matches_kafka() {
    let file = temp_file("partition.metadata");
    assert_eq!(partition_metadata::read(&file.storage, &file.path).unwrap(), None);
    write_atomically(&file.storage, &file.path, partition_metadata::render(TOPIC_ID).as_bytes()).unwrap();
    assert_eq!(std::fs::read(&file.path).unwrap(), b"version: 0\ntopic_id: ASNFZ4mrze_-3LqYdlQyEA");
    assert_eq!(partition_metadata::read(&file.storage, &file.path).unwrap(), Some(TOPIC_ID));
}

#[test]
fn topic_ids_round_trip_and_invalid_ones_are_rejected() {
    for id in [[0xff; 16], [1; 16], 1_u128.to_be_bytes(), (1_u128 << 127).to_be_bytes()].map(TopicId) {
        assert_eq!(partition_metadata::parse(partition_metadata::render(id).as_bytes()), Ok(id));
    }
    let parse = |text: &str| partition_metadata::parse(text.as_bytes());
    assert_eq!(parse("version: 1\r\ntopic_id:   ASNFZ4mrze_-3LqYdlQyEA\r\nmore: 1\n"), Ok(TOPIC_ID));
    assert_eq!(
        parse("version: -1\ntopic_id: ASNFZ4mrze_-3LqYdlQyEA"),
        Err(ParseError::UnsupportedVersion { found: -1, known: 0 })
    );
    for text in [
        "",
        "version: 0",
        "version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAAAA",
        "version: 0\ntopic_id: ASNFZ4mrze_-3LqYdlQyEB",
        "version: 0\ntopic_id: ASNFZ4mrze_-3LqYdlQyE",
        "version: 0\ntopic_id: ASNFZ4mrze_-3LqYdlQy+A",
        "version: 0\ntopic_id:ASNFZ4mrze_-3LqYdlQyEA",
        "version 0\ntopic_id: ASNFZ4mrze_-3LqYdlQyEA",
        "topic_id: ASNFZ4mrze_-3LqYdlQyEA\nversion: 0",
    ] {
        assert!(matches!(parse(text), Err(ParseError::Malformed(_))), "{text:?}");
    }
}

#[test]
fn clean_shutdown_depends_only_on_file_presence() {
    let file = temp_file(".kafka_cleanshutdown");
    assert!(!file_exists(&file.storage, &file.path).unwrap());
    assert!(!clean_shutdown_file::remove(&file.storage, &file.path).unwrap());
    clean_shutdown_file::write(&file.storage, &file.path).unwrap();
    assert_eq!(std::fs::read(&file.path).unwrap(), br#"{"version":0,"brokerEpoch":-1}"#);
    assert!(file_exists(&file.storage, &file.path).unwrap());
    assert!(clean_shutdown_file::remove(&file.storage, &file.path).unwrap());
    std::fs::write(&file.path, b"").unwrap();
    assert!(file_exists(&file.storage, &file.path).unwrap(), "older brokers leave it empty");
}

#[test]
fn atomic_write_replaces_leftover_temporary_file() {
    let file = temp_file("checkpoint");
    let temporary = file.path.with_file_name("checkpoint.tmp");
    std::fs::write(&temporary, b"longer than what will be written").unwrap();
    std::fs::write(&file.path, b"old").unwrap();
    write_atomically(&file.storage, &file.path, b"new").unwrap();
    assert_eq!(read_all(&file.storage, &file.path, 3).unwrap().unwrap(), "new");
    assert!(!temporary.exists());
}

#[test]
fn rejects_oversized_file() {
    let file = temp_file("large");
    write_atomically(&file.storage, &file.path, b"1234").unwrap();
    let error = read_all(&file.storage, &file.path, 3).unwrap_err();
    assert!(matches!(&error, Error::CorruptFile { path, .. } if *path == file.path), "{error}");
    assert!(read_all(&file.storage, &file.path.with_file_name("none"), 3).unwrap().is_none());
}

#[test]
fn frame_distinguishes_corruption_from_newer_version() {
    let file = temp_file("quorum.taffrail");
    assert!(read_framed(&file.storage, &file.path, 7, 100).unwrap().is_none());
    write_framed(&file.storage, &file.path, 7, b"content").unwrap();
    assert_eq!(read_framed(&file.storage, &file.path, 7, 7).unwrap().unwrap(), "content");
    let error = read_framed(&file.storage, &file.path, 6, 100).unwrap_err();
    assert!(matches!(error, Error::UnsupportedVersion { found: 7, supported: 6, .. }), "{error}");

    let intact = frame(7, b"content");
    assert_eq!(intact, b"TAFF\x8f\x65\xf2\x60\x00\x07content", "the frame never changes");
    for bit in 0..intact.len() * 8 {
        let mut flipped = intact.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(matches!(unframe(&Bytes::from(flipped), 7), Err(ParseError::Malformed(_))), "bit {bit}");
    }
    for len in 0..intact.len() {
        let truncated = Bytes::copy_from_slice(&intact[..len]);
        assert!(matches!(unframe(&truncated, 7), Err(ParseError::Malformed(_))), "{len} bytes");
    }
    assert_eq!(unframe(&Bytes::from(frame(0, b"")), 0), Ok(Bytes::new()));
}
