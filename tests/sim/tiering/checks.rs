//! Invariants of tiered storage, checked after every step: the bucket holds the committed log, and every record that is
//! not on the disk is in the bucket.

use std::collections::{BTreeMap, BTreeSet};

use taffrail::record::Batches;
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::bucket::{BucketListing, ListedPartition};
use taffrail::types::TopicId;
use taffrail::{Offset, Partition, TopicConfig};

use super::restores::OFFSETS_TOPIC;
use super::tier_model::{BucketChecker, FaultyBucket, NewObject, OutputChecker};
use crate::model::{Model, PartitionId};
use crate::record::parse_serial;
use crate::world::World;

/// What the simulator knows about the bucket.
pub(super) struct BucketModel {
    pub(super) checker: BucketChecker,
    output: OutputChecker,
    /// The batches of each data object that was ever listed, by its key.
    batches: BTreeMap<String, Batches>,
    /// The highest offset that any tier of each partition has reached.
    uploaded_ends: BTreeMap<PartitionId, Offset>,
    local_starts: BTreeMap<PartitionId, Offset>,
    /// The topics that may be about to lose their remote records, because their remote storage was disabled.
    disabled: BTreeSet<TopicId>,
}

impl BucketModel {
    pub(super) fn new(bucket: &FaultyBucket) -> Self {
        Self {
            checker: BucketChecker::new(bucket),
            output: OutputChecker::default(),
            batches: BTreeMap::new(),
            uploaded_ends: BTreeMap::new(),
            local_starts: BTreeMap::new(),
            disabled: BTreeSet::new(),
        }
    }

    pub(super) const fn listing(&self) -> &BucketListing {
        self.checker.listing()
    }

    pub(super) fn manifest(&self, partition_id: PartitionId) -> Option<&ListedPartition> {
        self.listing().partitions.iter().find(|listed| (listed.topic_id, listed.name.partition) == partition_id)
    }
}

impl World {
    pub(crate) fn before_config_change(&mut self, name: &str, config: &TopicConfig) {
        let Some(tier) = &mut self.tier else { return };
        let topic = self.model.topic(name);
        if !config.get_remote_storage() && topic.configs.iter().any(TopicConfig::get_remote_storage) {
            tier.model.disabled.extend(topic.id);
            self.trace.count("tiers disabled");
        }
    }

    pub(crate) fn check_tier(&mut self) {
        if self.tier.is_none() {
            return;
        }
        let mut partitions = Vec::new();
        let mut output = BTreeMap::new();
        for name in self.topic_names() {
            let Some(topic) = self.observe_topic(name) else { continue };
            let stops_copying = topic.config.settings().contains(&("remote.log.copy.disable", "true".to_owned()));
            for index in (0..).take(topic.partitions.len()) {
                if let Ok(partition) = self.log().raw_partition(name, index) {
                    if topic.config.get_remote_storage() && !stops_copying {
                        output
                            .insert(partition.name().clone(), partition.log_start_offset()..partition.high_watermark());
                    }
                    partitions.push(((topic.id, index), partition));
                }
            }
        }
        for object in self.check_bucket() {
            self.on_new_object(object);
        }
        for (partition_id, partition) in &partitions {
            self.allow_loss_of_disabled_tier(*partition_id, partition);
            self.check_manifest(*partition_id, partition);
        }
        let offsets_end = |index| Some((index, self.log().raw_partition(OFFSETS_TOPIC, index).ok()?.high_watermark()));
        let offsets_ends: Vec<_> = (0..).map_while(offsets_end).collect();
        let bucket = &mut self.tier().model;
        bucket.output.check(bucket.checker.listing(), &offsets_ends, &output);
        if !self.errors_allowed {
            // Only a fault can delay the effect of a config change.
            self.tier().model.disabled.clear();
        }
    }

    /// Traces the latest requests, and checks the rules that do not depend on the model.
    pub(super) fn check_bucket(&mut self) -> Vec<NewObject> {
        for event in self.tier().bucket.take_events() {
            self.trace.log(event.line);
            self.trace.count(event.name);
        }
        self.tier().model.checker.check()
    }

    fn on_new_object(&mut self, object: NewObject) {
        // The model knows neither deleted nor internal topics. Restores check the committed offsets.
        if self.model.topic_by_id(object.topic_id).is_none() {
            return;
        }
        self.trace.log(format_args!("  the bucket has {:?} of {}", object.offsets, object.partition));
        let partition_id = (object.topic_id, object.partition.partition);
        self.model.observe_object(partition_id, &object);
        let bucket = &mut self.tier().model;
        let end = bucket.uploaded_ends.entry(partition_id).or_default();
        let is_repeated = object.offsets.end <= *end;
        *end = object.offsets.end.max(*end);
        bucket.batches.insert(object.key, object.batches);
        if is_repeated {
            self.trace.count("offsets uploaded again");
        }
    }

    /// Disabling remote storage moves the log start offset to the local one. Like deleting the topic, it ignores pins.
    fn allow_loss_of_disabled_tier(&mut self, partition_id: PartitionId, partition: &Partition) {
        let bucket = &self.tier().model;
        if bucket.disabled.contains(&partition_id.0)
            && let Some(&uploaded_end) = bucket.uploaded_ends.get(&partition_id)
        {
            let start = partition.local_log_start_offset().min(uploaded_end);
            self.model.request_deletion(partition_id, start.0);
            self.pins.retain(|active| active.partition_id != partition_id || active.pin.offset() >= start);
        }
    }

    fn check_manifest(&mut self, partition_id: PartitionId, partition: &Partition) {
        let name = partition.name();
        let start = partition.log_start_offset();
        let local_start = partition.local_log_start_offset();
        let last_stable = partition.last_stable_offset();
        let bucket = &mut self.tier().model;
        let previous_local_start = bucket.local_starts.insert(partition_id, local_start);
        let listed = bucket.manifest(partition_id).map_or_default(|manifest| manifest.offsets.clone());
        assert!(listed.start <= start, "{name} starts at {start}, but its manifest has only {listed:?}");
        assert!(listed.end <= last_stable, "{name} is stable up to {last_stable}, but its manifest has {listed:?}");
        assert!(
            local_start <= start.max(listed.end),
            "the offsets {start}..{local_start} of {name} have left the disk, but its manifest has {listed:?}"
        );
        if start < local_start && previous_local_start != Some(local_start) {
            self.trace.log(format_args!("  the offsets {start}..{local_start} of {name} are remote"));
            self.trace.count("evictions");
        }
    }

    /// Returns the size of the batches that count towards the retention limit, but are not on the disk.
    pub(crate) fn remote_bytes(&self, partition_id: PartitionId) -> u64 {
        let Some(tier) = &self.tier else { return 0 };
        let Some(manifest) = tier.model.manifest(partition_id) else { return 0 };
        let Some(partition) = self.partition(&manifest.name.topic, partition_id.0, partition_id.1) else { return 0 };
        let remote = partition.log_start_offset()..partition.local_log_start_offset();
        let mut bytes = 0;
        for object in &manifest.objects {
            for batch in &tier.model.batches[&object.key] {
                if remote.contains(&batch.header().last_offset()) {
                    bytes += batch.header().size();
                }
            }
        }
        bytes
    }
}

impl Model {
    /// Asserts that an object has the right records. From now on, they must survive a power loss.
    fn observe_object(&mut self, partition_id: PartitionId, object: &NewObject) {
        let key = &object.key;
        let mut missing: BTreeSet<u64> = (object.offsets.start.0..object.offsets.end.0).collect();
        for batch in &object.batches {
            if batch.header().is_control() {
                missing.remove(&batch.header().base_offset().0);
                continue;
            }
            for record in batch.records() {
                let offset = record.offset().0;
                missing.remove(&offset);
                let serial = parse_serial(&record).unwrap_or_else(|| panic!("{key} has the unknown {record:?}"));
                let timestamp = record.timestamp().unwrap_or_default();
                self.observe_ack(partition_id, offset, serial, timestamp, /* durable */ true);
                let mismatch = self.sent[serial as usize].find_mismatch(serial, &record);
                assert_eq!(mismatch, None, "record {serial} has changed in {key}");
            }
        }
        assert!(missing.is_empty() || self.is_compacted(partition_id.0), "{key} lacks the offsets {missing:?}");
        let mut removed = Vec::new();
        for offset in missing {
            if let Some(&record) = self.partition(partition_id).records.get(&offset)
                && self.is_decided(record.serial)
                && !self.may_have_lost_marker(partition_id, record.serial)
            {
                removed.push((offset, record));
            }
        }
        let lost = self.filter_latest_per_key(partition_id, removed);
        assert!(lost.is_empty(), "{key} lacks records that compaction must keep: {lost:?}");
    }
}
