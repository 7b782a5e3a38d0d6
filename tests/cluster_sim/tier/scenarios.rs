//! Unclean elections, which the main model cannot follow, and stale leaders that outlast the main simulation's faults.
//!
//! A scenario runs on a small cluster of its own, in which node 0 is the only voter and runs the clients. Whatever
//! happens, an uploaded record must keep its offset and the outcome of its transaction.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::config::CleanupPolicy;
use taffrail::producer::Delivery;
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::StoreFault;
use taffrail::types::NodeId;
use taffrail::{Offset, Partition, Record, Result};

use super::actors::change_faults;
use super::ending::{DAY, restore};
use super::model::Store;
use super::plan::TierPlan;
use crate::committed_log::{Entry, read_committed, record_id};
use crate::model::SharedModel;
use crate::plan::{EVENTS, Plan, millis};
use crate::rng::Rng;
use crate::support::cluster::TestCluster;

const DATA_NODES: [u32; 3] = [1, 2, 3];
/// The time for which the store keeps failing while a scenario waits for something.
const FAULT_TIME: Duration = Duration::from_millis(700);
/// A download that has found the manifest unusable is repeated only after 30 s.
const TIME_LIMIT: Duration = Duration::from_secs(60);

/// Runs one of the scenarios for some seeds.
pub(crate) fn run(plan: Plan, tier: TierPlan, model: &SharedModel) {
    let mut rng = Rng::seeded(tier.seed);
    let (event, inject): (_, fn(&mut Scenario)) = match rng.below(8) {
        0 | 1 => ("unclean elections of tiered partitions", Scenario::elect_unclean_leaders),
        2 => ("stale leaders that reach the store", Scenario::depose_leader),
        _ => return,
    };
    model.lock().trace.count(event);
    model.lock().trace.log(format_args!("a new cluster suffers {event}"));
    let mut scenario = Scenario::start(plan, tier, model, rng);
    scenario.write();
    inject(&mut scenario);
    scenario.recover();
    scenario.check_no_orphans();
    scenario.check_records();
}

struct Scenario {
    cluster: TestCluster,
    store: Arc<Mutex<Store>>,
    /// Only its trace is used.
    model: SharedModel,
    rng: Rng,
    is_compacted: bool,
    /// The acknowledged records, by id.
    sent: Vec<Sent>,
    /// Every entry that was ever listed. It stays empty for a compacted partition, whose objects are replaced.
    uploaded: BTreeMap<Offset, Entry>,
    /// The tiered offset before the first unclean election, if there was one.
    tiered_before_loss: Option<Offset>,
}

struct Sent {
    offset: Offset,
    is_aborted: bool,
}

/// The faults.
impl Scenario {
    /// Lets a leader with unfinished uploads and sweeps reach the store again after its successor has committed.
    fn depose_leader(&mut self) {
        self.upload();
        self.store.lock().bucket.stop_faults();
        let stale = self.leader();
        let connection = Arc::clone(&self.store.lock().connections[&stale]);
        connection.set_outage(Some(self.rng.pick(&[StoreFault::Delay, StoreFault::Fail(ErrorKind::TimedOut)])));
        self.write();
        self.request_upload(stale);
        self.cluster.isolate(stale);
        let successor = self.cluster.wait_for_new_leader(EVENTS, 0, stale);
        self.write();
        self.cluster.run_until("the successor has uploaded", || self.cluster.log(successor).upload(TIME_LIMIT).is_ok());
        self.check_bucket();

        self.store.lock().bucket.stop_faults();
        // This ends the stale leader's backoff, and may make its daily sweep due.
        self.cluster.clock_skew(stale).advance(self.rng.pick(&[millis(5_000), DAY]));
        for _ in 0..10 {
            self.step();
        }
        self.cluster.restart(stale);
    }

    fn elect_unclean_leaders(&mut self) {
        let mut elected = self.rng.pick(&self.cluster.followers(EVENTS, 0));
        self.transact_while_isolating(elected);
        self.write();
        self.request_upload(self.leader());
        self.tiered_before_loss = Some(self.tiered_offset());
        for round in 0..self.rng.between(1, 2) {
            if round > 0 {
                // A power loss could otherwise tear records that no other replica can repair, which needs an operator.
                self.replica(elected).unwrap().sync().unwrap();
            }
            let is_alone = self.elect(elected);
            if !is_alone {
                return;
            }
            self.write();
            if !self.rng.one_in(3) {
                self.upload();
            }
            elected = self.rng.pick(&self.cluster.followers(EVENTS, 0));
        }
    }

    /// Overlaps two transactions, so that the uploaded records end inside the first. Isolates `node` at some point.
    fn transact_while_isolating(&mut self, node: u32) {
        let log = self.cluster.log(0);
        let mut producers = ["first", "second"].map(|name| log.transactional_producer(name).open().unwrap());
        let isolation_step = self.rng.index(4);
        let mut transactions = Vec::new();
        for (step, producer) in (0..).zip(&mut producers) {
            if step == isolation_step {
                self.cluster.isolate(node);
            }
            let is_aborted = self.rng.one_in(2);
            let transaction = producer.begin().unwrap();
            self.send(is_aborted, &|record| transaction.send(EVENTS, record).map(Delivery::from));
            transactions.push((transaction, is_aborted));
        }
        for (step, (transaction, is_aborted)) in (2..).zip(transactions) {
            if step == isolation_step {
                self.cluster.isolate(node);
            }
            if is_aborted {
                transaction.abort().unwrap();
            } else {
                transaction.commit().unwrap();
            }
            if step == 2 {
                let last_record = self.sent.last().unwrap().offset;
                self.wait_until("the first transaction has its marker", |this| {
                    this.replica(this.leader()).unwrap().high_watermark().0 > last_record.0 + 1
                });
                self.upload();
            }
        }
        // The coordinator now forgets the outcome of the first transaction, so that only the tier has it.
        let transaction = producers[0].begin().unwrap();
        self.send(/* is aborted */ true, &|record| transaction.send(EVENTS, record).map(Delivery::from));
        transaction.abort().unwrap();
    }

    /// Makes `node`, which is isolated and out of sync, the leader. The old leader can still reach the store.
    /// Returns `false` if the other nodes must come back to repair its log.
    fn elect(&mut self, node: u32) -> bool {
        self.model.lock().trace.log(format_args!("only node {node} remains"));
        for other in DATA_NODES {
            self.cluster.isolate(other);
        }
        if self.rng.one_in(4) {
            self.cluster.wipe(node);
            self.cluster.restart(node);
        }
        self.cluster.unblock(0, node);
        self.cluster.unblock(node, 0);
        let is_offline = |this: &Self| this.cluster.state(EVENTS, 0).leader.is_none();
        self.wait_until("the partition is offline", is_offline);
        let storage = self.cluster.storage(node);
        if self.rng.one_in(2) {
            storage.kill_at(storage.operation_count() + self.rng.below(120));
        }
        let log = self.cluster.log(0);
        self.wait_until("the unclean leader accepts writes", |this| {
            if is_offline(this) {
                let result = log.cluster().unwrap().elect_unclean_leader((EVENTS, 0));
                this.model.lock().trace.log(format_args!("admin elects an unclean leader: {result:?}"));
            }
            this.is_leading(node) || (!is_offline(this) && this.needs_other_replicas(node))
        });
        self.cluster.storage(node).clear_faults();
        self.is_leading(node)
    }

    fn recover(&mut self) {
        self.store.lock().bucket.stop_faults();
        self.cluster.heal();
        self.wait_until("all replicas have the same stable records", |this| {
            if this.cluster.isr(EVENTS, 0) != DATA_NODES {
                return false;
            }
            let end = this.replica(this.leader()).map(|leader| leader.log_end_offset());
            DATA_NODES.iter().all(|node| this.replica(*node).map(|replica| replica.last_stable_offset()) == end)
        });
        self.store.lock().bucket.stop_faults();
        let leader = self.cluster.log(self.leader());
        self.cluster.run_until("everything is uploaded", || leader.upload(TIME_LIMIT).is_ok());
        self.check_bucket();
    }
}

/// The clients, and the passing of time.
impl Scenario {
    fn start(plan: Plan, tier: TierPlan, model: &SharedModel, mut rng: Rng) -> Self {
        let store = Arc::new(Mutex::new(Store::new(tier)));
        let shared = Arc::clone(&store);
        let cluster = TestCluster::builder(3)
            .seed(plan.seed)
            // The scenarios decide when the leader changes.
            .config(|config| plan.configure_cluster(config).leader_balance_interval(None).api_timeout(TIME_LIMIT))
            .customize(move |node, builder| shared.lock().connect(node, builder))
            .start();
        let policy = rng.weighted(&[(4, CleanupPolicy::Delete), (1, CleanupPolicy::Compact)]);
        let config = plan.new_topic_config().min_insync_replicas(1).cleanup_policy(policy);
        let upload_interval = millis(rng.pick(&[300, 60_000]));
        cluster.create_topic(
            EVENTS,
            tier.configure_topic(config, /* has retention */ false).upload_interval(upload_interval),
        );
        Self {
            cluster,
            store,
            model: model.clone(),
            rng,
            is_compacted: policy.compacts(),
            sent: Vec::new(),
            uploaded: BTreeMap::new(),
            tiered_before_loss: None,
        }
    }

    fn write(&mut self) {
        let producer = self.cluster.log(0).producer().open().unwrap();
        self.send(/* is aborted */ false, &|record| producer.send(EVENTS, record));
    }

    /// Sends a few records, one at a time. Their keys are distinct, so compaction removes none of them.
    fn send(&mut self, is_aborted: bool, send: &dyn Fn(Record<'_>) -> Result<Delivery>) {
        for _ in 0..self.rng.between(1, 7) {
            let id = self.sent.len().to_be_bytes();
            let record = Record::new(&[0; 60]).key(&id).header("id", &id);
            let offset = send(record).unwrap().wait().unwrap().offset;
            self.model.lock().trace.log(format_args!("record {} is at {offset}", self.sent.len()));
            self.sent.push(Sent { offset, is_aborted });
            self.check_bucket();
        }
    }

    fn request_upload(&mut self, node: u32) {
        if self.rng.one_in(2) {
            let result = self.cluster.log(node).upload(Duration::ZERO);
            self.model.lock().trace.log(format_args!("node {node} starts to upload: {result:?}"));
        }
    }

    /// Uploads the leader's stable records, and evicts them there.
    fn upload(&mut self) {
        let leader = self.leader();
        self.wait_until("the leader has uploaded", |this| this.cluster.log(leader).upload(millis(50)).is_ok());
        self.check_bucket();
        self.replica(leader).unwrap().maintain().unwrap();
    }

    /// Runs until `condition` holds. The store has random faults at first.
    fn wait_until(&mut self, description: &str, condition: impl Fn(&Self) -> bool) {
        let start = self.cluster.now();
        while !condition(self) {
            let waited = self.cluster.now().since(start);
            if waited >= TIME_LIMIT {
                let errors = DATA_NODES.map(|node| self.cluster.log(node).background_errors());
                panic!("liveness: timed out until {description}: {:?}, {errors:?}", self.cluster.state(EVENTS, 0));
            }
            if waited >= FAULT_TIME {
                self.store.lock().bucket.stop_faults();
            } else if self.rng.one_in(3) {
                change_faults(&self.store.lock(), &mut self.rng);
            }
            self.step();
        }
        self.model.lock().trace.log(description);
    }

    fn step(&mut self) {
        self.cluster.run_for(millis(20));
        self.check_bucket();
        for node in DATA_NODES {
            if self.cluster.storage(node).is_killed() {
                self.model.lock().trace.log(format_args!("node {node} loses power"));
                self.cluster.power_loss(node);
                self.cluster.restart(node);
            }
        }
    }

    fn leader(&self) -> u32 {
        self.cluster.leader(EVENTS, 0)
    }

    fn is_leading(&self, node: u32) -> bool {
        let state = self.cluster.state(EVENTS, 0);
        let Some(replica) = self.replica(node) else { return false };
        // Deleting nothing succeeds only on a leader.
        let has_role = replica.delete_records(Offset::ZERO).is_ok();
        let is_elected = state.leader == Some(NodeId(node)) && replica.leader_epoch() == state.leader_epoch;
        is_elected && has_role && !self.cluster.storage(node).is_killed()
    }

    /// Returns `true` if a power loss has torn records that are not uploaded.
    fn needs_other_replicas(&self, node: u32) -> bool {
        let Some(replica) = self.replica(node) else { return false };
        replica.recovery().corrupt_ranges.iter().any(|range| range.offsets.end > self.tiered_offset())
    }

    fn replica(&self, node: u32) -> Option<Partition> {
        let log = self.cluster.log(node);
        log.partition_states(EVENTS).ok()?;
        log.raw_partition(EVENTS, 0).ok()
    }

    fn tiered_offset(&self) -> Offset {
        self.store.lock().manifest((EVENTS, 0)).map_or(Offset::ZERO, |manifest| manifest.offsets.end)
    }
}

/// The checks.
impl Scenario {
    fn check_bucket(&mut self) {
        let trace = &mut self.model.lock().trace;
        trace.step = self.cluster.now().0 / 1_000_000;
        let objects = self.store.lock().check(trace);
        if self.is_compacted {
            return;
        }
        for object in objects.iter().filter(|object| object.partition.topic == EVENTS) {
            for entry in
                Entry::decode(&object.batches, &object.offsets).into_iter().filter(|entry| !entry.is_empty_batch)
            {
                let replaced = self.uploaded.insert(entry.offset, entry);
                assert!(replaced.is_none(), "lost records: {} replaces {replaced:?}", object.key);
            }
        }
        assert_eq!(self.tiered_offset().0, self.uploaded.len() as u64, "the tiered offset went back");
    }

    fn check_no_orphans(&mut self) {
        let is_swept = |this: &Self| this.store.lock().checker.orphans().is_empty();
        if !is_swept(self) {
            self.model.lock().trace.count("runs that need the daily sweep");
            self.cluster.clock().advance(DAY);
            self.wait_until("no object is orphaned", is_swept);
            self.recover();
        }
    }

    fn check_records(&self) {
        let leader = self.replica(self.leader()).unwrap();
        let visible = self.visible_records(&leader);
        let loss = self.cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss;
        let first_lost = loss.iter().find(|loss| loss.partition.topic == EVENTS).and_then(|loss| loss.first_offset);
        assert_eq!(first_lost.is_some(), self.tiered_before_loss.is_some(), "the reported losses are {loss:?}");
        assert!(first_lost >= self.tiered_before_loss, "{loss:?} includes uploaded records");
        for (id, sent) in self.sent.iter().enumerate() {
            let is_visible = visible.get(&sent.offset) == Some(&id);
            let may_be_lost = first_lost.is_some_and(|first_lost| first_lost <= sent.offset);
            if sent.is_aborted {
                assert!(!is_visible, "invalid read: record {id} was aborted");
            } else {
                assert!(is_visible || may_be_lost, "lost records: {loss:?} omits record {id} at {}", sent.offset);
            }
        }
        for node in self.cluster.followers(EVENTS, 0) {
            assert_eq!(self.visible_records(&self.replica(node).unwrap()), visible, "the records of node {node}");
        }
        let restored = restore(&self.cluster, &self.store.lock());
        assert_eq!(self.visible_records(&restored.raw_partition(EVENTS, 0).unwrap()), visible, "the restored records");
    }

    /// Compares a copy of the partition with the uploads. Returns the id of each record that a consumer sees.
    fn visible_records(&self, partition: &Partition) -> BTreeMap<Offset, usize> {
        let offsets = Offset::ZERO..partition.log_end_offset();
        if !self.is_compacted {
            let mut entries = Entry::read(partition, offsets.clone()).unwrap();
            entries.retain(|entry| !entry.is_empty_batch);
            assert!(entries.iter().eq(self.uploaded.values()), "lost records: {entries:?} differ from the uploads");
        }
        let mut visible = BTreeMap::new();
        read_committed(partition, offsets, &mut |record| {
            visible.insert(record.offset(), record_id(record).unwrap());
        });
        visible
    }
}
