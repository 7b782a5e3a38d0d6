//! The application's transport, replication or storage panics on the application's own thread.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use taffrail::clock::{ManualClock, MonotonicTime};
use taffrail::cluster::replication::{
    Fetch, FetchDecision, IsrChange, IsrOutcome, IsrReplication, LeaderOutput, LogView, PartitionMetadata, Replication,
};
use taffrail::cluster::transport::{Frame, InProcessNetwork, InProcessTransport, Transport};
use taffrail::config::ClusterConfig;
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::{Error, Log, Record, TopicConfig};

use crate::support::hooked_storage::{HookPoint, HookedStorage};

/// Forwards its calls, but panics in one of its methods while it is armed.
#[derive(Debug)]
struct Panicking<T> {
    inner: T,
    is_armed: Arc<AtomicBool>,
}

impl<T> Panicking<T> {
    fn panic_if_armed(&self) {
        assert!(!self.is_armed.load(Ordering::SeqCst), "deliberate failure");
    }
}

impl Transport for Panicking<InProcessTransport> {
    fn send(&self, to: NodeId, frame: Frame) {
        self.inner.send(to, frame);
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        self.panic_if_armed();
        self.inner.recv(timeout)
    }

    fn is_refusing(&self, _node: NodeId) -> bool {
        false
    }
}

impl Replication for Panicking<IsrReplication> {
    fn on_metadata(&mut self, metadata: &PartitionMetadata<'_>, log: &LogView<'_>, now: MonotonicTime) {
        self.inner.on_metadata(metadata, log, now);
    }

    fn on_fetch(&mut self, fetch: &Fetch, log: &LogView<'_>, now: MonotonicTime) -> FetchDecision {
        self.inner.on_fetch(fetch, log, now)
    }

    fn on_isr_outcome(&mut self, change: &IsrChange, outcome: IsrOutcome, now: MonotonicTime) {
        self.inner.on_isr_outcome(change, outcome, now);
    }

    fn poll(&mut self, log: &LogView<'_>, now: MonotonicTime) -> LeaderOutput {
        self.panic_if_armed();
        self.inner.poll(log, now)
    }
}

fn new_storage() -> HookedStorage {
    HookedStorage::new(MemoryStorage::new(1).shared())
}

/// Opens a cluster of one node without threads.
fn open(storage: &HookedStorage, transport: &Arc<AtomicBool>, replication: &Arc<AtomicBool>) -> Log {
    let id = NodeId(1);
    let config = ClusterConfig::new("test", [id]);
    let clock = Arc::new(ManualClock::default());
    let builder = || Log::builder("/log").storage(storage.shared()).clock(Arc::clone(&clock) as _);
    builder().format(id, &config).unwrap();
    let transport = Panicking { inner: InProcessNetwork::new().join(id), is_armed: Arc::clone(transport) };
    let is_armed = Arc::clone(replication);
    let builder = builder().background_threads(false).cluster(id, config, transport).replication(move |context| {
        Box::new(Panicking { inner: IsrReplication::new(context), is_armed: Arc::clone(&is_armed) })
    });
    let log = builder.open().unwrap();
    log.create_topic("t", TopicConfig::new().replication_factor(1)).unwrap();
    log.producer().open().unwrap().send("t", Record::new("a")).unwrap().wait().unwrap();
    log
}

#[test]
fn panic_in_the_transport_fails_the_node() {
    let is_armed = Arc::default();
    let log = open(&new_storage(), &is_armed, &Arc::default());
    is_armed.store(true, Ordering::SeqCst);
    catch_unwind(AssertUnwindSafe(|| log.tick())).unwrap_err();
    is_armed.store(false, Ordering::SeqCst);
    assert!(matches!(log.check_open(), Err(Error::Internal { .. })));
}

#[test]
fn panic_in_the_replication_fails_the_node() {
    let is_armed = Arc::default();
    let log = open(&new_storage(), &Arc::default(), &is_armed);
    let producer = log.producer().open().unwrap();
    is_armed.store(true, Ordering::SeqCst);
    catch_unwind(AssertUnwindSafe(|| producer.send("t", Record::new("b"))?.wait())).unwrap_err();
    is_armed.store(false, Ordering::SeqCst);
    assert!(matches!(log.check_open(), Err(Error::Internal { .. })));
}

#[test]
fn panic_in_the_storage_fails_the_node() {
    let storage = new_storage();
    let log = open(&storage, &Arc::default(), &Arc::default());
    let producer = log.producer().open().unwrap();
    storage.set_hook(HookPoint::BeforeWrite, |_| panic!("deliberate failure"));
    producer.send("t", Record::new("b")).unwrap().wait().unwrap_err();
    assert!(matches!(log.check_open(), Err(Error::Internal { .. })));
    log.close().unwrap_err();
}
