//! Checks that records of every shape round-trip through `BatchBuilder` and `Batches` with every codec.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use taffrail::record::{Batches, OwnedRecord, RecordView};
use taffrail::types::{Compression, LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Offset, Record, Timestamp};

fn enabled_codecs() -> Vec<Compression> {
    let mut codecs = vec![Compression::None];
    for (is_enabled, codec) in [
        (cfg!(feature = "gzip"), Compression::Gzip),
        (cfg!(feature = "snappy"), Compression::Snappy),
        (cfg!(feature = "lz4"), Compression::Lz4),
        (cfg!(feature = "zstd"), Compression::Zstd),
    ] {
        if is_enabled {
            codecs.push(codec);
        }
    }
    codecs
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct TestRecord {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(String, Option<Vec<u8>>)>,
    timestamp: i64,
}

impl TestRecord {
    fn as_record(&self) -> Record<'_> {
        let mut record = match (&self.key, &self.value) {
            (None, None) => Record::null(),
            (Some(key), None) => Record::tombstone(key),
            (None, Some(value)) => Record::new(value),
            (Some(key), Some(value)) => Record::new(value).key(key),
        };
        for (name, value) in &self.headers {
            record = match value {
                Some(value) => record.header(name, value),
                None => record.null_header(name),
            };
        }
        record.timestamp(Timestamp(self.timestamp))
    }
}

fn arb_nullable_bytes() -> impl Strategy<Value = Option<Vec<u8>>> {
    let size = prop_oneof![8 => 0..80_usize, 2 => 80..300_usize, 1 => 8_000..20_000_usize];
    let compressible = (size, any::<u8>()).prop_map(|(size, byte)| vec![byte; size]);
    prop_oneof![1 => Just(None), 4 => vec(any::<u8>(), 0..200).prop_map(Some), 2 => compressible.prop_map(Some)]
}

fn arb_record() -> impl Strategy<Value = TestRecord> {
    // Fixed names make duplicates likely.
    let name = prop_oneof![Just(String::new()), Just("a".to_owned()), Just("é".to_owned()), "[a-z]{1,90}"];
    let headers = prop_oneof![3 => Just(Vec::new()), 1 => vec((name, arb_nullable_bytes()), 0..70)];
    let timestamp = prop_oneof![4 => 1_700_000_000_000..1_700_000_000_200_i64, 1 => 0..=i64::MAX];
    (arb_nullable_bytes(), arb_nullable_bytes(), headers, timestamp)
        .prop_map(|(key, value, headers, timestamp)| TestRecord { key, value, headers, timestamp })
}

fn read_records<'a>(records: impl Iterator<Item = RecordView<'a>>) -> Vec<TestRecord> {
    records
        .map(|record| TestRecord {
            key: record.key().map(<[u8]>::to_vec),
            value: record.value().map(<[u8]>::to_vec),
            headers: record
                .headers()
                .map(|header| (header.name_str().unwrap().to_owned(), header.value().map(<[u8]>::to_vec)))
                .collect(),
            timestamp: record.timestamp().unwrap().0,
        })
        .collect()
}

proptest! {
    #![proptest_config(crate::support::counts::proptest_config())]

    #[test]
    fn batches_round_trip(
        inputs in vec(vec(arb_record(), 1..90), 1..4),
        codec in prop::sample::select(enabled_codecs()),
        base in 0..1_u64 << 40,
    ) {
        let mut builder = BatchBuilder::new().compression(codec);
        let mut bytes = Vec::new();
        let mut next = base;
        for records in &inputs {
            builder.clear();
            builder.set_base_offset(Offset(next));
            builder.set_leader_epoch(LeaderEpoch(3));
            for record in records {
                builder.push(&record.as_record()).unwrap();
            }
            bytes.extend_from_slice(builder.encode().unwrap());
            next += records.len() as u64;
        }
        let len = bytes.len();
        let batches = Batches::parse(Bytes::from(bytes), 64 << 20).unwrap();
        prop_assert_eq!((batches.len(), batches.size_bytes()), (inputs.len(), len));
        prop_assert_eq!(read_records(batches.iter().flat_map(|batch| batch.records())), inputs.concat());
        let owned: Vec<_> = batches.iter().flat_map(|batch| batch.owned_records()).collect();
        prop_assert_eq!(read_records(owned.iter().map(OwnedRecord::view)), inputs.concat());
        prop_assert!(owned.iter().map(|record| record.offset().0).eq(base..next));
        let offsets: Vec<u64> = batches.iter().flat_map(|batch| batch.records()).map(|r| r.offset().0).collect();
        prop_assert_eq!(offsets, (base..next).collect::<Vec<u64>>());
        for (batch, records) in batches.iter().zip(&inputs) {
            let max = records.iter().map(|record| record.timestamp).max();
            prop_assert_eq!(batch.header().max_timestamp(), max.map(Timestamp));
            prop_assert_eq!(batch.header().base_timestamp(), records[0].timestamp);
            prop_assert_eq!(batch.header().compression(), codec);
        }
    }

    #[test]
    fn size_bytes_matches_uncompressed_encoding(records in vec(arb_record(), 1..40)) {
        let mut builder = BatchBuilder::new();
        for record in &records {
            builder.push(&record.as_record()).unwrap();
        }
        let size = builder.size_bytes();
        prop_assert_eq!(builder.encode().unwrap().len(), size);
    }
}

#[test]
fn sequences_increment_and_wrap() {
    let mut builder = BatchBuilder::new();
    builder.set_producer(ProducerId(9), ProducerEpoch(2), Sequence(i32::MAX));
    for value in ["a", "b"] {
        builder.push(&Record::new(value)).unwrap();
    }
    let batches = Batches::parse(Bytes::copy_from_slice(builder.encode().unwrap()), 1 << 20).unwrap();
    let sequences: Vec<_> = batches.iter().flat_map(|batch| batch.records()).map(|r| r.sequence()).collect();
    assert_eq!(sequences, [Some(Sequence(i32::MAX)), Some(Sequence(0))]);
}

#[test]
fn cleared_builder_matches_new_builder() {
    let mut used = BatchBuilder::new();
    used.set_producer(ProducerId(9), ProducerEpoch(2), Sequence(5));
    used.set_transactional(true);
    used.set_base_offset(Offset(77));
    used.set_leader_epoch(LeaderEpoch(6));
    for _ in 0..50 {
        used.push(&Record::new(&[7; 5000]).key("key").header("name", "value")).unwrap();
    }
    used.encode().unwrap();
    used.clear();
    assert!(used.is_empty());
    assert!(used.encode().is_err());

    let mut fresh = BatchBuilder::new();
    for builder in [&mut used, &mut fresh] {
        builder.push(&Record::new("value").timestamp(Timestamp(1))).unwrap();
    }
    assert_eq!(used.encode().unwrap(), fresh.encode().unwrap());
}

#[test]
fn push_after_encode_extends_batch() {
    for codec in enabled_codecs() {
        let mut builder = BatchBuilder::new().compression(codec);
        builder.push(&Record::new("a").timestamp(Timestamp(1))).unwrap();
        let first = builder.encode().unwrap().to_vec();
        assert_eq!(builder.encode().unwrap(), first);
        builder.push(&Record::new("b").timestamp(Timestamp(2))).unwrap();
        let batches = Batches::parse(Bytes::copy_from_slice(builder.encode().unwrap()), 1 << 20).unwrap();
        let values: Vec<_> = batches.iter().flat_map(|batch| batch.records()).map(|r| r.value_str()).collect();
        assert_eq!(values, [Some("a"), Some("b")]);
    }
}

#[test]
fn disabled_codec_error_names_feature() {
    for codec in [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd] {
        let mut builder = BatchBuilder::new().compression(codec);
        builder.push(&Record::new("value")).unwrap();
        match builder.encode() {
            Ok(_) => assert!(enabled_codecs().contains(&codec)),
            Err(error) => {
                assert!(!enabled_codecs().contains(&codec), "{error}");
                assert!(error.to_string().contains(&format!("`{}` crate feature", codec.name())), "{error}");
            }
        }
    }
}
