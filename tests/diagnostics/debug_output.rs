//! Tests that the `Debug` output of the public handles is short, and contains no record data or secrets.

use std::fmt::Debug;
use std::time::Duration;

use taffrail::cluster::transport::{InProcessNetwork, TcpTransport};
use taffrail::producer::KeySpreadPartitioner;
use taffrail::storage::{FileStorage, MemoryStorage};
use taffrail::testkit::TestCluster;
use taffrail::tiering::{DirectoryStore, MemoryObjectStore, ObjectStore as _, PutCondition};
use taffrail::tools::verify::Verifier;
use taffrail::tools::{KafkaExport, KafkaImport};
use taffrail::wire::{Server, Users};
use taffrail::{BatchBuilder, Log, NodeId, Offset, Partition, ReadOptions, Record, Segment, TopicConfig};

const SECRET: &str = "hunter2";
/// Leaves room for the path of a temporary directory.
const MAX_CHARACTERS: usize = 500;
/// A builder lists its settings.
const MAX_BUILDER_CHARACTERS: usize = 1500;
const TIMEOUT: Duration = Duration::from_secs(60);

#[track_caller]
fn assert_summaries(handles: &[&dyn Debug]) {
    assert_short_without_secrets(MAX_CHARACTERS, handles);
}

#[track_caller]
fn assert_short_without_secrets(max_characters: usize, handles: &[&dyn Debug]) {
    let secret_as_numbers = format!("{:?}", SECRET.as_bytes()).replace(['[', ']'], "");
    for handle in handles {
        let text = format!("{handle:?}");
        assert!(text.len() <= max_characters, "{} characters: {text}", text.len());
        assert!(!text.contains(SECRET) && !text.contains(&secret_as_numbers), "{text}");
    }
}

fn record() -> Record<'static> {
    Record::new(SECRET.repeat(1000)).key(SECRET)
}

fn batch() -> BatchBuilder {
    let mut batch = BatchBuilder::new();
    batch.push(&record()).unwrap();
    batch
}

fn open_log() -> Log {
    let log = Log::builder("data").storage(MemoryStorage::new(1).shared()).open().unwrap();
    create_orders(&log);
    log
}

fn create_orders(log: &Log) {
    log.create_topic("orders", TopicConfig::new().partitions(8)).unwrap();
}

#[test]
fn segment_and_its_indexes_print_summaries() {
    let directory = tempfile::tempdir().unwrap();
    let mut segment = Segment::create(&directory, Offset(0)).unwrap();
    for _ in 0..20 {
        segment.append(&mut batch()).unwrap();
    }
    let mut records = segment.read(Offset(0));
    records.next().unwrap().unwrap();
    assert_summaries(&[&segment, segment.reader(), &records, &batch()]);
    assert_summaries(&[&segment.offset_index().unwrap(), &segment.time_index().unwrap()]);
}

#[test]
fn partition_and_its_reads_print_summaries() {
    let directory = tempfile::tempdir().unwrap();
    let storage = std::sync::Arc::new(FileStorage::new());
    let partition = Partition::builder(directory.path().join("wal")).storage(storage.clone()).open().unwrap();
    for _ in 0..20 {
        assert_summaries(&[&partition.append(&mut batch()).unwrap()]);
    }
    partition.sync().unwrap();
    assert_summaries(&[&partition, &storage, &partition.pin(Offset(0)).unwrap(), &partition.range(..)]);
    let fetched = partition.read(Offset(0), ReadOptions::new()).unwrap();
    assert!(!fetched.is_empty());
    assert_summaries(&[&fetched, &fetched.iter(), &fetched.batches().iter(), &fetched.clone().into_iter()]);
}

fn check_clients(log: &Log) {
    let mut producer = log.producer().open().unwrap();
    let delivery = producer.send("orders", record()).unwrap();
    assert_summaries(&[log, &producer, &delivery, &KeySpreadPartitioner::new(2).only_keys([SECRET])]);
    producer.flush().unwrap();
    assert_summaries(&[&delivery, &log.appender(("orders", 0)).open().unwrap(), &log.lag_monitor().start().unwrap()]);

    let mut reader = log.reader().topics(["orders"]).open().unwrap();
    assert!(!reader.poll(TIMEOUT).unwrap().is_empty());
    let mut consumer = log.consumer("billing").subscribe(["orders"]).open().unwrap();
    let records = consumer.poll(TIMEOUT).unwrap();
    assert!(!records.is_empty());
    consumer.seek_to_beginning("orders").unwrap();
    let pending = consumer.poll_pending(TIMEOUT).unwrap();
    assert_summaries(&[&reader, &consumer, &consumer.waker(), &pending[0]]);
    assert_summaries(&[&records, &records.partitions()[0], &records.iter(), &records.clone().into_iter()]);
    for record in pending {
        record.done();
    }

    let mut transactional = log.transactional_producer("checkout").open().unwrap();
    consumer.seek_to_end("orders").unwrap();
    assert_summaries(&[&consumer.begin_transaction(&mut transactional).unwrap()]);
    let transaction = transactional.begin().unwrap();
    let delivery = transaction.send("orders", record()).unwrap();
    assert_summaries(&[&transaction, &delivery]);
    transaction.commit().unwrap();
    assert_summaries(&[&transactional]);
}

#[test]
fn standalone_log_and_its_clients_print_summaries() {
    let log = open_log();
    check_clients(&log);
    assert_summaries(&[&log.partition(("orders", 0)).unwrap()]);
}

#[test]
fn cluster_and_its_clients_print_summaries() {
    let cluster = TestCluster::builder(3).start().unwrap();
    let log = cluster.log(NodeId(1));
    create_orders(&log);
    check_clients(&log);
    assert_summaries(&[&cluster, &log.cluster().unwrap(), &cluster.storage(NodeId(1))]);
}

#[tokio::test]
async fn async_clients_print_summaries() {
    let log = open_log();
    let appender = log.appender(("orders", 0)).open_async().await.unwrap();
    let producer = log.producer().open_async().await.unwrap();
    let delivery = producer.send("orders", record()).await.unwrap();
    let reader = log.reader().topics(["orders"]).open_async().await.unwrap();
    let consumer = log.consumer("billing").subscribe(["orders"]).open_async().await.unwrap();
    let mut transactional = log.transactional_producer("checkout").open_async().await.unwrap();
    assert_summaries(&[&appender, &producer, &delivery, &reader, &consumer, &transactional]);
    assert_summaries(&[&transactional.begin().await.unwrap()]);
}

#[test]
fn tools_print_summaries() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::builder(directory.path()).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log.producer().open().unwrap().send("orders", record()).unwrap().wait().unwrap();
    log.close().unwrap();
    let read_only = Log::open_read_only(&directory).unwrap();
    let mut partition = read_only.partition(("orders", 0)).unwrap();
    assert!(!partition.read(ReadOptions::new()).unwrap().is_empty());
    assert_summaries(&[&read_only, &partition, &Verifier::new(&directory)]);
    assert_summaries(&[&KafkaImport::new("broker", "data"), &KafkaExport::new("data", "broker")]);
}

#[test]
fn object_stores_print_summaries() {
    let directory = tempfile::tempdir().unwrap();
    let memory = MemoryObjectStore::new();
    memory.put("key", &[SECRET.into()], &PutCondition::IfAbsent).unwrap();
    assert_summaries(&[&memory, &DirectoryStore::open(&directory).unwrap()]);
}

#[test]
fn transports_print_summaries() {
    let network = InProcessNetwork::new();
    let transports = [1, 2, 3, 4, 5].map(|id| network.join(NodeId(id)));
    let tcp = TcpTransport::builder(NodeId(1)).bind("127.0.0.1:0").unwrap();
    assert_summaries(&[&network, &transports[0], &tcp]);
}

#[test]
fn server_prints_no_credentials() {
    let log = Log::builder("data")
        .storage(MemoryStorage::new(1).shared())
        .advertised_address("localhost", 9092)
        .open()
        .unwrap();
    let mut users = Users::new();
    users.set_password("ann", SECRET).unwrap();
    assert_summaries(&[&users]);
    let builder = Server::builder(&log).users(users);
    assert_summaries(&[&builder]);
    let server = builder.build().unwrap();
    assert_summaries(&[&server, &server.accept("127.0.0.1").unwrap()]);
}

#[test]
fn topic_config_prints_the_settings_that_differ_from_the_defaults() {
    let config = TopicConfig::new().partitions(4).set("retention.ms", "7").unwrap();
    let expected = concat!(
        r#"TopicConfig { partitions: 4, replication_factor: None, settings: [("retention.ms", "7")], "#,
        r#"named: {"num.partitions": Set, "retention.ms": Set}, .. }"#
    );
    assert_eq!(format!("{config:?}"), expected);
}

#[test]
fn builders_print_no_data_or_secrets() {
    let storage = MemoryStorage::new(1).shared();
    let log = Log::builder("data").storage(storage.clone()).open().unwrap();
    create_orders(&log);
    log.producer().open().unwrap().send("orders", record()).unwrap().wait().unwrap();
    let store = MemoryObjectStore::new();
    store.put("key", &[SECRET.into()], &PutCondition::IfAbsent).unwrap();
    let builders: &[&dyn Debug] = &[
        &Log::builder("data").storage(storage.clone()).object_store(std::sync::Arc::new(store)),
        &Partition::builder("wal").storage(storage.clone()),
        &Segment::builder("wal", Offset(0)).storage(storage),
        &log.producer().partitioner(KeySpreadPartitioner::new(2).only_keys([SECRET])),
        &log.transactional_producer("checkout"),
        &log.appender(("orders", 0)),
        &log.reader().topics(["orders"]),
        &log.consumer("billing").subscribe(["orders"]),
        &log.lag_monitor(),
        &TcpTransport::builder(NodeId(1)),
        &TestCluster::builder(3),
    ];
    assert_short_without_secrets(MAX_BUILDER_CHARACTERS, builders);
}
