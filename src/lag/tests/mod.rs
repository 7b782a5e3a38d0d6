//! Shared fixture for the lag and monitor tests.

mod alerts;
mod compute;
mod idle_groups;
#[cfg(feature = "metrics")]
mod metrics;
mod queries;
mod retention_hold;

use std::sync::Arc;
use std::time::Duration;

use super::{GroupLag, LagAlert, LagMonitor, LagMonitorBuilder, MonitorRegistry, group_lag};
use crate::clock::{Clock, ManualClock};
use crate::config::{Retention, TopicConfig};
use crate::error::Result;
use crate::group::state_machine::OffsetAndMetadata;
use crate::metadata::internal_topics::STANDALONE_PARTITIONS;
use crate::metadata::state_machine::{Command, OFFSETS_TOPIC};
use crate::node::Node;
use crate::partition::Partition;
use crate::record::builder::{BatchBuilder, Record};
use crate::state_machine::partition_for::partition_for;
use crate::storage::{Fault, MemoryStorage, OperationKind};
use crate::types::{LeaderEpoch, Offset, Timestamp, TopicPartition};
use crate::util::sync::Mutex;

const START_TIME_MS: i64 = 1_000_000;
/// Size of one batch written by [`Fixture::append`], and so of each single-record segment.
const BATCH_BYTES: u64 = 970;
const SECOND: Duration = Duration::from_secs(1);
const MILLISECOND: Duration = Duration::from_millis(1);

/// An in-memory node with a manual clock and no background threads.
struct Fixture {
    clock: Arc<ManualClock>,
    storage: MemoryStorage,
    node: Arc<Node>,
    monitors: Arc<MonitorRegistry>,
    alerts: Arc<Mutex<Vec<LagAlert>>>,
}

fn open_node(storage: &MemoryStorage, clock: &Arc<ManualClock>) -> Arc<Node> {
    Node::with_storage(storage, Arc::clone(clock) as _)
}

impl Fixture {
    fn new() -> Self {
        let storage = MemoryStorage::new(1);
        let clock = Arc::new(ManualClock::at(Timestamp(START_TIME_MS)));
        let node = open_node(&storage, &clock);
        Self { node, clock, storage, monitors: Arc::default(), alerts: Arc::new(Mutex::new(Vec::new())) }
    }

    fn reopen(self) -> Self {
        self.node.close().unwrap();
        Self { node: open_node(&self.storage, &self.clock), monitors: Arc::default(), ..self }
    }

    /// Creates a topic whose segments each hold one record from [`Fixture::append`].
    fn create_topic(&self, name: &str, partitions: u32, retention: Retention) {
        let config = TopicConfig::new().partitions(partitions).segment_bytes(1_000).max_segment_age(None);
        self.create_topic_with(name, config.retention(retention));
    }

    fn create_topic_with(&self, name: &str, config: TopicConfig) {
        let id = self.node.env().new_topic_id();
        self.node
            .admin()
            .execute(name, Command::CreateTopic { name: name.to_owned(), id, config, assignments: Vec::new() })
            .unwrap();
    }

    fn grow_topic(&self, name: &str, total: u32) {
        let command = Command::AddPartitions { name: name.to_owned(), total, assignments: Vec::new() };
        self.node.admin().execute(name, command).unwrap();
    }

    fn partition(&self, topic: &str, partition: u32) -> Partition {
        self.node.local_topics().get(topic).unwrap().partition(partition).unwrap().clone()
    }

    /// Appends 900-byte records with the current timestamp, one per batch.
    fn append(&self, topic: &str, partition: u32, records: u64) {
        let value = [b'x'; 900];
        for _ in 0..records {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new(&value).timestamp(self.clock.wall())).unwrap();
            self.partition(topic, partition).append(&mut batch).unwrap().wait().unwrap();
        }
    }

    fn commit(&self, group: &str, topic: &str, partition: u32, offset: u64) {
        let committed = OffsetAndMetadata {
            offset: Offset(offset),
            leader_epoch: None,
            metadata: String::new(),
            negative_offset: None,
            known_reset: None,
        };
        self.node
            .groups()
            .commit_offsets(group, None, (vec![(topic_partition(topic, partition), committed)], &[]), None)
            .unwrap();
    }

    fn commit_with_epoch(&self, group: &str, topic: &str, partition: u32, offset: u64, epoch: LeaderEpoch) {
        let committed = OffsetAndMetadata {
            offset: Offset(offset),
            leader_epoch: Some(epoch),
            metadata: String::new(),
            negative_offset: None,
            known_reset: None,
        };
        self.node
            .groups()
            .commit_offsets(group, None, (vec![(topic_partition(topic, partition), committed)], &[]), None)
            .unwrap();
    }

    /// Returns the `__consumer_offsets` partition that stores `group`.
    fn offsets_partition(&self, group: &str) -> Partition {
        self.partition(OFFSETS_TOPIC, partition_for(group, STANDALONE_PARTITIONS))
    }

    /// Makes the group's coordinator unavailable by failing the fsync of a commit.
    fn poison_coordinator(&self, group: &str) {
        let is_offsets_topic = |path: &std::path::Path| path.to_string_lossy().contains("__consumer_offsets");
        self.storage.fail_when(move |operation| {
            (operation.kind == OperationKind::Sync && is_offsets_topic(&operation.path)).then_some(Fault::SyncFailure)
        });
        let committed = OffsetAndMetadata {
            offset: Offset(0),
            leader_epoch: None,
            metadata: String::new(),
            negative_offset: None,
            known_reset: None,
        };
        let result = self.node.groups().commit_offsets(
            group,
            None,
            (vec![(topic_partition("nothing", 0), committed)], &[]),
            None,
        );
        assert!(result.is_err());
    }

    fn monitor_builder(&self) -> LagMonitorBuilder {
        let alerts = Arc::clone(&self.alerts);
        let builder = LagMonitorBuilder::new(Arc::clone(&self.node), Arc::clone(&self.monitors));
        builder.on_alert(move |alert| alerts.lock().push(alert.clone()))
    }

    fn start_monitor(&self) -> LagMonitor {
        self.monitor_builder().start().unwrap()
    }

    /// Advances the clock by `time`, running scheduled tasks after each `step`.
    fn advance(&self, time: Duration, step: Duration) {
        for _ in 0..time.as_millis() / step.as_millis() {
            self.clock.advance(step);
            self.node.scheduler().tick();
        }
    }

    /// Drains the recorded alerts and returns the kind and partition of each.
    fn take_alerts(&self) -> Vec<String> {
        let alerts = std::mem::take(&mut *self.alerts.lock());
        alerts.iter().map(|alert| format!("{} {}", alert.kind(), alert.partition())).collect()
    }

    fn lag(&self, group: &str) -> Result<GroupLag> {
        group_lag(&self.node, &self.monitors, group)
    }
}

fn topic_partition(topic: &str, partition: u32) -> TopicPartition {
    TopicPartition { topic: topic.to_owned(), partition }
}

fn retention_secs(seconds: u64) -> Retention {
    Retention::forever().age(Duration::from_secs(seconds))
}
