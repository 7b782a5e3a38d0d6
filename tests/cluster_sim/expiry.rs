//! Checks that a record stays for the age that its topic names, and that it then leaves all replicas and their files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Offset, Partition};

use crate::faults;
use crate::plan::{CLEANED, EVENT_PARTITIONS, PartitionId, millis};
use crate::rng::Rng;
use crate::support::cluster::active_nodes;
use crate::world::{Actor, World};
use crate::wrong_time::max_lifetime;

/// Nodes compare their clocks by messages, which the faults delay by up to this long. Only an age that spans a restart
/// is measured by the wall clock.
const MAX_MESSAGE_DELAY: Duration = Duration::from_secs(2);
/// A little more than the interval at which a node applies retention.
const MAINTENANCE_ROUND: Duration = millis(1_100);
/// The length of the header that identifies a record in a file.
const HEADER_BYTES: usize = HEADER_PREFIX.len() + size_of::<usize>();
/// The header's name with its length, and the length of its value.
const HEADER_PREFIX: [u8; 4] = [4, b'i', b'd', 2 * size_of::<usize>() as u8];

/// The true times from which the model measures ages.
#[derive(Default)]
pub(crate) struct AgeModel {
    /// By record id. A record is appended no earlier than it is sent.
    sent_at: BTreeMap<usize, MonotonicTime>,
    latest_start: MonotonicTime,
}

impl AgeModel {
    pub(crate) fn on_send(&mut self, id: usize, now: MonotonicTime) {
        self.sent_at.insert(id, now);
    }

    pub(crate) const fn on_start(&mut self, now: MonotonicTime) {
        self.latest_start = now;
    }

    /// Returns the greatest age that a node may attribute to a record.
    fn max_age(&self, id: usize, now: MonotonicTime) -> Duration {
        let sent_at = self.sent_at[&id];
        let imprecision = if sent_at <= self.latest_start { MAX_MESSAGE_DELAY } else { Duration::ZERO };
        now.since(sent_at) + imprecision
    }
}

/// Checks during the faults that the `CLEANED` topic deletes no record before its `age`.
pub(crate) struct AgeChecker {
    age: Duration,
    checked: Offset,
}

impl AgeChecker {
    pub(crate) const fn new(age: Duration) -> Self {
        Self { age, checked: Offset::ZERO }
    }
}

impl Actor for AgeChecker {
    fn step(&mut self, world: &World, _: &mut Rng) -> Duration {
        let model = &mut *world.model.lock();
        model.check();
        let partition = &model.partitions[&(CLEANED, 0)];
        // A replica whose first segment was destroyed can start later than the others.
        let intact = partition.replicas.iter().filter(|(node, _)| !partition.once_corrupted.contains(node));
        let start = intact.map(|(_, replica)| replica.partition.log_start_offset()).max().unwrap_or_default();
        for offset in self.checked.max(partition.deleted_below).0..start.0 {
            let Some(id) = partition.log.get(Offset(offset)).and_then(|(entry, _)| entry.id) else { continue };
            let age = model.ages.max_age(id, world.cluster.now());
            assert!(age >= self.age, "lost records: record {id} at {offset} of {CLEANED} expired after {age:?}");
            model.trace.count("records that expired during the faults");
        }
        self.checked = self.checked.max(start);
        millis(20)
    }

    fn has_recovered(&self, _: &World) -> bool {
        true
    }
}

/// Starts all nodes, of which one has a wrong clock, and lets them run without any calls until `EVENTS` must be empty.
/// If that topic names no age, a year passes instead. All nodes must have been killed after they had recovered.
pub(crate) fn run_quietly(world: &World) {
    let Some(time) = world.plan.time.filter(|_| !world.plan.is_tiered()) else { return };
    world.log(format_args!("all nodes start, and run without any calls"));
    for node in world.plan.nodes() {
        faults::start(world, node);
        world.model.lock().remove_process(node);
    }
    settle(world);
    let started_at = world.cluster.now();
    // The run itself has taken a few minutes at most.
    let min_lifetime = time.events_age.unwrap_or(Duration::from_hours(365 * 24)).saturating_sub(Duration::from_mins(5));
    for elapsed in [min_lifetime / 2, min_lifetime] {
        skip_to(world, started_at.after(elapsed));
        for id in EVENT_PARTITIONS {
            let committed = Offset::ZERO..world.model.lock().partitions[&id].log.end();
            for (node, replica) in replicas(world, id) {
                let offsets = replica.log_start_offset()..replica.log_end_offset();
                // The marker of a transaction that has just timed out may not be committed yet.
                let has_all = offsets.start == committed.start && offsets.end >= committed.end;
                assert!(
                    has_all,
                    "lost records: {id:?} on node {node} has {offsets:?} of {committed:?}, after {elapsed:?}"
                );
            }
        }
    }
    time.check_is_reported(world);
    if let Some(age) = time.events_age {
        let lifetime = max_lifetime(age);
        for elapsed in [age * 3 / 2, 2 * age, lifetime.saturating_sub(Duration::from_mins(5))] {
            skip_to(world, started_at.after(elapsed));
        }
        check_is_gone(world, &EVENT_PARTITIONS);
    }
    if time.cleaned_age.is_some() {
        check_is_gone(world, &[(CLEANED, 0)]);
    }
    for node in world.plan.nodes() {
        world.cluster.kill(node);
    }
}

/// Hours cannot be ticked through, so all clocks jump together.
fn skip_to(world: &World, time: MonotonicTime) {
    let duration = time.since(world.cluster.now());
    world.log(format_args!("{duration:?} pass"));
    world.cluster.clock().advance(duration);
    settle(world);
}

/// Runs until all nodes and replicas take part again, and each node has applied retention.
fn settle(world: &World) {
    let is_settled = |node| {
        let log = world.cluster.log(node);
        let is_in_sync = |(topic, index): PartitionId| {
            let Ok(states) = log.partition_states(topic) else { return false };
            let state = &states[index as usize];
            state.leader.is_some() && state.isr.len() == state.replicas.len()
        };
        world.plan.partitions().all(is_in_sync) && active_nodes(&log).into_iter().eq(world.plan.nodes())
    };
    world.cluster.run_for(millis(200));
    world.cluster.run_until("the cluster has settled", || world.plan.nodes().all(is_settled));
    world.cluster.run_for(MAINTENANCE_ROUND);
}

fn replicas(world: &World, (topic, index): PartitionId) -> Vec<(u32, Partition)> {
    let open = |node| (node, world.cluster.log(node).raw_partition(topic, index).unwrap());
    world.cluster.state(topic, index).replicas.iter().map(|node| open(node.0)).collect()
}

fn check_is_gone(world: &World, partitions: &[PartitionId]) {
    let mut headers = BTreeSet::new();
    for &id in partitions {
        for (node, replica) in replicas(world, id) {
            let (start, end) = (replica.log_start_offset(), replica.log_end_offset());
            assert_eq!(start, end, "expired records: {id:?} on node {node} still has some");
        }
        let model = world.model.lock();
        let log = &model.partitions[&id].log;
        let ids = (0..log.end().0).filter_map(|offset| log.get(Offset(offset))?.0.id);
        headers.extend(ids.map(|id| [&HEADER_PREFIX[..], &id.to_be_bytes()].concat()));
    }
    for node in world.plan.nodes() {
        let storage = world.cluster.storage(node);
        // In a torn write of another partition, zeros can turn the id of a record into that of any other.
        let is_own =
            |path: &PathBuf| partitions.iter().any(|(topic, index)| path.starts_with(format!("/log/{topic}-{index}")));
        for path in storage.paths().into_iter().filter(|path| is_own(path) || !path.to_string_lossy().contains(".cut-"))
        {
            let bytes = storage.contents(&path).unwrap_or_default();
            let mut candidates = bytes.windows(HEADER_BYTES).filter(|window| window[0] == HEADER_PREFIX[0]);
            let has_record = candidates.any(|window| headers.contains(window));
            assert!(!has_record, "expired records: {} on node {node} has some of {partitions:?}", path.display());
        }
    }
    world.count("topics that expired");
}
