//! Decodes and re-encodes golden batches that were generated or verified with Kafka's own classes.
//!
//! These test vectors are named A to M in `tests/data/batches.json`, which records whether Kafka's Java client produces
//! identical bytes. Vectors K (log append time), L and M (compacted) are only decoded here. Encoding them needs
//! internal APIs, so unit tests cover that.

use std::collections::BTreeMap;

use bytes::Bytes;
use taffrail::config::TimestampType;
use taffrail::record::{
    Batch, BatchHeader, Batches, ControlRecord, EndTxnMarker, TransactionResult, marker_batch, set_base_offset,
    set_leader_epoch, verify_checksum,
};
use taffrail::types::{Compression, LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Offset, Record, Timestamp};

/// The base time of the golden batches, in milliseconds since the Unix epoch.
const T0: i64 = 1_700_000_000_000;
const MAX_DECOMPRESSED_BYTES: usize = 1 << 20;

struct TestVector {
    bytes: Vec<u8>,
    /// The Java client's encoding of the same batch, if it is recorded separately.
    java_bytes: Option<Vec<u8>>,
    matches_java_client: bool,
}

fn vectors() -> BTreeMap<String, TestVector> {
    let json: serde_json::Value = serde_json::from_str(include_str!("../../data/batches.json")).unwrap();
    let entries = json.as_object().unwrap().iter();
    entries
        .map(|(name, entry)| {
            let hex = |field: &str| entry.get(field).and_then(|value| value.as_str()).map(unhex);
            let bytes = hex("batch_hex").unwrap();
            assert_eq!(entry["length_bytes"].as_u64().unwrap(), bytes.len() as u64, "{name}");
            let matches_java_client = entry["byte_identical_to_java_client"].as_bool().unwrap();
            (name.clone(), TestVector { bytes, java_bytes: hex("alternative_batch_hex_java"), matches_java_client })
        })
        .collect()
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|i| u8::from_str_radix(&text[i..i + 2], 16).unwrap()).collect()
}

fn vector(letter: char) -> TestVector {
    let mut matching = vectors().into_iter().filter(|(name, _)| name.starts_with(letter));
    matching.next().unwrap_or_else(|| panic!("there is no vector {letter}")).1
}

fn parse(bytes: &[u8]) -> Batches {
    Batches::parse(Bytes::copy_from_slice(bytes), MAX_DECOMPRESSED_BYTES).unwrap()
}

#[derive(Debug, PartialEq, Eq)]
struct OwnedRecord {
    offset: u64,
    timestamp: i64,
    sequence: Option<i32>,
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
}

fn read_records(batch: Batch<'_>) -> Vec<OwnedRecord> {
    let records = batch.records();
    assert_eq!(records.len(), batch.header().record_count() as usize);
    records
        .map(|record| OwnedRecord {
            offset: record.offset().0,
            timestamp: Timestamp::to_i64(record.timestamp()),
            sequence: record.sequence().map(|sequence| sequence.0),
            key: record.key().map(<[u8]>::to_vec),
            value: record.value().map(<[u8]>::to_vec),
            headers: record.headers().map(|h| (h.name().to_vec(), h.value().map(<[u8]>::to_vec))).collect(),
        })
        .collect()
}

fn expected_record(offset: u64, timestamp: i64, key: Option<&str>, value: Option<&str>) -> OwnedRecord {
    let owned = |text: Option<&str>| text.map(|text| text.as_bytes().to_vec());
    OwnedRecord { offset, timestamp, sequence: None, key: owned(key), value: owned(value), headers: Vec::new() }
}

fn single_batch(batches: &Batches) -> Batch<'_> {
    assert_eq!(batches.len(), 1);
    batches.iter().next().unwrap()
}

#[test]
fn all_vectors_validate_and_keep_their_bytes() {
    let vectors = vectors();
    assert_eq!(vectors.len(), 13);
    for (name, vector) in &vectors {
        for bytes in [Some(&vector.bytes), vector.java_bytes.as_ref()].into_iter().flatten() {
            let header = BatchHeader::parse(bytes).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_eq!(header.size(), bytes.len() as u64, "{name}");
            verify_checksum(bytes, &header).unwrap_or_else(|error| panic!("{name}: {error}"));
        }
        #[cfg(all(feature = "gzip", feature = "snappy", feature = "lz4", feature = "zstd"))]
        {
            let batches = parse(&vector.bytes);
            assert_eq!(single_batch(&batches).bytes(), vector.bytes, "{name}");
            assert_eq!(single_batch(&batches).to_bytes(), vector.bytes, "{name}");
            assert_eq!(batches.size_bytes(), vector.bytes.len(), "{name}");
        }
    }
}

#[test]
fn vector_a_has_empty_and_null_keys_and_values() {
    let vector = vector('A');
    let batches = parse(&vector.bytes);
    let header = single_batch(&batches).header();
    assert_eq!((header.base_offset(), header.last_offset(), header.next_offset()), (Offset(0), Offset(3), Offset(4)));
    assert_eq!(header.leader_epoch(), Some(LeaderEpoch(0)));
    assert_eq!((header.base_timestamp(), header.max_timestamp()), (T0, Some(Timestamp(T0 + 5))));
    assert_eq!((header.producer_id(), header.producer_epoch(), header.base_sequence()), (None, None, None));
    assert_eq!((header.compression(), header.timestamp_type()), (Compression::None, TimestampType::CreateTime));
    assert_eq!(
        read_records(single_batch(&batches)),
        [
            expected_record(0, T0, Some(""), Some("")),
            expected_record(1, T0 + 1, None, None),
            expected_record(2, T0 + 5, Some("k"), None),
            expected_record(3, T0 + 3, None, Some("v")),
        ]
    );

    let mut builder = BatchBuilder::new();
    builder.set_leader_epoch(LeaderEpoch(0));
    let empty = "";
    builder.push(&Record::new(empty).key(empty).timestamp(Timestamp(T0))).unwrap();
    builder.push(&Record::null().timestamp(Timestamp(T0 + 1))).unwrap();
    builder.push(&Record::tombstone("k").timestamp(Timestamp(T0 + 5))).unwrap();
    builder.push(&Record::new("v").timestamp(Timestamp(T0 + 3))).unwrap();
    assert!(vector.matches_java_client);
    assert_eq!(builder.encode().unwrap(), vector.bytes);
}

#[test]
fn vector_b_keeps_header_order_and_duplicates() {
    let vector = vector('B');
    let batches = parse(&vector.bytes);
    assert_eq!(single_batch(&batches).header().leader_epoch(), Some(LeaderEpoch(7)));
    let mut expected = expected_record(100, T0, Some("key"), Some("value"));
    let header = |name: &str, value: Option<&[u8]>| (name.as_bytes().to_vec(), value.map(<[u8]>::to_vec));
    expected.headers = vec![
        header("h1", Some(b"x")),
        header("empty", Some(b"")),
        header("null", None),
        header("h1", Some(b"dup")),
        header("é", Some(&[0, 0xff])),
    ];
    assert_eq!(read_records(single_batch(&batches)), [expected]);
    let record = single_batch(&batches).records().next().unwrap();
    assert_eq!(record.headers().last().unwrap().name_str(), Some("é"));

    let mut builder = BatchBuilder::new();
    builder.set_base_offset(Offset(100));
    builder.set_leader_epoch(LeaderEpoch(7));
    let record = Record::new("value").key("key").timestamp(Timestamp(T0)).header("h1", "x").header("empty", "");
    builder.push(&record.null_header("null").header("h1", "dup").header("é", &[0, 0xff])).unwrap();
    assert!(vector.matches_java_client);
    assert_eq!(builder.encode().unwrap(), vector.bytes);
}

/// Checks one of the vectors C to F, which hold the same four records compressed by different codecs and encoders.
#[cfg(any(feature = "gzip", feature = "lz4", feature = "snappy", feature = "zstd"))]
fn check_compressed(letter: char, compression: Compression) {
    let vector = vector(letter);
    let expected: Vec<OwnedRecord> = (0..4)
        .map(|i| {
            let value = format!("value-value-value-{i}");
            expected_record(i, T0 + i.cast_signed(), Some(&format!("key-{i}")), Some(&value))
        })
        .collect();
    for bytes in [Some(&vector.bytes), vector.java_bytes.as_ref()].into_iter().flatten() {
        let batches = parse(bytes);
        assert_eq!(single_batch(&batches).header().compression(), compression);
        assert_eq!(read_records(single_batch(&batches)), expected);
    }

    let mut builder = BatchBuilder::new().compression(compression);
    builder.set_leader_epoch(LeaderEpoch(0));
    for record in &expected {
        let key = record.key.as_ref().unwrap();
        let value = record.value.as_ref().unwrap();
        builder.push(&Record::new(value).key(key).timestamp(Timestamp(record.timestamp))).unwrap();
    }
    let bytes = builder.encode().unwrap();
    assert_eq!(read_records(single_batch(&parse(bytes))), expected);
    if vector.matches_java_client && compression != Compression::Lz4 {
        assert_eq!(bytes, vector.bytes);
    }
}

#[test]
#[cfg(feature = "gzip")]
fn vector_c_uses_gzip() {
    check_compressed('C', Compression::Gzip);
}

#[test]
#[cfg(feature = "snappy")]
fn vector_d_uses_snappy() {
    check_compressed('D', Compression::Snappy);
}

#[test]
#[cfg(feature = "lz4")]
fn vector_e_uses_lz4() {
    // The framing matches Kafka's, but `lz4_flex` chooses different matches, so the bytes are not compared.
    check_compressed('E', Compression::Lz4);
}

#[test]
#[cfg(feature = "zstd")]
fn vector_f_uses_zstd() {
    check_compressed('F', Compression::Zstd);
}

#[test]
fn vectors_g_and_h_are_transaction_markers() {
    let cases = [('G', TransactionResult::Committed, 42, T0 + 100), ('H', TransactionResult::Aborted, 43, T0 + 101)];
    for (letter, result, offset, timestamp) in cases {
        let vector = vector(letter);
        let batches = parse(&vector.bytes);
        let header = single_batch(&batches).header();
        assert!(header.is_control() && header.is_transactional());
        assert_eq!((header.producer_id(), header.producer_epoch()), (Some(ProducerId(1000)), Some(ProducerEpoch(5))));
        assert_eq!((header.base_sequence(), header.last_sequence()), (None, None));
        let decoded = match single_batch(&batches).control() {
            Some(ControlRecord::Commit { coordinator_epoch: 9, .. }) => TransactionResult::Committed,
            Some(ControlRecord::Abort { coordinator_epoch: 9, .. }) => TransactionResult::Aborted,
            other => panic!("unexpected control record {other:?}"),
        };
        assert_eq!(decoded, result);

        let mut bytes =
            marker_batch(&EndTxnMarker::new(result, ProducerId(1000), ProducerEpoch(5), 9, Timestamp(timestamp)));
        set_base_offset(&mut bytes, Offset(offset));
        set_leader_epoch(&mut bytes, LeaderEpoch(3));
        assert!(vector.matches_java_client);
        assert_eq!(bytes, vector.bytes);
    }
}

#[test]
fn vector_i_has_sequences_that_wrap_to_zero() {
    let vector = vector('I');
    let batches = parse(&vector.bytes);
    let sequences: Vec<_> =
        read_records(single_batch(&batches)).iter().map(|record| record.sequence.unwrap()).collect();
    assert_eq!(sequences, [i32::MAX - 1, i32::MAX, 0]);
    assert_eq!(single_batch(&batches).header().last_sequence(), Some(Sequence(0)));

    let mut builder = BatchBuilder::new();
    builder.set_base_offset(Offset(500));
    builder.set_leader_epoch(LeaderEpoch(4));
    builder.set_producer(ProducerId(4242), ProducerEpoch(1), Sequence(i32::MAX - 1));
    assert!(reencodes_identically(&mut builder, &vector));
}

#[test]
fn vector_j_has_transactional_data() {
    let vector = vector('J');
    let batches = parse(&vector.bytes);
    let header = single_batch(&batches).header();
    assert!(header.is_transactional() && !header.is_control());
    assert_eq!((header.base_sequence(), header.last_sequence()), (Some(Sequence(0)), Some(Sequence(1))));
    assert_eq!(single_batch(&batches).control(), None);

    let mut builder = BatchBuilder::new();
    builder.set_base_offset(Offset(40));
    builder.set_leader_epoch(LeaderEpoch(3));
    builder.set_producer(ProducerId(1000), ProducerEpoch(5), Sequence(0));
    builder.set_transactional(true);
    assert!(reencodes_identically(&mut builder, &vector));
}

/// Pushes the vector's records into a preconfigured builder. Returns `true` if the builder produces the vector's bytes
/// and the Java client does too.
fn reencodes_identically(builder: &mut BatchBuilder, vector: &TestVector) -> bool {
    for record in read_records(single_batch(&parse(&vector.bytes))) {
        let key = record.key.unwrap();
        let value = record.value.unwrap();
        builder.push(&Record::new(&value).key(&key).timestamp(Timestamp(record.timestamp))).unwrap();
    }
    vector.matches_java_client && builder.encode().unwrap() == vector.bytes
}

#[test]
fn vector_k_overrides_record_timestamps_with_log_append_time() {
    let batches = parse(&vector('K').bytes);
    let header = single_batch(&batches).header();
    assert_eq!(header.timestamp_type(), TimestampType::LogAppendTime);
    assert_eq!((header.base_timestamp(), header.max_timestamp()), (T0, Some(Timestamp(T0 + 1234))));
    let times: Vec<_> = read_records(single_batch(&batches)).iter().map(|record| record.timestamp).collect();
    assert_eq!(times, [T0 + 1234, T0 + 1234]);
}

#[test]
fn vector_l_has_offset_gaps_and_a_delete_horizon() {
    let batches = parse(&vector('L').bytes);
    let header = single_batch(&batches).header();
    assert_eq!((header.base_offset(), header.last_offset(), header.record_count()), (Offset(200), Offset(209), 2));
    assert_eq!(header.delete_horizon(), Some(Timestamp(T0 + 86_400_000)));
    assert_eq!((header.base_sequence(), header.last_sequence()), (Some(Sequence(10)), Some(Sequence(19))));
    let records = read_records(single_batch(&batches));
    assert_eq!((records[0].offset, records[0].timestamp, records[0].sequence), (202, T0 + 2, Some(12)));
    assert_eq!((records[0].key.as_deref(), records[0].value.as_deref()), (Some(&b"k2"[..]), None));
    assert_eq!((records[1].offset, records[1].timestamp, records[1].sequence), (205, T0 + 7, Some(15)));
}

#[test]
fn vector_m_is_empty_but_keeps_offsets_and_sequences() {
    let vector = vector('M');
    assert_eq!(vector.bytes.len(), taffrail::record::HEADER_BYTES);
    let batches = parse(&vector.bytes);
    let header = single_batch(&batches).header();
    assert_eq!((header.base_offset(), header.next_offset(), header.record_count()), (Offset(300), Offset(305), 0));
    assert_eq!((header.base_sequence(), header.last_sequence()), (Some(Sequence(20)), Some(Sequence(24))));
    assert_eq!((header.base_timestamp(), header.max_timestamp()), (-1, Some(Timestamp(T0 + 40))));
    assert_eq!(single_batch(&batches).records().len(), 0);
    assert!(single_batch(&batches).records().next().is_none());
}
