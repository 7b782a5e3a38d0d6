//! Restores and read replicas. They are compared with the log, which is compared with the model.

use std::collections::BTreeMap;
use std::ops::Range;

use taffrail::config::CorruptionPolicy;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::testkit::bucket::ListedPartition;
use taffrail::tiering::RestoreMode;
use taffrail::{Error, Log, LogBuilder, Offset, Partition, ReadOptions, Result, TopicPartition};

use super::final_phase::is_corrupt;
use super::run_until_idle;
use crate::groups::group_config;
use crate::world::{DIRECTORY, World};

pub(super) const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The records that a `read_committed` reader sees.
pub(super) type Contents = BTreeMap<Offset, KeyValue>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct KeyValue {
    pub(super) key: Option<String>,
    pub(super) value: Option<String>,
}

impl World {
    /// Copies the directory, starts a read replica or rehearses a restore.
    pub(super) fn step_copies(&mut self) {
        if self.tier().model.listing().partitions.is_empty() || self.faults_active {
            return;
        }
        match self.tier().rng.below(3) {
            0 => self.tier().old_directory = Some(self.storage.snapshot()),
            1 if self.tier().read_replica.is_none() => self.start_read_replica(),
            _ => {
                let restored = self.restore(RestoreMode::Rehearsal);
                self.check_records_of(&restored);
            }
        }
    }

    pub(super) fn start_read_replica(&mut self) {
        let replica = self.restore(RestoreMode::ReadReplica);
        self.check_records_of(&replica);
        self.tier().read_replica = Some(replica);
    }

    pub(super) fn run_read_replica(&self) {
        let Some(tier) = &self.tier else { return };
        let Some(replica) = &tier.read_replica else { return };
        let change_count = tier.bucket.store().change_count();
        run_until_idle(replica, &self.clock);
        assert_eq!(tier.bucket.store().change_count(), change_count, "the read replica changed the bucket");
    }

    /// Returns the builder of a log on another disk, with the same bucket and clock.
    pub(super) fn other_log(&mut self, storage: &MemoryStorage) -> LogBuilder {
        storage.set_time(self.model.wall_time);
        Log::builder(DIRECTORY)
            .storage(storage.shared())
            .clock(self.clock.clone())
            .groups(group_config(&self.plan))
            .corruption_policy(CorruptionPolicy::Tolerate)
            .disk_reserve_bytes(0)
            .background_threads(false)
            .object_store(self.tier().bucket.connect())
            .tiering(self.tier().random_config())
            .seed(self.tier().rng.next_seed())
    }

    pub(super) fn restore(&mut self, mode: RestoreMode) -> Log {
        self.trace.log(format_args!("restores the bucket: {mode:?}"));
        self.trace.count("restores");
        let builder = self.other_log(&MemoryStorage::new(0));
        let bucket = &self.tier().bucket;
        let change_count = bucket.store().change_count();
        // A restore retries in real time, so it gets no faults.
        let (log, report) = bucket.without_faults(|| builder.restore_from_store(mode)).expect("failed to restore");
        let is_unchanged = bucket.store().change_count() == change_count;
        assert!(is_unchanged || mode == RestoreMode::TakeOver, "a {mode:?} changed the bucket");
        let is_flagged = self.tier().model.listing().partitions.iter().any(|listed| listed.may_skip_input);
        assert_eq!(report.may_skip_input, is_flagged && mode != RestoreMode::ReadReplica);
        log
    }

    /// Returns the manifests of the application's topics.
    pub(super) fn user_manifests(&mut self) -> Vec<ListedPartition> {
        let manifests = self.tier().model.listing().partitions.iter();
        manifests.filter(|manifest| manifest.name.topic != OFFSETS_TOPIC).cloned().collect()
    }

    /// Checks that `copy` has everything that the manifests list, and shows the same records as the log.
    pub(super) fn check_records_of(&mut self, copy: &Log) {
        for ListedPartition { name, topic_id, offsets, .. } in self.user_manifests() {
            let Some(original) = self.partition(&name.topic, topic_id, name.partition) else { continue };
            let is_intact = self.scan((topic_id, name.partition), &original);
            if !is_intact {
                continue;
            }
            let copied = copy.raw_partition(&name.topic, name.partition).expect("the copy lacks a partition");
            let shared = original.log_start_offset()..offsets.end;
            assert_eq!(copied.last_stable_offset(), copied.log_end_offset(), "the copy of {name} is not stable");
            let mut actual = self.contents(&copied, shared.clone()).expect("failed to read the copy");
            let mut expected = self.contents(&original, shared).unwrap();
            if self.model.is_compacted(topic_id) {
                // Either side can be further compacted, so only the final states must agree.
                let rest = offsets.end.max(original.log_start_offset())..original.last_stable_offset();
                let later = self.contents(&original, rest).unwrap();
                if original.tiered_offset() != Some(offsets.end) {
                    // This can be the manifest of a former tier, which no longer holds back compaction.
                    continue;
                }
                actual = final_state(actual, &later);
                expected = final_state(expected, &later);
            }
            assert_eq!(actual, expected, "the copy of {name} differs from the log in {offsets:?}");
        }
    }

    /// Checks that `restored` has the log's topics and committed offsets. Everything must have been uploaded.
    pub(super) fn check_metadata_of(&mut self, restored: &Log) {
        assert_eq!(
            restored.list_topics().unwrap(),
            self.log().list_topics().unwrap(),
            "the restored log has other topics"
        );
        for name in self.log().list_topics().unwrap() {
            let expected = self.log().describe_topic(&name).unwrap().config;
            assert_eq!(
                restored.describe_topic(&name).unwrap().config,
                expected.to_description(),
                "{name} has another config"
            );
        }
        let manifests = self.user_manifests();
        if manifests.is_empty() {
            // The log starts to upload committed offsets only while it has a tiered topic.
            return;
        }
        // All groups share this partition, whose uploads stop at a corrupt batch until the loss is acknowledged.
        let offsets = self.log().raw_partition("__consumer_offsets", 0);
        if self.model.has_corrupt_offsets() && offsets.is_ok_and(|partition| is_corrupt(&partition)) {
            return;
        }
        for index in 0..self.groups.len() {
            if self.model.groups[index].is_corrupt {
                continue;
            }
            self.observe_group(index);
            let group = self.groups[index].name;
            let mut expected = BTreeMap::new();
            for (partition, offset) in committed_offsets(self.log(), group) {
                // A topic that is not tiered is restored without its records.
                let manifest = manifests.iter().find(|manifest| manifest.name == partition);
                let end = manifest.map_or(Offset(0), |manifest| manifest.offsets.end);
                expected.insert(partition, offset.min(end));
                self.trace.count("restored group offsets");
            }
            assert_eq!(committed_offsets(restored, group), expected, "{group} was restored with other offsets");
        }
    }

    pub(super) fn contents(&self, partition: &Partition, offsets: Range<Offset>) -> Result<Contents> {
        let mut contents = Contents::new();
        let mut next = offsets.start;
        while next < offsets.end {
            let fetched = self.read_for_check(partition, next.0, ReadOptions::new())?;
            assert!(fetched.next_offset() > next, "a read of {} made no progress at {next}", partition.name());
            next = fetched.next_offset();
            for record in fetched.records().filter(|record| record.offset() < offsets.end) {
                let key = record.key_str().map(str::to_owned);
                let value = record.value_str().map(str::to_owned);
                contents.insert(record.offset(), KeyValue { key, value });
            }
        }
        Ok(contents)
    }
}

/// Returns the records that remain if `contents` and `later` are fully compacted.
fn final_state(mut contents: Contents, later: &Contents) -> Contents {
    contents.extend(later.clone());
    let mut latest = BTreeMap::new();
    for (offset, record) in &contents {
        latest.insert(record.key.clone(), *offset);
    }
    contents.retain(|offset, record| record.key.is_some() && record.value.is_some() && latest[&record.key] == *offset);
    contents
}

fn committed_offsets(log: &Log, group: &str) -> BTreeMap<TopicPartition, Offset> {
    match log.describe_group(group) {
        Ok(group) => group.offsets.into_iter().map(|entry| (entry.partition, entry.committed.offset)).collect(),
        Err(Error::UnknownGroup { .. }) => BTreeMap::new(),
        Err(error) => panic!("failed to describe {group}: {error}"),
    }
}
