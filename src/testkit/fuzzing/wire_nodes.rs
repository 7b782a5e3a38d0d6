//! The logs whose server is fuzzed. They run on the calling thread, in memory and with a manual clock.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use crate::clock::{ManualClock, MonotonicTime};
use crate::cluster::transport::InProcessNetwork;
use crate::config::{ClusterConfig, TopicConfig};
use crate::error::Error;
use crate::log::{Log, LogBuilder};
use crate::metadata::state_machine::Command;
use crate::storage::{Fault, MemoryStorage};
use crate::types::NodeId;

pub(super) const CLUSTER_ID: &str = "c";
pub(super) const TOPIC: &str = "t";

/// The storage fails after this many operations, which bounds the time that creating partitions can take.
const MAX_STORAGE_OPERATIONS: u64 = 20_000;
const STEP: Duration = Duration::from_millis(20);
const MAX_STEPS: usize = 100;

/// A standalone log or the nodes of a cluster, with the topic [`TOPIC`].
#[derive(Default)]
pub(super) struct Nodes {
    clock: Arc<ManualClock>,
    logs: Vec<Log>,
}

impl Nodes {
    pub(super) fn standalone() -> Self {
        let mut nodes = Self::default();
        let log = nodes.builder(&limited_storage()).open().expect("the log should open");
        log.create_topic(TOPIC, TopicConfig::new()).expect("the topic should be created");
        nodes.logs.push(log);
        nodes
    }

    /// Starts three nodes, of which the first is the only voter.
    pub(super) fn cluster() -> Self {
        let mut nodes = Self::default();
        let network = InProcessNetwork::new();
        let config =
            ClusterConfig::new(CLUSTER_ID, [NodeId(0)]).offsets_topic_partitions(1).transaction_topic_partitions(1);
        for id in [0, 1, 2].map(NodeId) {
            let storage = limited_storage();
            if id == NodeId(0) {
                nodes.builder(&storage).format(id, &config).expect("the voter should be formatted");
            }
            let builder = nodes.builder(&storage).seed(id.0.into()).cluster(id, config.clone(), network.join(id));
            nodes.logs.push(builder.open().expect("the node should open"));
        }
        nodes.run_until(&mut || nodes.first().node().metadata().image().active_nodes().len() == nodes.logs.len());
        nodes.create_replicated_topic();
        nodes
    }

    pub(super) fn first(&self) -> &Log {
        &self.logs[0]
    }

    /// Runs the nodes until `is_done` returns `true`, but for at most [`MAX_STEPS`].
    pub(super) fn run_until(&self, is_done: &mut dyn FnMut() -> bool) {
        for _ in 0..MAX_STEPS {
            if is_done() {
                return;
            }
            self.clock.advance(STEP);
            for log in &self.logs {
                log.tick();
            }
        }
    }

    fn builder(&self, storage: &MemoryStorage) -> LogBuilder {
        Log::builder("/log")
            .storage(storage.shared())
            .clock(Arc::clone(&self.clock) as _)
            .seed(0)
            .background_threads(false)
            .disk_reserve_bytes(0)
            .advertised_address("host", 9092)
    }

    fn create_replicated_topic(&self) {
        let node = self.first().node();
        let config = TopicConfig::new().partitions(3).replication_factor(2);
        let command = Command::CreateTopic {
            name: TOPIC.to_owned(),
            id: node.env().new_topic_id(),
            config,
            assignments: Vec::new(),
        };
        let admin = node.admin();
        let mut creation = pin!(admin.execute_async(TOPIC, command, MonotonicTime(u64::MAX)));
        self.run_until(&mut || creation.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
        node.local_topics().get(TOPIC).expect("the topic should be created");
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        // A controlled shutdown would wait forever, because nothing runs the other nodes or the clock meanwhile.
        for log in &self.logs {
            let env = log.node().env();
            if env.cluster().is_some() {
                env.fail(Error::Internal { reason: "the input has ended" });
            }
        }
    }
}

fn limited_storage() -> MemoryStorage {
    let storage = MemoryStorage::new(0);
    storage.fail_from(MAX_STORAGE_OPERATIONS, Fault::Io);
    storage
}
