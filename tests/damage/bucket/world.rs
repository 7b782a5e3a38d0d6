//! Executes a plan.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use fastrand::Rng;
use taffrail::cluster::DataLoss;
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::{CleanupPolicy, Result, Retention, TopicConfig};

use super::census::{Census, directory_of};
use super::exemptions;
use super::formats::{Record, Records};
use super::nodes::{Nodes, SECOND};
use super::oracle::Oracle;
use super::plan::{DiskFault, Fault, Layout, Objects, Plan, Step, Topic, Who};
use super::store::{Connection, Contents, Sighting, Store, kind_of};
use crate::damage::{batch_ranges, is_segment};
use crate::plan::Stop;
use crate::trace;

/// Long enough for a leader to reach its followers.
pub(super) const MOMENT: Duration = Duration::from_millis(20);
/// The time from a response of the store to the request that follows from it.
const REQUEST_DELAY: Duration = Duration::from_millis(2);
/// A tiered topic that no step changes. Groups commit offsets of it.
pub(super) const INPUT: &str = "input";
pub(super) const INPUT_RECORDS: u64 = 5;

#[derive(Default)]
struct Snapshot {
    disks: BTreeMap<u32, MemoryStorage>,
    objects: Contents,
    records: Records,
}

/// What was replaced with an old copy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rollback {
    /// The metadata is current, so changes to the topic apply to all of its uploads.
    AllReplicas,
    Metadata,
}

pub(super) struct World<'a> {
    pub(super) plan: &'a Plan,
    pub(super) rng: Rng,
    pub(super) store: Store,
    pub(super) nodes: Nodes,
    pub(super) oracle: Oracle,
    /// Every record that was sent to a user topic, by its timestamp, with its offset if it was acknowledged.
    pub(super) sent: BTreeMap<i64, (Record, Option<u64>)>,
    /// After a rollback, only a restore may be able to continue the log.
    pub(super) rollback: Option<Rollback>,
    /// Whether an operator has continued the partition without its manifest, beside its old objects.
    pub(super) has_started_over: bool,
    /// Whether the latest attach has failed, and has asked for an acknowledgement of corruption.
    pub(super) attach_needs_acknowledgement: bool,
    pub(super) reported_losses: Vec<DataLoss>,
    snapshot: Snapshot,
}

impl<'a> World<'a> {
    pub(super) fn new(plan: &'a Plan) -> Self {
        let store = Store::new(plan.topic);
        Self {
            plan,
            rng: Rng::with_seed(!plan.seed),
            nodes: Nodes::new(plan, &store),
            store,
            oracle: Oracle::new(plan.topic),
            sent: BTreeMap::new(),
            rollback: None,
            has_started_over: false,
            attach_needs_acknowledgement: false,
            reported_losses: Vec::new(),
            snapshot: Snapshot::default(),
        }
    }

    pub(super) fn run(&mut self) {
        self.create_topics();
        for step in &self.plan.steps {
            self.step(*step);
        }
        self.end();
    }

    pub(super) fn topic_config(&self, topic: Topic) -> TopicConfig {
        let mut config = TopicConfig::new().retention(Retention::forever()).segment_bytes(400);
        if let Layout::Cluster { replicas, .. } = self.plan.layout
            && self.nodes.is_cluster()
        {
            config = config.replication_factor(replicas).min_insync_replicas(replicas / 2 + 1);
        }
        if topic == Topic::Compacted {
            config = config.cleanup_policy(CleanupPolicy::Compact).set("delete.retention.ms", "2000").unwrap();
        }
        config.remote_storage(true).upload_interval(SECOND)
    }

    fn create_topics(&mut self) {
        let log = self.nodes.running[&0].clone();
        log.create_topic(INPUT, self.topic_config(Topic::Plain)).unwrap();
        let mut producer = log.producer().idempotent(false).open().unwrap();
        for _ in 0..INPUT_RECORDS {
            drop(producer.send(INPUT, taffrail::Record::new("")).unwrap());
        }
        producer.flush().unwrap();
        if self.plan.topic != Topic::Offsets {
            log.create_topic(self.plan.topic.name(), self.topic_config(self.plan.topic)).unwrap();
        }
    }

    pub(super) fn step(&mut self, step: Step) {
        trace(format_args!("{step:?} (leader {:?})", self.nodes.leader()));
        match step {
            Step::Wait { seconds } => self.wait(seconds),
            Step::Snapshot => self.take_snapshot(),
            Step::DamageBucket(objects, fault) => self.damage_bucket(objects, fault),
            Step::RecoverObjects => {
                self.store.recover_objects();
                self.accept_damage();
            }
            Step::StartOutage => self.store.set_connection(Connection::Down),
            Step::LoseReplies => self.store.set_connection(Connection::LosesReplies),
            Step::EndOutage => self.store.set_connection(Connection::Up),
            Step::DamageDisks(who, how, fault) => {
                let nodes = self.nodes.select(who);
                self.stop(&nodes, how);
                self.damage_disks(&nodes, fault);
            }
            Step::FlipBatch(who) => {
                let required = self.oracle.required.clone();
                self.damage_disks(&self.nodes.select(who), DiskFault::FlippedBatch);
                self.oracle.corrupt_before_commit = &required - &self.oracle.required;
            }
            Step::Stop(who, how) => self.stop(&self.nodes.select(who), how),
            Step::Start => self.start(),
            Step::StartAndCrash => self.start_and_crash(),
            Step::Repair => self.repair(),
            Step::Rehearse => self.rehearse(),
            Step::TakeOver => self.take_over(),
            _ => self.use_log(step),
        }
        self.check();
    }

    fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.nodes.run_for(SECOND);
            self.check();
        }
    }

    pub(super) fn census(&self) -> Census {
        Census::take(self.plan.topic, &self.nodes.disks(), &self.store)
    }

    pub(super) fn check(&mut self) {
        let mut announced = self.store.sightings();
        announced.retain(|seen| Some(seen.node) == self.nodes.leader() && self.nodes.running.contains_key(&seen.node));
        self.nodes.run_for(MOMENT);
        self.acknowledge_elections();
        if !self.oracle.announced.is_empty() {
            // The log can rewrite an outdated object.
            let damaged = self.store.damaged_keys();
            self.oracle.announced.retain(|seen| damaged.contains(&seen.key));
        }
        let census = self.census();
        let mut sightings = self.store.sightings();
        sightings.retain(|seen| !self.has_expired(seen, &census));
        self.oracle.check(&census, &sightings);
        announced.retain(|seen| !self.has_expired(seen, &census));
        self.oracle.announced = announced;
        if let Some(Ok(leader)) = self.nodes.leader_log().map(|log| log.partition(self.name()))
            && self.leader_has_latest_tier()
        {
            self.oracle.adopt_below(leader.tiered_offset().unwrap_or_default().0);
        }
    }

    /// Returns whether the damage that a node has seen affects only records below the start of the log.
    fn has_expired(&self, seen: &Sighting, census: &Census) -> bool {
        let (Some(written), Some(current)) = (self.store.written(&seen.key), self.store.object(&seen.key)) else {
            return false;
        };
        let log_start = census.offsets.as_ref().map_or(0, |offsets| offsets.start);
        kind_of(&seen.key) == "data" && exemptions::damage_has_expired(&written, &current, log_start)
    }

    /// An old copy of the log can have an earlier topic of the same name.
    fn leader_has_latest_tier(&self) -> bool {
        let (Some(leader), Some(prefix)) = (self.nodes.leader(), self.store.prefixes().pop()) else { return false };
        let name = format!("tier-{}", prefix.split('/').next().unwrap());
        self.nodes.disk(leader).paths().iter().any(|path| path.to_str().unwrap().contains(&name))
    }

    /// Returns whether a node's replica belongs to the tier with this prefix. A former tier does not count.
    pub(super) fn is_in_tier(&self, node: u32, prefix: &str) -> bool {
        let name = format!("/tier-{}", prefix.split('/').next().unwrap());
        self.nodes.disk(node).paths().iter().any(|path| path.to_str().unwrap().contains(&name))
    }

    pub(super) fn accept_damage(&mut self) {
        let before = self.oracle.census.clone();
        self.oracle.accept(self.census());
        self.oracle.corrupt_before_commit.clear();
        let mut required = self.oracle.required.clone();
        required.retain(|record| !exemptions::lost_before_upload(&self.oracle, record));
        required.retain(|record| !exemptions::forgotten_everywhere(&self.oracle, record));
        required.retain(|record| !exemptions::beyond_replication(&self.oracle, record, &before));
        self.oracle.required = required;
    }

    fn take_snapshot(&mut self) {
        self.snapshot = Snapshot {
            disks: self.nodes.disks().into_iter().map(|(node, disk)| (node, disk.snapshot())).collect(),
            objects: self.store.objects(),
            records: self.oracle.census.local.values().flatten().chain(&self.oracle.uploaded).copied().collect(),
        };
    }

    fn stop(&mut self, nodes: &[u32], stop: Stop) {
        for node in nodes {
            self.nodes.stop(*node, stop);
        }
        if stop == Stop::PowerLoss {
            self.accept_damage();
        }
        self.check();
    }

    fn start(&mut self) {
        for node in self.nodes.stopped() {
            report(self.nodes.start(node));
        }
        // Some commands should come before the log has reached the store, and others after it.
        let seconds = self.rng.choice([0, 1, 4]).unwrap();
        self.wait(seconds);
    }

    fn start_and_crash(&mut self) {
        let nodes = self.nodes.stopped();
        for node in &nodes {
            report(self.nodes.start(*node));
            let disk = self.nodes.disk(*node);
            disk.kill_at(disk.operation_count() + self.rng.u64(..150));
        }
        self.nodes.run_for(2 * SECOND);
        self.stop(&nodes, Stop::Kill);
    }

    /// Returns whether a running replica is still empty, although the partition is not.
    fn has_yet_to_copy(&self, node: u32) -> bool {
        let Some(log) = self.nodes.running.get(&node) else { return false };
        let replica = log.raw_partition(self.plan.topic.name(), 0);
        !self.oracle.required.is_empty() && replica.is_ok_and(|replica| replica.log_end_offset().0 == 0)
    }

    /// Returns the nodes that have segments of the partition, although the running controller assigns it to others.
    fn unassigned_replicas(&self) -> Vec<u32> {
        let controller = self.nodes.running.get(&0).filter(|_| self.nodes.is_cluster());
        let Some(Ok(states)) = controller.map(|log| log.partition_states(self.plan.topic.name())) else {
            return Vec::new();
        };
        let is_assigned = |node: u32| states[0].replicas.iter().any(|replica| replica.0 == node);
        self.oracle.census.local.keys().copied().filter(|node| !is_assigned(*node)).collect()
    }

    fn damage_bucket(&mut self, objects: Objects, fault: Fault) {
        self.store.damage(objects, fault, &self.snapshot.objects, &mut self.rng);
        self.accept_damage();
        self.nodes.run_for(REQUEST_DELAY);
        if exemptions::deletion_was_under_way(self.store.first_request_after_damage()) {
            self.accept_damage();
        }
    }

    fn damage_disks(&mut self, nodes: &[u32], fault: DiskFault) {
        // The snapshot of a cluster does not fit the log that has replaced it.
        if fault == DiskFault::OldDisk && self.snapshot.disks.len() != self.nodes.select(Who::Everyone).len() {
            return;
        }
        let directory = directory_of(self.plan.topic);
        let resembles_compaction = self.plan.topic != Topic::Plain
            && matches!(fault, DiskFault::MissingSegment | DiskFault::ShortenedSegment)
            && nodes.iter().any(|node| exemptions::loss_resembles_compaction(&self.nodes.disk(*node), &directory));
        let is_alike = self.rng.bool();
        for node in nodes.iter().copied() {
            let rng = &mut if is_alike { self.rng.clone() } else { self.rng.fork() };
            match fault {
                DiskFault::EmptyDisk => self.nodes.replace_disk(node, MemoryStorage::new(self.rng.u64(..))),
                DiskFault::OldDisk => self.nodes.replace_disk(node, self.snapshot.disks[&node].snapshot()),
                _ => damage_partition(&self.nodes.disk(node), &directory, fault, rng),
            }
        }
        if matches!(fault, DiskFault::OldDisk | DiskFault::EmptyDisk | DiskFault::MissingDirectory) {
            self.oracle.has_forgotten_uploads = true;
        }
        let affects_all_replicas =
            self.oracle.census.local.keys().all(|node| nodes.contains(node) || self.has_yet_to_copy(*node));
        self.accept_damage();
        if fault == DiskFault::OldDisk {
            self.oracle.moved_replicas = self.unassigned_replicas();
        }
        if resembles_compaction {
            self.oracle.release(|record, census| !census.is_available(record));
        }
        if (fault == DiskFault::OldDisk && affects_all_replicas)
            || (fault == DiskFault::EmptyDisk && nodes.contains(&0))
        {
            let rollback = if nodes.contains(&0) { Rollback::Metadata } else { Rollback::AllReplicas };
            self.rollback = self.rollback.max(Some(rollback));
            self.oracle.foreign = self.oracle.census.listed.clone();
            if fault == DiskFault::OldDisk {
                self.oracle.foreign.retain(|record| !self.snapshot.records.contains(record));
            }
            self.oracle.release(exemptions::given_up_by_repair);
        }
    }
}

fn damage_partition(disk: &MemoryStorage, directory: &Path, fault: DiskFault, rng: &mut Rng) {
    let Ok(entries) = disk.list(directory) else { return };
    let mut paths: Vec<_> = entries.iter().map(|entry| directory.join(&entry.name)).collect();
    if fault == DiskFault::MissingDirectory {
        for path in paths {
            disk.remove(&path).unwrap();
        }
        disk.remove_directory(directory).unwrap();
        return disk.sync_directory(directory.parent().unwrap()).unwrap();
    }
    paths.retain(|path| is_segment(path) != (fault == DiskFault::MissingFile));
    paths.sort();
    let Some(path) = rng.choice(paths) else { return };
    trace(format_args!("    {} is affected", path.display()));
    let bytes = disk.contents(&path).unwrap();
    match (fault, rng.choice(batch_ranges(&bytes))) {
        (DiskFault::MissingSegment | DiskFault::MissingFile, _) => disk.remove(&path).unwrap(),
        (DiskFault::FlippedBatch, Some(batch)) => disk.flip_bit(&path, batch.end as u64 - rng.u64(1..9), 0).unwrap(),
        (_, Some(batch)) => disk.set_contents(&path, &bytes[..batch.start + 30 * rng.usize(..2)]).unwrap(),
        (_, None) => {}
    }
    disk.sync_directory(directory).unwrap();
}

/// Traces the result of a call that damage may cause to fail.
pub(super) fn report<T: Debug>(result: Result<T>) -> Option<T> {
    match &result {
        Ok(value) => trace(format_args!("    returns {value:?}")),
        Err(error) => trace(format_args!("    fails: {error}")),
    }
    result.ok()
}
