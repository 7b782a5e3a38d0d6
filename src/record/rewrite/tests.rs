//! Compares rewritten batches with golden batches produced by Kafka.

use bytes::Bytes;

use super::*;
use crate::record::batches::Batches;
use crate::record::builder::{BatchBuilder, Record};
use crate::types::{LeaderEpoch, Offset, ProducerEpoch, ProducerId, Sequence};

const T0: i64 = 1_700_000_000_000;

fn golden(name: &str) -> Vec<u8> {
    let json: serde_json::Value = serde_json::from_str(include_str!("../../../tests/data/batches.json")).unwrap();
    let text = json[name]["batch_hex"].as_str().unwrap();
    (0..text.len()).step_by(2).map(|i| u8::from_str_radix(&text[i..i + 2], 16).unwrap()).collect()
}

/// Builds the uncompacted form of the golden batch `L_compacted_gap_delete_horizon` or `M_empty_retained`: up to ten
/// records starting at offset `base` and time `T0`. The third record is a tombstone.
fn uncompacted_batch(base: u64, count: usize, base_sequence: Sequence) -> Vec<u8> {
    let mut builder = BatchBuilder::new();
    builder.set_base_offset(Offset(base));
    builder.set_leader_epoch(LeaderEpoch(2));
    builder.set_producer(ProducerId(77), ProducerEpoch(0), base_sequence);
    for (key, time) in ["k0", "k1", "k2", "k3", "k4", "k5", "k6", "k7", "k8", "k9"].iter().zip(T0..).take(count) {
        let record = if *key == "k2" { Record::tombstone(key) } else { Record::new("v5").key(key) };
        // Match the golden batches. In `L_compacted_gap_delete_horizon`, record `k5` has the time `T0 + 7`.
        // `M_empty_retained` had five records, and a max timestamp of `T0 + 40`.
        let time = match *key {
            "k5" => T0 + 7,
            "k4" if count == 5 => T0 + 40,
            _ => time,
        };
        builder.push(&record.timestamp(Timestamp(time))).unwrap();
    }
    builder.encode().unwrap().to_vec()
}

fn rewrite(bytes: &[u8], horizon: Option<i64>, keep: impl Fn(u64) -> bool) -> Vec<u8> {
    let batches = Batches::parse(Bytes::copy_from_slice(bytes), 1 << 20).unwrap();
    let batch = batches.iter().next().unwrap();
    let mut rewriter = BatchRewriter::default();
    let mut output = rewriter.begin(batch.header(), horizon.map(Timestamp));
    for record in batch.records().filter(|record| keep(record.offset().0)) {
        output.push(&record).unwrap();
    }
    output.finish().unwrap().to_vec()
}

#[test]
fn gaps_and_delete_horizon_match_kafka() {
    let expected = golden("L_compacted_gap_delete_horizon");
    let bytes = uncompacted_batch(200, 10, Sequence(10));
    assert_eq!(rewrite(&bytes, Some(T0 + 86_400_000), |offset| offset == 202 || offset == 205), expected);
}

#[test]
fn existing_delete_horizon_is_preserved() {
    let expected = golden("L_compacted_gap_delete_horizon");
    assert_eq!(rewrite(&expected, None, |_| true), expected);
}

#[test]
fn empty_batch_matches_kafka() {
    let bytes = rewrite(&uncompacted_batch(300, 5, Sequence(20)), Some(T0 + 86_400_000), |_| false);
    assert_eq!(bytes, golden("M_empty_retained"));
}

#[test]
fn base_timestamp_comes_from_first_retained_record() {
    let bytes = rewrite(&uncompacted_batch(200, 10, Sequence(10)), None, |offset| offset == 203 || offset == 204);
    let batches = Batches::parse(Bytes::from(bytes), 1 << 20).unwrap();
    let header = *batches.iter().next().unwrap().header();
    assert_eq!((header.base_timestamp(), header.max_timestamp()), (T0 + 3, Some(Timestamp(T0 + 4))));
    assert_eq!((header.last_offset(), header.delete_horizon()), (Offset(209), None));
}

#[test]
fn log_append_time_is_preserved() {
    let rewritten = rewrite(&golden("K_log_append_time"), None, |offset| offset == 10);
    let batches = Batches::parse(Bytes::from(rewritten), 1 << 20).unwrap();
    let batch = batches.iter().next().unwrap();
    assert_eq!(batch.header().max_timestamp(), Some(Timestamp(T0 + 1234)));
    assert_eq!(batch.records().next().unwrap().timestamp(), Some(Timestamp(T0 + 1234)));
}
