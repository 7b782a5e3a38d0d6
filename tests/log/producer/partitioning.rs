//! Tests how many keys change partition when a topic grows, using real aircraft tail numbers.

use std::collections::BTreeSet;

use taffrail::producer::{DefaultPartitioner, Partitioner, PartitionerContext};

use crate::support::repository;

fn partition_for(key: &str, partitions: u32) -> u32 {
    let context = PartitionerContext::new("flights", Some(key.as_bytes()), partitions);
    DefaultPartitioner.partition(&context)
}

#[test]
fn adding_partitions_moves_documented_number_of_keys() {
    let path = repository().join("examples/data/flights.jsonl");
    let mut aircraft = BTreeSet::new();
    for line in std::fs::read_to_string(path).unwrap().lines() {
        let flight: serde_json::Value = serde_json::from_str(line).unwrap();
        if let Some(tail) = flight["tail"].as_str() {
            aircraft.insert(tail.to_owned());
        }
    }
    assert_eq!(aircraft.len(), 2048);
    let moved =
        |new_count| aircraft.iter().filter(|tail| partition_for(tail, 8) != partition_for(tail, new_count)).count();
    assert_eq!([moved(8), moved(10), moved(16)], [0, 1668, 1006]);
}
