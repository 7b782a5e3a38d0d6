//! The logs for the async tests. They run background threads, and their storage can stall syncs and detects access from
//! an executor's thread.

use std::path::Path;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock, RwLockWriteGuard};

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::{ClusterConfig, Durability};
use taffrail::storage::{FileStorage, MemoryStorage, Storage};
use taffrail::types::NodeId;
use taffrail::{Error, Log, LogBuilder, Record, TopicConfig};
use tempfile::TempDir;

use super::executor::IS_EXECUTOR;
use crate::support::WATCHDOG;
use crate::support::hooked_storage::{HookPoint, HookedStorage};

/// The value of the record that `Fixture::values` appends to find the end of a partition.
const END: &str = "end";

pub(super) struct Fixture {
    /// The log on which the tests open their clients.
    pub(super) log: Log,
    /// The leader's node, if that is not `log`.
    _other_node: Option<Log>,
    observer: Arc<Observer>,
    next_name: AtomicU32,
    _directory: Option<TempDir>,
}

/// Watches the storage operations of a fixture's logs.
#[derive(Default)]
struct Observer {
    /// The operations that ran on an executor's thread.
    violations: Mutex<Vec<String>>,
    /// Syncs wait while this is locked for writing.
    sync_gate: RwLock<()>,
    started_syncs: AtomicUsize,
}

impl Observer {
    /// Records `operation` as a violation if the current thread is an executor's.
    fn check(&self, operation: &dyn std::fmt::Debug) {
        if IS_EXECUTOR.get() {
            self.violations.lock().unwrap().push(format!("{operation:?}"));
        }
    }

    /// Returns a log builder whose storage reports file creations, reads and syncs to this observer.
    fn builder(self: &Arc<Self>, directory: &Path, storage: Arc<dyn Storage>) -> LogBuilder {
        let storage = HookedStorage::new(storage);
        for point in [HookPoint::BeforeCreate, HookPoint::BeforeRead, HookPoint::BeforeSync] {
            let observer = Arc::clone(self);
            storage.set_hook(point, move |path| {
                observer.check(&(point, path));
                if point == HookPoint::BeforeSync && !IS_EXECUTOR.get() {
                    observer.started_syncs.fetch_add(1, Ordering::SeqCst);
                    // Blocks while a test stalls the syncs.
                    let guard = observer.sync_gate.read();
                    drop(guard);
                }
                Ok(())
            });
        }
        Log::builder(directory).storage(storage.shared())
    }

    /// Like `builder`, but also observes writes and directory operations.
    fn in_memory(self: &Arc<Self>, storage: &MemoryStorage) -> LogBuilder {
        let observer = Arc::clone(self);
        storage.fail_when(move |operation| {
            observer.check(operation);
            None
        });
        self.builder(Path::new("/log"), storage.shared())
    }
}

impl Fixture {
    fn new(open: impl FnOnce(&Arc<Observer>) -> (Log, Option<Log>), directory: Option<TempDir>) -> Self {
        let observer = Arc::default();
        let (log, other_node) = open(&observer);
        Self { log, _other_node: other_node, observer, next_name: AtomicU32::new(0), _directory: directory }
    }

    pub(super) fn standalone() -> Self {
        Self::new(|observer| (observer.in_memory(&MemoryStorage::new(1)).open().unwrap(), None), None)
    }

    pub(super) fn on_disk() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().to_owned();
        let open = |observer: &Arc<Observer>| observer.builder(&path, Arc::new(FileStorage::new())).open().unwrap();
        Self::new(|observer| (open(observer), None), Some(directory))
    }

    /// A cluster of one node.
    pub(super) fn local_leader() -> Self {
        Self::new(|observer| (start_leader(observer, &InProcessNetwork::new()), None), None)
    }

    /// A cluster in which another node has all partitions and coordinators.
    pub(super) fn remote_leader() -> Self {
        let open = |observer: &Arc<Observer>| {
            let network = InProcessNetwork::new();
            let leader = start_leader(observer, &network);
            let client = observer.in_memory(&MemoryStorage::new(1)).cluster(
                NodeId(2),
                cluster_config(),
                network.join(NodeId(2)),
            );
            let client = client.client_only(true).open().unwrap();
            client.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
            (client, Some(leader))
        };
        Self::new(open, None)
    }

    /// Returns a new name for a topic, group or transactional id.
    pub(super) fn new_name(&self) -> String {
        format!("name-{}", self.next_name.fetch_add(1, Ordering::Relaxed))
    }

    /// Creates a topic with small segments, so that appends often start a new one.
    pub(super) fn create_topic(&self, partitions: u32) -> String {
        let config = TopicConfig::new().partitions(partitions).durability(Durability::Sync).segment_bytes(4096);
        let name = self.new_name();
        self.log.create_topic(&name, config).unwrap();
        name
    }

    /// Creates a topic with one partition and `count` records.
    pub(super) fn topic_with_records(&self, count: u64) -> String {
        let topic = self.create_topic(1);
        let producer = self.log.producer().open().unwrap();
        for index in 0..count {
            let _ = producer.send(&topic, Record::new(&index.to_string())).unwrap();
        }
        producer.close().unwrap();
        topic
    }

    /// Returns the committed values in a topic's first partition, once the open transactions in it have ended.
    pub(super) fn values(&self, topic: &str) -> Vec<String> {
        let end = self.log.producer().open().unwrap().send(topic, Record::new(END).partition(0)).unwrap();
        let end = end.wait().unwrap().offset;
        let mut reader = self.log.reader().partitions([(topic, 0)]).open().unwrap();
        let mut values = Vec::new();
        loop {
            let records = reader.poll(WATCHDOG).unwrap();
            assert!(!records.is_empty(), "a transaction is still open");
            let records = || records.iter().map(|record| (record.offset(), record.value_str().unwrap()));
            values.extend(records().filter(|(_, value)| *value != END).map(|(_, value)| value.to_owned()));
            if records().any(|(offset, _)| offset == end) {
                return values;
            }
        }
    }

    /// Returns the group's committed offset for a topic's first partition, or 0 if it has none.
    pub(super) fn committed(&self, group: &str, topic: &str) -> u64 {
        let consumer = self.log.consumer(group).assign([(topic, 0)]).open().unwrap();
        consumer.committed([(topic, 0)]).unwrap().iter().map(|(_, committed)| committed.offset.0).sum()
    }

    pub(super) fn has_members(&self, group: &str) -> bool {
        match self.log.describe_group(group) {
            // A group without members or offsets can be deleted at any time.
            Err(Error::UnknownGroup { .. }) => false,
            description => !description.unwrap().members.is_empty(),
        }
    }

    /// Blocks all syncs until the guard is dropped.
    pub(super) fn stall_syncs(&self) -> RwLockWriteGuard<'_, ()> {
        self.observer.sync_gate.write().unwrap()
    }

    pub(super) fn started_syncs(&self) -> usize {
        self.observer.started_syncs.load(Ordering::SeqCst)
    }

    /// Removes and returns the storage operations that ran on an executor's thread.
    pub(super) fn take_violations(&self) -> Vec<String> {
        std::mem::take(&mut self.observer.violations.lock().unwrap())
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(self.take_violations(), [""; 0], "the storage was accessed on an executor's thread");
        }
    }
}

/// Returns a client-only node 2, whose requests time out soon, and the node 1 that has all partitions and coordinators.
#[cfg(feature = "slow-tests")]
pub(super) fn client_and_leader(network: &InProcessNetwork) -> (Log, Log) {
    let leader = start_leader(&Arc::default(), network);
    let config = cluster_config().request_timeout(std::time::Duration::from_secs(3));
    let client = Log::builder("/log").storage(MemoryStorage::new(1).shared());
    let client = client.cluster(NodeId(2), config, network.join(NodeId(2))).client_only(true).open().unwrap();
    (client, leader)
}

fn cluster_config() -> ClusterConfig {
    ClusterConfig::new("test", [NodeId(1)]).session_timeout(WATCHDOG)
}

fn start_leader(observer: &Arc<Observer>, network: &InProcessNetwork) -> Log {
    let storage = MemoryStorage::new(1);
    Log::builder("/log").storage(storage.shared()).format(NodeId(1), &cluster_config()).unwrap();
    let leader = observer.in_memory(&storage).cluster(NodeId(1), cluster_config(), network.join(NodeId(1)));
    let leader = leader.open().unwrap();
    leader.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
    leader
}
