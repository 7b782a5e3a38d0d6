//! Delivery callbacks, and clones of a producer.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use taffrail::config::ClusterConfig;
use taffrail::producer::RecordMetadata;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::transport::InProcessNetwork;
use taffrail::types::NodeId;
use taffrail::{Error, Log, LogBuilder, Offset, Record, Result, TopicConfig};

use crate::support::WATCHDOG;

const HOUR: Duration = Duration::from_secs(3600);

fn open(builder: LogBuilder) -> Log {
    let log = builder.open().unwrap();
    log.wait_for_nodes(1, WATCHDOG).unwrap();
    log.create_topic("t", TopicConfig::new()).unwrap();
    log
}

fn in_memory(storage: &MemoryStorage) -> LogBuilder {
    Log::builder("/log").storage(storage.shared())
}

/// Runs `test` on a standalone log on the real file system, and in a cluster.
fn standalone_and_in_cluster(test: fn(Log)) {
    let directory = tempfile::tempdir().unwrap();
    test(open(Log::builder(directory.path())));
    let (storage, id) = (MemoryStorage::new(1), NodeId(1));
    let cluster = ClusterConfig::new("test", [id]).session_timeout(WATCHDOG);
    in_memory(&storage).format(id, &cluster).unwrap();
    test(open(in_memory(&storage).cluster(id, cluster, InProcessNetwork::new().join(id))));
}

/// Returns a delivery callback that sends the record's offset, or the error, to `results`.
fn report_to(results: &Sender<Result<Offset>>) -> impl FnOnce(Result<RecordMetadata>) + use<> {
    let results = results.clone();
    move |result| results.send(result.map(|metadata| metadata.offset)).unwrap()
}

fn next(results: &Receiver<Result<Offset>>) -> Result<Offset> {
    results.recv_timeout(WATCHDOG).unwrap()
}

#[test]
fn callbacks_run_in_order_before_flush_returns() {
    standalone_and_in_cluster(|log| {
        let (producer, (sender, results)) = (log.producer().batch_size(100).open().unwrap(), channel());
        for _ in 0..500 {
            producer.send_with_callback("t", Record::new("a"), report_to(&sender)).unwrap();
        }
        producer.flush().unwrap();
        assert!(results.try_iter().map(|offset| offset.unwrap().0).eq(0..500));
    });
}

#[test]
fn callback_can_send_and_flush_and_its_panic_affects_nothing_else() {
    standalone_and_in_cluster(|log| {
        let (producer, (sender, results)) = (log.producer().linger(HOUR).open().unwrap(), channel());
        let (clone, report) = (producer.clone(), report_to(&sender));
        producer.send_with_callback("t", Record::new("a"), |_| panic!("a bug in the callback")).unwrap();
        let send_again = move |_| {
            assert_eq!(std::thread::current().name(), Some("taffrail-send"));
            clone.send_with_callback("t", Record::new("c"), report).unwrap();
            clone.flush().unwrap();
        };
        producer.send_with_callback("t", Record::new("b"), send_again).unwrap();
        producer.flush().unwrap();
        assert_eq!(next(&results).unwrap(), Offset(2));
        log.close().unwrap();
    });
}

#[test]
fn callbacks_run_after_the_producer_or_the_log_is_closed() {
    standalone_and_in_cluster(|log| {
        let (sender, results) = channel();
        let [dropped, kept] = [(); 2].map(|()| log.producer().linger(HOUR).open().unwrap());
        dropped.send_with_callback("t", Record::new("a"), report_to(&sender)).unwrap();
        kept.send_with_callback("t", Record::new("b"), report_to(&sender)).unwrap();
        drop(dropped);
        assert_eq!(next(&results).unwrap(), Offset(0));
        log.close().unwrap();
        assert_eq!(next(&results).unwrap(), Offset(1));
    });
}

#[test]
fn transaction_reports_its_records_when_it_ends() {
    standalone_and_in_cluster(|log| {
        let (mut producer, (sender, results)) = (log.transactional_producer("id").open().unwrap(), channel());
        let transaction = producer.begin().unwrap();
        transaction.send_with_callback("t", Record::new("a"), report_to(&sender)).unwrap();
        transaction.abort().unwrap();
        assert!(matches!(next(&results), Err(Error::TransactionAborted)));
        let transaction = producer.begin().unwrap();
        transaction.send_with_callback("t", Record::new("b"), report_to(&sender)).unwrap();
        transaction.commit().unwrap();
        results.try_recv().unwrap().unwrap();
    });
}

#[test]
fn callback_receives_the_result_of_the_sync() {
    let (storage, (sender, results)) = (MemoryStorage::new(1), channel());
    let log = open(in_memory(&storage));
    let producer = log.producer().open().unwrap();
    producer.send_with_callback("t", Record::new("a"), report_to(&sender)).unwrap();
    assert_eq!(next(&results).unwrap(), Offset(0));
    storage.fail_when(|operation| (operation.kind == OperationKind::Sync).then_some(Fault::SyncFailure));
    producer.send_with_callback("t", Record::new("b"), report_to(&sender)).unwrap();
    assert!(matches!(next(&results), Err(Error::Poisoned { .. })));
}

#[test]
fn callback_is_rejected_without_background_threads() {
    let log = open(in_memory(&MemoryStorage::new(1)).background_threads(false));
    let producer = log.producer().open().unwrap();
    let result = producer.send_with_callback("t", Record::new("a"), |_| {});
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "background_threads", .. })));
    assert_eq!(producer.send("t", Record::new("b")).unwrap().wait().unwrap().offset, Offset(0));
}

#[test]
fn clones_share_batches_and_only_the_last_one_closes() {
    let log = open(in_memory(&MemoryStorage::new(1)).background_threads(false));
    let producer = log.producer().acks(taffrail::Acks::Leader).open().unwrap();
    let first = producer.clone().send("t", Record::new("a")).unwrap();
    assert!(first.try_wait().is_none());
    producer.clone().close().unwrap();
    assert_eq!(first.try_wait().unwrap().unwrap().offset, Offset(0));
    let second = producer.send("t", Record::new("b")).unwrap();
    drop(producer);
    assert_eq!(second.try_wait().unwrap().unwrap().offset, Offset(1));
}
