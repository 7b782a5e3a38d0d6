//! Checks that an independent decoder, the `kafka-protocol` crate, can read taffrail's batches.
//!
//! The inputs avoid that crate's limitations: it drops duplicate header names, does not wrap sequence numbers, and
//! reports −1, 0, 1, … for a batch without sequence numbers.

use bytes::Bytes;
use kafka_protocol::records::{self as reference, RecordBatchDecoder};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use taffrail::record::{EndTxnMarker, TransactionResult, marker_batch};
use taffrail::types::{Compression, LeaderEpoch, ProducerEpoch, ProducerId, Sequence};
use taffrail::{BatchBuilder, Offset, Record, Timestamp};

type Headers = std::collections::BTreeMap<String, Option<Vec<u8>>>;
/// A record's key, value, headers and timestamp.
type OwnedRecord = (Option<Vec<u8>>, Vec<u8>, Headers, i64);

fn arb_record() -> impl Strategy<Value = OwnedRecord> {
    let nullable_bytes = || proptest::option::of(vec(any::<u8>(), 0..100));
    let headers = btree_map("[a-z]{0,8}", nullable_bytes(), 0..4);
    let value = prop_oneof![vec(any::<u8>(), 0..300), (0..5_000_usize).prop_map(|size| vec![b'x'; size])];
    (nullable_bytes(), value, headers, 1_700_000_000_000..1_700_000_100_000_i64)
}

fn decode(bytes: &[u8]) -> Vec<reference::Record> {
    let mut bytes = Bytes::copy_from_slice(bytes);
    let set = RecordBatchDecoder::decode(&mut bytes).unwrap();
    assert!(bytes.is_empty());
    set.records
}

fn to_owned_record(record: &reference::Record) -> OwnedRecord {
    let headers = record.headers.iter().map(|(name, value)| (name.to_string(), value.as_ref().map(|v| v.to_vec())));
    let key = record.key.as_ref().map(|key| key.to_vec());
    (key, record.value.clone().unwrap().to_vec(), headers.collect(), record.timestamp)
}

proptest! {
    #![proptest_config(crate::counts::proptest_config())]

    #[test]
    fn reference_decoder_reads_data_batches(
        records in vec(arb_record(), 1..60),
        codec in prop::sample::select(vec![
            Compression::None, Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd,
        ]),
        base in 0..1_u64 << 50,
    ) {
        let mut builder = BatchBuilder::new().compression(codec);
        builder.set_base_offset(Offset(base));
        builder.set_leader_epoch(LeaderEpoch(5));
        builder.set_producer(ProducerId(4242), ProducerEpoch(3), Sequence(17));
        builder.set_transactional(true);
        for (key, value, headers, timestamp) in &records {
            let mut record = Record::new(value).timestamp(Timestamp(*timestamp));
            if let Some(key) = key {
                record = record.key(key);
            }
            for (name, value) in headers {
                record = match value {
                    Some(value) => record.header(name, value),
                    None => record.null_header(name),
                };
            }
            builder.push(&record).unwrap();
        }
        let decoded = decode(builder.encode().unwrap());
        prop_assert_eq!(decoded.iter().map(to_owned_record).collect::<Vec<_>>(), records);
        for ((record, offset), sequence) in decoded.iter().zip(base.cast_signed()..).zip(17..) {
            prop_assert_eq!((record.offset, record.sequence), (offset, sequence));
            prop_assert_eq!((record.producer_id, record.producer_epoch), (4242, 3));
            prop_assert_eq!((record.partition_leader_epoch, record.transactional, record.control), (5, true, false));
        }
    }
}

#[test]
fn reference_decoder_reads_tombstones() {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::tombstone("k").timestamp(Timestamp(7))).unwrap();
    let decoded = decode(builder.encode().unwrap());
    assert_eq!((decoded[0].key.as_deref(), &decoded[0].value, decoded[0].timestamp), (Some(&b"k"[..]), &None, 7));
}

#[test]
fn reference_decoder_reads_transaction_markers() {
    for (result, kind) in [(TransactionResult::Aborted, 0), (TransactionResult::Committed, 1)] {
        let bytes = marker_batch(&EndTxnMarker::new(
            result,
            ProducerId(1000),
            ProducerEpoch(5),
            258,
            Timestamp(1_700_000_000_000),
        ));
        assert_eq!(bytes.len(), 78);
        let decoded = decode(&bytes);
        assert_eq!(decoded.len(), 1);
        assert!(decoded[0].control && decoded[0].transactional);
        // After a two-byte version, the key has the marker type and the value has the coordinator epoch (0x0102).
        assert_eq!(decoded[0].key.as_deref(), Some(&[0, 0, 0, kind][..]));
        assert_eq!(decoded[0].value.as_deref(), Some(&[0, 0, 0, 0, 1, 2][..]));
    }
}
