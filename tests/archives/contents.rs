//! The expected contents of a standalone log or a cluster.

use std::time::Duration;

use serde_json::{Map, Value, json};
use taffrail::clock::Clock;
use taffrail::config::GroupConfig;
use taffrail::consumer::CommittedOffset;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, LogBuilder, Offset, Record, Retention, TopicConfig, TopicPartition};

use crate::archive::Archive;
use crate::rows::{ExpectedPartition, array, object};

const NEW_TOPIC: &str = "after-upgrade";
const NEW_GROUP: &str = "after-upgrade";
const SNAPSHOT_FILE: &str = "/log/__taffrail_metadata-0/snapshot.taffrail";

/// The settings whose defaults have changed since the archives were written, with their values now.
const NEW_DEFAULTS: [(&str, &str); 3] =
    [("retention.ms", "-1"), ("delete.retention.ms", "9223372036854775807"), ("taffrail.durability", "sync")];

/// The nodes that hold the contents.
pub(crate) trait Nodes {
    /// Returns the log of each running node. The clients use the first.
    fn logs(&self) -> Vec<Log>;

    fn clock(&self) -> &dyn Clock;

    /// Lets virtual time pass.
    fn run_for(&self, duration: Duration);

    fn run_until(&self, description: &str, condition: &dyn Fn() -> bool) {
        let mut waited = Duration::ZERO;
        while !condition() {
            assert!(waited < Duration::from_secs(120), "timed out waiting until {description}");
            let step = Duration::from_millis(10) + waited / 4;
            self.run_for(step);
            waited += step;
        }
    }
}

pub(crate) struct Contents {
    /// `None` if the entry has none.
    cluster_id: Option<String>,
    topics: Vec<Topic>,
    /// `false` if the entry does not list the topics.
    has_all_topics: bool,
    /// The committed offsets, by group and partition.
    groups: Map<String, Value>,
    open_transactions: Vec<String>,
    /// Whether the archive tests that offsets do not expire too early.
    tests_offset_expiry: bool,
}

struct Topic {
    name: String,
    id: Option<String>,
    replicas: Option<u64>,
    settings: Value,
    partitions: Vec<(TopicPartition, ExpectedPartition)>,
}

impl Topic {
    fn new(name: &str, entry: &Value) -> Self {
        let is_compacted =
            entry["settings"]["cleanup.policy"].as_str().is_some_and(|policy| policy.contains("compact"));
        let mut partitions = Vec::new();
        for (index, partition) in (0..).zip(array(&entry["partitions"])) {
            let expected = ExpectedPartition::new(format!("{name}-{index}"), partition, is_compacted);
            partitions.push(((name, index).into(), expected));
        }
        let id = entry["id"].as_str().map(str::to_owned);
        Self {
            name: name.to_owned(),
            id,
            replicas: entry["replicas"].as_u64(),
            settings: entry["settings"].clone(),
            partitions,
        }
    }

    fn check_description(&self, log: &Log) {
        let name = &self.name;
        let description = log.describe_topic(name).expect(name);
        assert!(!description.imported, "{name} has lost its settings");
        assert!(description.unavailable.is_empty(), "{name} has unavailable partitions: {:?}", description.unavailable);
        assert_eq!(description.config.get_partitions() as usize, self.partitions.len(), "partitions of {name}");
        if let Some(id) = &self.id {
            assert_eq!(description.id.to_string(), *id, "id of {name}");
        }
        if let Some(replicas) = self.replicas {
            for state in &description.assignments {
                assert_eq!(state.replicas.len() as u64, replicas, "replicas of {name}");
            }
        }
        // A later version may list further settings, and omits those that have become its default.
        let settings = description.config.settings();
        for (key, expected) in object(&self.settings) {
            let expected = expected.as_str().unwrap();
            let default = NEW_DEFAULTS.iter().find(|(name, _)| name == key).map(|(_, value)| *value);
            let actual = settings.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str());
            assert_eq!(actual.or(default), Some(expected), "{key} of {name}");
        }
    }
}

impl Contents {
    pub(crate) fn new(archive: &Archive) -> Self {
        let entry = &archive.expected;
        let mut topics = Vec::new();
        for (name, topic) in object(&entry["topics"]) {
            topics.push(Topic::new(name, topic));
        }
        let mut open_transactions = Vec::new();
        for id in array(&entry["open_transactions"]) {
            open_transactions.push(id.as_str().unwrap().to_owned());
        }
        Self {
            cluster_id: entry["cluster_id"].as_str().map(str::to_owned),
            topics,
            has_all_topics: !entry["topics"].is_null(),
            groups: entry["groups"].as_object().cloned().unwrap_or_default(),
            open_transactions,
            tests_offset_expiry: !entry["open_at"].is_null(),
        }
    }

    /// Accepts any ids for the cluster and its topics, because a restore from a bucket chooses new ones.
    pub(crate) fn forget_ids(&mut self) {
        self.cluster_id = None;
        for topic in &mut self.topics {
            topic.id = None;
        }
    }

    /// Returns the function that applies the settings with which the archive must be opened.
    pub(crate) fn configure(&self) -> fn(LogBuilder) -> LogBuilder {
        if self.tests_offset_expiry {
            |builder| builder.groups(GroupConfig::new().offsets_retention(Duration::from_secs(7 * 86_400)))
        } else {
            |builder| builder
        }
    }

    /// Gives a log that has just been opened the time to remove expired offsets, if the archive tests that.
    pub(crate) fn wait_for_offset_expiry(&self, nodes: &dyn Nodes) {
        if self.tests_offset_expiry {
            nodes.run_for(Duration::from_secs(20 * 60));
        }
    }

    /// Checks everything, and aborts the open transactions.
    pub(crate) fn check(&mut self, nodes: &dyn Nodes) {
        check_health(nodes);
        let log = &nodes.logs()[0];
        if let Some(id) = &self.cluster_id {
            assert_eq!(log.cluster_id(), *id, "cluster id");
        }
        if self.has_all_topics {
            let mut unexpected = log.list_topics().unwrap();
            unexpected.retain(|name| self.topics.iter().all(|topic| topic.name != *name));
            assert!(unexpected.is_empty(), "unexpected topics: {unexpected:?}");
        }
        self.abort_open_transactions(nodes);
        for topic in &self.topics {
            topic.check_description(log);
            for (name, expected) in &topic.partitions {
                let fetch = |offset, options| Ok(log.fetch(name, offset, options)?.0);
                expected.check_uncommitted(&fetch);
                expected.check_committed(&fetch);
            }
        }
        let (actual, expected) = (Value::Object(committed_offsets(log)), Value::Object(self.groups.clone()));
        assert!(actual == expected, "the committed offsets are {actual}, not {expected}");
        check_health(nodes);
    }

    /// Checks the records in each replica. [`Self::check`] reads only those of the leaders.
    pub(crate) fn check_replicas(&self, nodes: &dyn Nodes) {
        for log in nodes.logs() {
            for (name, expected) in self.topics.iter().flat_map(|topic| &topic.partitions) {
                // A node need not have a replica.
                let Ok(replica) = log.partition(name) else { continue };
                let has_caught_up = || replica.high_watermark() >= expected.high_watermark;
                nodes.run_until(&format!("a replica of {name} has caught up"), &has_caught_up);
                expected.check_uncommitted(&|offset, options| replica.read(offset, options));
                expected.check_committed(&|offset, options| replica.read(offset, options));
            }
        }
    }

    /// The log may have aborted them already: when it was closed, when it was opened, or when their leases expired. If
    /// it has committed or forgotten one instead, `ReadCommitted` will return too many records or stop early.
    fn abort_open_transactions(&mut self, nodes: &dyn Nodes) {
        if self.open_transactions.is_empty() {
            return;
        }
        for id in std::mem::take(&mut self.open_transactions) {
            let producer = nodes.logs()[0].transactional_producer(id.as_str()).open().expect(&id);
            assert!(producer.epoch().0 > 0, "the coordinator has forgotten the transactional id {id}");
            producer.close().expect(&id);
        }
        self.wait_for_markers(nodes);
    }

    fn has_open_transaction(&self, nodes: &dyn Nodes) -> bool {
        let logs = nodes.logs();
        for (name, _) in self.topics.iter().flat_map(|topic| &topic.partitions) {
            for log in &logs {
                // A node need not have a replica.
                let Ok(replica) = log.partition(name) else { continue };
                if replica.last_stable_offset() < replica.log_end_offset() {
                    return true;
                }
            }
        }
        false
    }

    /// Waits until all transactions have ended, and adds their markers to the expected high watermarks.
    fn wait_for_markers(&mut self, nodes: &dyn Nodes) {
        nodes.run_until("the transactions have ended", &|| !self.has_open_transaction(nodes));
        let log = &nodes.logs()[0];
        for (name, expected) in self.topics.iter_mut().flat_map(|topic| &mut topic.partitions) {
            if expected.has_transactions {
                let high_watermark = log.high_watermark(&*name).expect(&expected.name);
                assert!(high_watermark >= expected.high_watermark, "the high watermark of {name} has decreased");
                expected.high_watermark = high_watermark;
            }
        }
    }

    /// Creates a topic, appends a record to each partition, commits a transaction, and commits offsets.
    pub(crate) fn write_more(&mut self, nodes: &dyn Nodes) {
        let log = &nodes.logs()[0];
        let id = log.create_topic(NEW_TOPIC, new_topic_config(nodes)).unwrap();
        let empty = json!({ "log_start": 0, "high_watermark": 0 });
        let entry = json!({ "id": id.to_string(), "settings": { "retention.ms": "-1" }, "partitions": [empty] });
        self.topics.push(Topic::new(NEW_TOPIC, &entry));

        let now = nodes.clock().wall();
        let record =
            |name: &TopicPartition, value| Record::new(value).key("new").partition(name.partition).timestamp(now);
        let producer = log.producer().open().unwrap();
        let mut deliveries = Vec::new();
        for (name, _) in self.writable_partitions() {
            deliveries.push(producer.send(&name.topic, record(name, "plain")).unwrap());
        }
        producer.close().unwrap();
        for ((_, expected), delivery) in self.writable_partitions().into_iter().zip(deliveries) {
            let metadata = delivery.wait().expect(&expected.name);
            expected.push(metadata.offset, metadata.timestamp.0, "new", "plain");
        }

        let mut producer = log.transactional_producer("after-upgrade").open().unwrap();
        let transaction = producer.begin().unwrap();
        let mut deliveries = Vec::new();
        for (name, _) in self.writable_partitions() {
            deliveries.push(transaction.send(&name.topic, record(name, "transactional")).unwrap());
        }
        transaction.commit().unwrap();
        producer.close().unwrap();
        for ((_, expected), delivery) in self.writable_partitions().into_iter().zip(deliveries) {
            let metadata = delivery.wait().expect(&expected.name);
            expected.push(metadata.offset, metadata.timestamp.0, "new", "transactional");
            expected.has_transactions = true;
        }
        self.wait_for_markers(nodes);

        // An old group must keep its other offsets. One that still has members would reject the commit.
        let has_no_members = |group: &&String| log.describe_group(group).expect(group).members.is_empty();
        let old_group = self.groups.keys().find(has_no_members).cloned();
        for group in old_group.into_iter().chain([NEW_GROUP.to_owned()]) {
            self.commit_offset(nodes, group);
        }
        check_health(nodes);
    }

    /// Returns the partitions whose retention will not delete a new record.
    fn writable_partitions(&mut self) -> Vec<&mut (TopicPartition, ExpectedPartition)> {
        let mut partitions = Vec::new();
        for topic in &mut self.topics {
            if topic.settings["retention.ms"] == "-1" {
                partitions.extend(&mut topic.partitions);
            }
        }
        partitions
    }

    fn commit_offset(&mut self, nodes: &dyn Nodes, group: String) {
        let log = &nodes.logs()[0];
        let before = nodes.clock().wall();
        log.commit_offset(&group, (NEW_TOPIC, 0), CommittedOffset::from(Offset(1)).metadata("new")).expect(&group);
        let offsets = log.describe_group(&group).expect(&group).offsets;
        let time = offsets.iter().find(|entry| entry.partition.topic == NEW_TOPIC).expect(&group).timestamp;
        assert!(time >= before, "the commit of {group} has an old time");
        let commits = self.groups.entry(group).or_insert(Value::Null);
        commits[format!("{NEW_TOPIC}-0")] = json!([1, "new", null, time.0]);
    }
}

fn new_topic_config(nodes: &dyn Nodes) -> TopicConfig {
    let replicas = u32::try_from(nodes.logs().len()).unwrap();
    TopicConfig::new().replication_factor(replicas).retention(Retention::forever())
}

/// Changes the metadata until each of `disks` has another snapshot than before.
pub(crate) fn write_metadata_snapshot(nodes: &dyn Nodes, disks: &[MemoryStorage]) {
    let log = &nodes.logs()[0];
    let before: Vec<_> = disks.iter().map(|disk| disk.contents(SNAPSHOT_FILE)).collect();
    for change in 0..2000 {
        log.set_topic_config(NEW_TOPIC, new_topic_config(nodes).max_message_bytes(100_000 + change)).unwrap();
        if disks.iter().zip(&before).all(|(disk, before)| disk.contents(SNAPSHOT_FILE) != *before) {
            return;
        }
    }
    panic!("a node has written no metadata snapshot");
}

/// Checks that no node reports a problem.
pub(crate) fn check_health(nodes: &dyn Nodes) {
    for log in nodes.logs() {
        let errors = [log.background_errors(), log.group_load_errors()].concat();
        if let Some(error) = errors.first() {
            panic!("background error: {error}");
        }
        assert!(log.recovery_problems().is_empty(), "recovery problems: {:?}", log.recovery_problems());
        assert!(log.absent_partitions().is_empty(), "absent partitions: {:?}", log.absent_partitions());
    }
}

/// Checks that no directory has been set aside.
pub(crate) fn check_no_strays(disk: &MemoryStorage) {
    for path in disk.paths() {
        assert!(!path.to_string_lossy().contains("-stray"), "{} was set aside", path.display());
    }
}

/// Returns the committed offsets in the form of the field `groups`.
fn committed_offsets(log: &Log) -> Map<String, Value> {
    let mut groups = Map::new();
    for group in log.list_groups().unwrap() {
        for entry in log.describe_group(&group.name).expect(&group.name).offsets {
            let CommittedOffset { offset, metadata, leader_epoch, .. } = entry.committed;
            let commits = groups.entry(group.name.clone()).or_insert(Value::Null);
            commits[entry.partition.to_string()] =
                json!([offset.0, metadata, leader_epoch.map(|epoch| epoch.0), entry.timestamp.0]);
        }
    }
    groups
}
