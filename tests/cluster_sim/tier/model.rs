//! The invariants of the bucket, and of the offsets at which the replicas' logs start.

use std::collections::BTreeMap;
use std::sync::Arc;

use taffrail::testkit::bucket::ListedPartition;
use taffrail::{LogBuilder, Offset, TopicPartition};

use super::plan::{RETENTION_BYTES, TierPlan};
use crate::committed_log::Entry;
use crate::history::History;
use crate::plan::{CLEANED, EVENT_PARTITIONS, PartitionId, Plan};
use crate::replicas::PartitionModel;
use crate::support::tier_model::{BucketChecker, Connection, FaultyBucket, NewObject, OutputChecker};
use crate::trace::Trace;

/// An upper bound on the size of a record together with its batch header.
const MAX_RECORD_BYTES: u64 = 150;

/// A bucket, and the connections of one cluster to it.
pub(crate) struct Store {
    plan: TierPlan,
    pub(crate) bucket: FaultyBucket,
    pub(crate) checker: BucketChecker,
    /// The connection of each node's latest process.
    pub(crate) connections: BTreeMap<u32, Arc<Connection>>,
}

impl Store {
    pub(crate) fn new(plan: TierPlan) -> Self {
        let bucket = FaultyBucket::new(plan.seed);
        Self { plan, checker: BucketChecker::new(&bucket), bucket, connections: BTreeMap::new() }
    }

    pub(crate) fn connect(&mut self, node: u32, builder: LogBuilder) -> LogBuilder {
        let connection = self.bucket.connect();
        self.connections.insert(node, Arc::clone(&connection));
        builder.object_store(connection).tiering(self.plan.config)
    }

    /// Traces the latest requests and checks the bucket. Returns the objects that are listed for the first time.
    pub(crate) fn check(&mut self, trace: &mut Trace) -> Vec<NewObject> {
        for event in self.bucket.take_events() {
            trace.log(event.line);
            trace.count(event.name);
        }
        self.checker.check()
    }

    /// Returns a partition's manifest at the latest check.
    pub(crate) fn manifest(&self, id: PartitionId) -> Option<&ListedPartition> {
        self.checker.listing().partitions.iter().find(|listed| is_named(id, &listed.name))
    }
}

pub(crate) struct TierModel {
    plan: Plan,
    pub(crate) store: Store,
    output: OutputChecker,
    partitions: BTreeMap<PartitionId, PartitionOffsets>,
    /// Whether a client has asked to disable the remote storage of the [`CLEANED`] topic.
    pub(crate) was_disabled: bool,
}

#[derive(Default)]
struct PartitionOffsets {
    manifest_key: String,
    /// The end of the manifest with that key.
    tiered: Offset,
    /// The highest end of any manifest, also of earlier tiers.
    max_tiered: Offset,
    /// The highest log end offset of any replica.
    max_log_end: Offset,
    /// The log end offset on each node at the latest check.
    log_ends: BTreeMap<u32, Offset>,
}

impl TierModel {
    pub(crate) fn new(plan: Plan) -> Option<Self> {
        let store = Store::new(plan.tier?);
        let partitions = plan.partitions().map(|id| (id, PartitionOffsets::default())).collect();
        Some(Self { plan, store, output: OutputChecker::default(), partitions, was_disabled: false })
    }

    pub(crate) fn check(
        &mut self,
        partitions: &mut BTreeMap<PartitionId, PartitionModel>,
        history: &mut History,
        trace: &mut Trace,
    ) {
        for object in self.store.check(trace) {
            let Some((_, partition)) = partitions.iter_mut().find(|(id, _)| is_named(**id, &object.partition)) else {
                continue;
            };
            let entries = Entry::decode(&object.batches, &object.offsets);
            partition.compare_entries(format_args!("in {}", object.key), object.offsets, entries, history);
        }
        for (&id, partition) in partitions.iter() {
            self.track_manifest(id);
            self.track_log_ends(id, partition, trace);
            self.check_log_starts(id, partition);
        }
        let offsets = partitions.iter().filter(|(id, _)| id.0 == "__consumer_offsets");
        let offsets_ends: Vec<_> = offsets.map(|(id, partition)| (id.1, partition.log.end())).collect();
        let output = EVENT_PARTITIONS.map(|id| (id.into(), Offset::ZERO..partitions[&id].log.end()));
        self.output.check(self.store.checker.listing(), &offsets_ends, &output.into());
    }

    fn track_manifest(&mut self, id: PartitionId) {
        let Some(manifest) = self.store.manifest(id) else { return };
        let known = self.partitions.get_mut(&id).unwrap();
        let end = manifest.offsets.end;
        if known.manifest_key == manifest.key {
            assert!(end >= known.tiered, "the tiered offset of {id:?} fell from {} to {end}", known.tiered);
        }
        known.manifest_key.clone_from(&manifest.key);
        known.tiered = end;
        known.max_tiered = known.max_tiered.max(end);
    }

    fn track_log_ends(&mut self, id: PartitionId, partition: &PartitionModel, trace: &mut Trace) {
        let known = self.partitions.get_mut(&id).unwrap();
        for (&node, replica) in &partition.replicas {
            let log = &replica.partition;
            let end = log.log_end_offset();
            known.max_log_end = known.max_log_end.max(end);
            let Some(previous_end) = known.log_ends.insert(node, end) else { continue };
            if previous_end < end && log.local_log_start_offset() > previous_end.max(log.log_start_offset()) {
                trace.log(format_args!("node {node} restarts {id:?} from the tier at {end}"));
                trace.count("restarts from the tier");
            }
        }
    }

    fn check_log_starts(&self, id: PartitionId, partition: &PartitionModel) {
        let max_start = self.max_log_start(id).max(partition.deleted_below);
        if let Some(manifest) = self.store.manifest(id) {
            let start = manifest.offsets.start;
            assert!(start <= max_start, "lost records: the manifest of {id:?} starts at {start}, after {max_start}");
        }
        let evictable_end = if self.plan.is_compacted(id.0) { Offset::ZERO } else { self.partitions[&id].max_tiered };
        for (node, replica) in &partition.replicas {
            let start = replica.partition.log_start_offset();
            let local_start = replica.partition.local_log_start_offset();
            assert!(
                start <= max_start || !replica.is_healthy(),
                "lost records: {id:?} starts at {start} on node {node}, after {max_start}"
            );
            assert!(
                local_start <= start.max(evictable_end) || !replica.is_healthy(),
                "lost records: node {node} has evicted {id:?} up to {local_start}, beyond {evictable_end}"
            );
        }
    }

    /// Returns the highest log start offset for which there has been a reason other than `delete_records`.
    fn max_log_start(&self, id: PartitionId) -> Offset {
        if !self.plan.has_retention(id.0) {
            return Offset::ZERO;
        }
        let known = &self.partitions[&(CLEANED, 0)];
        let expired = Offset(known.max_log_end.0.saturating_sub(RETENTION_BYTES / MAX_RECORD_BYTES));
        let disabled = if self.was_disabled { known.max_tiered } else { Offset::ZERO };
        expired.max(disabled)
    }
}

fn is_named(id: PartitionId, name: &TopicPartition) -> bool {
    id == (name.topic.as_str(), name.partition)
}
