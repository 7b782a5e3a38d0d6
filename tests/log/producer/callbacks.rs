//! Delivery callbacks, and clones of a producer.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Barrier};
use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::producer::RecordMetadata;
use taffrail::storage::{Fault, MemoryStorage, OperationKind};
use taffrail::types::NodeId;
use taffrail::{Error, Log, LogBuilder, Offset, Producer, Record, Result, TopicConfig};

use crate::support::WATCHDOG;

const HOUR: Duration = Duration::from_secs(3600);

fn open(builder: LogBuilder) -> Log {
    let log = builder.open().unwrap();
    if let Ok(cluster) = log.cluster() {
        cluster.wait_for_nodes(1, WATCHDOG).unwrap();
    }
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
    let storage = MemoryStorage::new(1);
    let id = NodeId(1);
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
        let (mut producer, (sender, results)) = (log.producer().batch_size(100).open().unwrap(), channel());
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
        let (mut producer, (sender, results)) = (log.producer().linger(HOUR).open().unwrap(), channel());
        let mut clone = producer.clone();
        let report = report_to(&sender);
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
        let dropped = log.producer().linger(HOUR).open().unwrap();
        let kept = log.producer().linger(HOUR).open().unwrap();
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

/// Runs each action in a delivery callback of the producer with the same index, all at the same time, and asserts that
/// all of them return.
fn run_in_callbacks(producers: &[Producer], actions: Vec<Box<dyn FnOnce() + Send>>) {
    let barrier = Arc::new(Barrier::new(producers.len()));
    let (sender, returned) = channel();
    for (producer, action) in producers.iter().zip(actions) {
        let barrier = Arc::clone(&barrier);
        let sender = sender.clone();
        let callback = move |_| {
            barrier.wait();
            action();
            sender.send(()).unwrap();
        };
        producer.send_with_callback("t", Record::new("a"), callback).unwrap();
    }
    for _ in producers {
        returned.recv_timeout(WATCHDOG).unwrap();
    }
}

#[test]
fn callbacks_that_flush_or_close_each_others_producers_return() {
    standalone_and_in_cluster(|log| {
        for count in [2, 5] {
            for end in [|mut producer: Producer| producer.flush(), Producer::close] {
                let producers: Vec<_> = (0..count).map(|_| log.producer().open().unwrap()).collect();
                let mut actions: Vec<Box<dyn FnOnce() + Send>> = Vec::new();
                for index in 0..count {
                    let next = producers[(index + 1) % count].clone();
                    actions.push(Box::new(move || {
                        next.send("t", Record::new("b")).unwrap().wait().unwrap();
                        end(next).unwrap();
                    }));
                }
                run_in_callbacks(&producers, actions);
            }
        }
    });
}

#[test]
fn callback_can_send_while_the_callbacks_have_used_up_their_memory() {
    standalone_and_in_cluster(|log| {
        // Only the wait for memory can flush these batches.
        let mut producer = log.producer().linger(HOUR).batch_size(1024).buffer_memory(4096).open().unwrap();
        let (sender, results) = channel();
        for _ in 0..200 {
            let resender = producer.clone();
            let report = report_to(&sender);
            let resend = move |_| resender.send_with_callback("t", Record::new("b"), report).unwrap();
            producer.send_with_callback("t", Record::new("a"), resend).unwrap();
        }
        producer.flush().unwrap();
        producer.flush().unwrap();
        assert_eq!(results.try_iter().flatten().count(), 200);
    });
}

#[test]
fn callbacks_that_fill_each_others_queues_return() {
    let log = open(in_memory(&MemoryStorage::new(1)));
    let builder = || log.producer().acks(taffrail::Acks::Leader).batch_size(1).buffer_memory(4096);
    let producers = [(); 2].map(|()| builder().open().unwrap());
    let mut actions: Vec<Box<dyn FnOnce() + Send>> = Vec::new();
    for producer in producers.iter().rev() {
        let other = producer.clone();
        actions.push(Box::new(move || {
            for _ in 0..200 {
                other.send_with_callback("t", Record::new("b"), |_| {}).unwrap();
            }
        }));
    }
    run_in_callbacks(&producers, actions);
}

#[test]
fn callback_that_flushes_another_producer_waits_for_its_callbacks() {
    let log = open(in_memory(&MemoryStorage::new(1)));
    let mut other = log.producer().linger(HOUR).open().unwrap();
    let action = move || {
        let (sender, results) = channel();
        other.send_with_callback("t", Record::new("b"), report_to(&sender)).unwrap();
        other.flush().unwrap();
        results.try_recv().unwrap().unwrap();
    };
    run_in_callbacks(&[log.producer().open().unwrap()], vec![Box::new(action)]);
}

#[test]
fn commit_in_a_callback_returns_while_the_transaction_flushes_that_producer() {
    let log = open(in_memory(&MemoryStorage::new(1)));
    let producer = log.producer().open().unwrap();
    let mut transactional = log.transactional_producer("id").open().unwrap();
    let mut clone = producer.clone();
    let action = move || {
        let transaction = transactional.begin().unwrap();
        transaction.send_with_callback("t", Record::new("b"), move |_| clone.flush().unwrap()).unwrap();
        transaction.commit().unwrap();
    };
    run_in_callbacks(&[producer], vec![Box::new(action)]);
}

#[test]
fn callback_closes_the_log_while_a_lag_alert_flushes_its_producer() {
    let log = open(in_memory(&MemoryStorage::new(1)));
    let producer = log.producer().open().unwrap();
    producer.send("t", Record::new("unread")).unwrap().wait().unwrap();
    log.reset_group_offsets("g", "t", OffsetResetTarget::Offset(Offset(0))).unwrap();
    log.delete_records(("t", 0), Offset(1)).unwrap();

    let barrier = Arc::new(Barrier::new(2));
    let mut once = Some((Arc::clone(&barrier), producer.clone()));
    let on_alert = move |_: &_| {
        if let Some((barrier, mut producer)) = once.take() {
            barrier.wait();
            // The flush only has to return, with any result.
            let _ = producer.flush();
        }
    };
    let _monitor = log.lag_monitor().on_alert(on_alert).start().unwrap();
    let action = move || {
        barrier.wait();
        log.close().unwrap();
    };
    run_in_callbacks(&[producer], vec![Box::new(action)]);
}

#[test]
fn flush_times_out_while_a_callback_blocks() {
    standalone_and_in_cluster(|log| {
        let mut producer = log.producer().linger(HOUR).open().unwrap();
        let delivery = producer.send("t", Record::new("a")).unwrap();
        assert_eq!(delivery.wait_timeout(WATCHDOG).unwrap().unwrap().offset, Offset(0));
        let (release, released) = channel::<()>();
        producer.send_with_callback("t", Record::new("b"), move |_| released.recv().unwrap()).unwrap();
        assert!(producer.flush_timeout(Duration::from_millis(20)).is_none());
        release.send(()).unwrap();
        producer.flush_timeout(WATCHDOG).unwrap().unwrap();
    });
}

#[test]
fn callback_closes_the_log_while_its_transaction_commits() {
    standalone_and_in_cluster(|log| {
        let mut producer = log.transactional_producer("id").open().unwrap();
        let transaction = producer.begin().unwrap();
        let (sender, closed) = channel();
        transaction.send_with_callback("t", Record::new("a"), move |_| sender.send(log.close()).unwrap()).unwrap();
        transaction.commit().unwrap();
        closed.recv_timeout(WATCHDOG).unwrap().unwrap();
    });
}
