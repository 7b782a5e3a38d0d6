//! Dropping an inherited handle in a forked child does nothing.
//!
//! The child has only the thread that forked, so a lock that another thread held is never released. It also shares its
//! parent's files and sockets.

use std::any::Any;
use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::storage::{FileStorage, MemoryStorage};
use taffrail::types::NodeId;
use taffrail::{Log, Offset, ReadOptions, Record, TopicConfig};

use crate::heap;
use crate::support::WATCHDOG;
use crate::support::child::{in_fork, isolated};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::on_disk::{open_partition, open_with_topic, send};
use crate::support::trees::snapshot_directory;
use crate::support::wal;

/// Drops `handle` in a forked child, and returns it in the parent.
fn drop_in_child<T>(handle: T) -> T {
    // If the child hangs, so would a drop while the test unwinds.
    let mut handle = ManuallyDrop::new(Some(handle));
    in_fork(|| {
        let inherited = handle.take();
        drop(inherited);
        0
    });
    handle.take().unwrap()
}

/// Drops `handle` in a forked child, and returns whether that changed the size of the heap. Destructors that do any
/// work free or allocate something.
fn changes_heap<T>(handle: T) -> bool {
    let mut handle = Some(handle);
    let status = in_fork(|| {
        let before = heap::process_bytes();
        let inherited = handle.take();
        drop(inherited);
        i32::from(heap::process_bytes() != before)
    });
    status != 0
}

#[test]
fn dropping_handles_does_not_wait_for_a_thread_of_the_parent() {
    const SEGMENT_BYTES: u16 = 16 << 10;
    isolated(|| {
        let root = tempfile::tempdir().unwrap();
        let storage = HookedStorage::new(Arc::new(FileStorage::new()));
        let log = Log::builder(root.path()).storage(storage.shared()).open().unwrap();
        log.create_topic("t", TopicConfig::new().segment_bytes(SEGMENT_BYTES.into())).unwrap();
        let value = "v".repeat(usize::from(SEGMENT_BYTES) * 2 / 3);
        send(&log, &value).unwrap();
        let barrier = Arc::new(Barrier::new(2));
        let in_hook = Arc::clone(&barrier);
        storage.set_hook(HookPoint::BeforeCreate, move |path| {
            if path.ends_with("t-0/00000000000000000001.log") {
                in_hook.wait();
                in_hook.wait();
            }
            Ok(())
        });

        // This batch needs a new segment, so its thread stops with the producer's and the partition's locks.
        let producer = log.producer().linger(WATCHDOG).batch_size(1 << 20).open().unwrap();
        let delivery = producer.send("t", Record::new(&value)).unwrap();
        let writer = std::thread::spawn(move || delivery.wait().unwrap());
        barrier.wait();
        let _handles = drop_in_child((log, producer));
        barrier.wait();
        assert_eq!(writer.join().unwrap().offset, Offset(1));
    });
}

#[test]
fn dropping_a_handle_runs_no_destructors() {
    isolated(|| {
        let root = tempfile::tempdir().unwrap();
        let log = open_with_topic(&root.path().join("data"));
        send(&log, "a").unwrap();
        let mut changed = Vec::new();
        let mut check = |name: &'static str, has_changed: bool| {
            if has_changed {
                changed.push(name);
            }
        };

        let mut consumer = log.consumer("group").subscribe(["t"]).open().unwrap();
        consumer.poll(WATCHDOG).unwrap();
        check("Consumer", changes_heap(consumer));
        let mut reader = log.reader().topics(["t"]).open().unwrap();
        reader.poll(WATCHDOG).unwrap();
        check("Reader", changes_heap(reader));
        check("LagMonitor", changes_heap(log.lag_monitor().on_alert(|_| {}).start().unwrap()));
        let mut producer = log.transactional_producer("id").open().unwrap();
        let transaction = producer.begin().unwrap();
        transaction.send("t", Record::new("b")).unwrap();
        check("Transaction", changes_heap(transaction));
        let network = InProcessNetwork::new();
        let transport = network.join(NodeId(1));
        check("InProcessTransport", changes_heap(transport));

        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut producer = runtime.block_on(log.transactional_producer("async").open_async()).unwrap();
        check("AsyncTransaction", changes_heap(runtime.block_on(producer.begin()).unwrap()));
        assert_eq!(changed, [""; 0]);
    });
}

/// `MemoryStorage` does not detect forks, as an application's own storage may not.
#[test]
fn dropping_the_last_handle_does_not_close_the_log() {
    type OpenHandle = fn(&Log) -> Box<dyn Any>;
    let open_handles: [OpenHandle; 4] = [
        |log| Box::new(log.producer()),
        |log| Box::new(log.producer().open().unwrap().send("t", Record::new("a")).unwrap()),
        |log| Box::new(log.consumer("group").subscribe(["t"]).open().unwrap()),
        |log| {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let producer = runtime.block_on(log.producer().open_async()).unwrap();
            let consumer = runtime.block_on(log.consumer("group").subscribe(["t"]).open_async()).unwrap();
            Box::new((producer, consumer))
        },
    ];
    isolated(|| {
        for open_handle in open_handles {
            static CREATED_FILES: AtomicUsize = AtomicUsize::new(0);
            let storage = HookedStorage::new(MemoryStorage::new(1).shared());
            storage.set_non_reentrant_hook(HookPoint::BeforeCreate, |_| {
                CREATED_FILES.fetch_add(1, Ordering::Relaxed);
            });
            let log = Log::builder("data").storage(storage.shared()).open().unwrap();
            log.create_topic("t", TopicConfig::new()).unwrap();
            let handle = open_handle(&log);
            let created_files = in_fork(|| {
                let before = CREATED_FILES.load(Ordering::Relaxed);
                drop((log, handle));
                (CREATED_FILES.load(Ordering::Relaxed) - before).try_into().unwrap()
            });
            assert_eq!(created_files, 0);
        }
    });
}

#[test]
fn dropping_a_partition_and_its_records_leaves_its_files_alone() {
    isolated(|| {
        let root = tempfile::tempdir().unwrap();
        let partition = open_partition(root.path()).unwrap();
        wal::append(&partition, 1, "deleted");
        partition.roll().unwrap();
        wal::append(&partition, 1, "kept");
        let fetched = partition.read(Offset(0), ReadOptions::new()).unwrap();
        partition.delete_records(Offset(1)).unwrap();
        let pin = partition.pin(Offset(1)).unwrap();
        let before = snapshot_directory(root.path());
        let _handles = drop_in_child((partition, fetched, pin));
        assert!(snapshot_directory(root.path()) == before);
    });
}

#[cfg(feature = "tcp")]
#[test]
fn dropping_a_tcp_transport_leaves_its_connections_open() {
    use taffrail::Transport;
    use taffrail::cluster::transport::TcpTransport;

    isolated(|| {
        let first = TcpTransport::builder(NodeId(1)).bind("127.0.0.1:0").unwrap();
        let second = TcpTransport::builder(NodeId(2)).peer(NodeId(1), first.local_addr());
        let second = second.bind("127.0.0.1:0").unwrap();
        first.set_peer(NodeId(2), second.local_addr()).unwrap();
        crate::support::wait_until("a frame arrives", || {
            second.send(NodeId(1), vec![1].into());
            first.recv(std::time::Duration::from_millis(10)).is_some()
        });
        assert!(!changes_heap(first));
    });
}

#[cfg(feature = "wire")]
#[test]
fn dropping_a_kafka_connection_runs_no_destructors() {
    use std::task::{Context, Waker};

    isolated(|| {
        let root = tempfile::tempdir().unwrap();
        let log = Log::builder(root.path()).advertised_address("localhost", 9092).open().unwrap();
        let server = taffrail::wire::Server::builder(&log).build().unwrap();
        let mut connection = server.accept("client").unwrap();
        assert!(connection.poll_input(&mut Context::from_waker(Waker::noop())).is_ready());
        assert!(!changes_heap(connection));
    });
}
