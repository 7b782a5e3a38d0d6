//! Tests that the tools read a record above the default decompression limit, if its topic allows it.
#![cfg(feature = "zstd")]

use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::Compression;
use taffrail::{BatchBuilder, Log, Record, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};
use crate::support::pipeline::read_values;

const VALUE_BYTES: usize = 100 << 20;

fn topic() -> TopicConfig {
    TopicConfig::new().max_decompressed_bytes(200 << 20)
}

fn append_large_record(log: &Log) {
    let mut batch = BatchBuilder::new().compression(Compression::Zstd);
    batch.push(&Record::new(&vec![0; VALUE_BYTES])).unwrap();
    let _ = log.raw_partition("t", 0).unwrap().append(&mut batch).unwrap();
}

fn verifier(storage: &MemoryStorage, directory: &str) -> Verifier<'static> {
    Verifier::new(directory).storage(storage.shared()).decode_records(true)
}

fn assert_readable(storage: &MemoryStorage, directory: &str) {
    let log = Log::builder(directory).storage(storage.shared()).open_read_only().unwrap();
    let values = read_values(&mut log.partition(("t", 0)).unwrap(), 1000).unwrap();
    assert_eq!(values[0].len(), VALUE_BYTES);
    assert_eq!(verifier(storage, directory).verify().unwrap().problems, []);
}

#[test]
fn tools_apply_the_decompression_limit_of_the_topic() {
    let storage = MemoryStorage::new(1);
    let open = || Log::builder("data").storage(storage.shared()).open().unwrap();
    let log = open();
    log.create_topic("t", topic()).unwrap();
    append_large_record(&log);
    log.backup("backup").unwrap();
    log.close().unwrap();
    assert_readable(&storage, "backup");

    storage.set_contents("data/t-0/00000000000000000000.timeindex", b"invalid").unwrap();
    verifier(&storage, "data").repair(RepairMode::Write).unwrap();
    assert_eq!(verifier(&storage, "data/t-0").verify().unwrap().problems, []);

    open().set_topic_config("t", topic().max_decompressed_bytes(1 << 20)).unwrap();
    assert_eq!(verifier(&storage, "data").verify().unwrap().problems.len(), 1);
}

#[test]
fn tools_read_large_records_on_a_node_without_topic_configs() {
    let cluster = TestCluster::new(3);
    cluster.create_topic("t", topic());
    append_large_record(&cluster.log(cluster.leader("t", 0)));
    cluster.run_for(Duration::from_secs(2));
    let follower = cluster.followers("t", 0)[0];
    cluster.stop(follower);
    assert_readable(&cluster.storage(follower), DIRECTORY);
}
