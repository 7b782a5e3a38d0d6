//! Invariants checked after every step: topics exist, offsets never regress, and retention deletes only what its config
//! allows and no `RetentionPin` protects.

use taffrail::TopicConfig;
use taffrail::admin::TopicDescription;
use taffrail::clock::Clock;
use taffrail::partition::PartitionStats;

use super::model::{KnownRecord, PartitionId};
use super::promises::Promises;
use super::world::World;

impl World {
    pub(super) fn check_invariants(&mut self) {
        self.check_topic_list();
        self.check_tier();
        for name in self.topic_names() {
            if let Some(topic) = self.observe_topic(name) {
                self.check_topic(&topic);
            }
        }
        if self.rng.one_in(6) {
            self.scan_random_partition();
        }
        let operations = self.storage.operation_count();
        self.trace.log(format_args!("  {operations} operations"));
    }

    fn check_topic_list(&mut self) {
        let mut listed = self.log().list_topics().unwrap();
        listed.retain(|name| name != super::appenders::WAL.0);
        for name in self.topic_names() {
            let is_listed = listed.iter().any(|listed| listed == name);
            let topic = self.model.topic(name);
            assert!(is_listed || !topic.is_certainly_present(), "{name} is not listed");
            assert!(!is_listed || !topic.is_certainly_absent(), "{name} is listed, but should not exist");
        }
        assert!(
            listed.iter().all(|listed| self.topic_names().contains(&listed.as_str())),
            "{listed:?} includes a topic that was never created"
        );
    }

    fn check_topic(&mut self, topic: &TopicDescription) {
        let expected = topic.config.get_partitions() as usize;
        let open_count = topic.partitions.len();
        assert!(
            open_count == expected || self.errors_allowed,
            "{} has {open_count} of {expected} partitions",
            topic.name
        );
        for (index, stats) in (0..).zip(&topic.partitions) {
            self.check_offsets((topic.id, index), stats);
            self.check_last_stable_offset(topic, index);
            self.check_log_start_offset((topic.id, index), stats);
            self.track_poisoning(topic, index);
            self.check_pins((topic.id, index), stats);
        }
    }

    /// Checks that log start offset <= high watermark <= log end offset, that the high watermark never regresses, and
    /// that the log still reaches its last known record. If the topic fsyncs before acknowledging, also checks that
    /// everything below the high watermark is synced.
    fn check_offsets(&mut self, partition_id: PartitionId, stats: &PartitionStats) {
        let syncs_before_ack = self.model.syncs_before_ack(partition_id.0);
        let is_durable = self.model.survives_power_loss(partition_id);
        let start = stats.log_start_offset.0;
        let end = stats.log_end_offset.0;
        let high_watermark = stats.high_watermark.0;
        assert!(start <= high_watermark && high_watermark <= end, "{partition_id:?}: {stats:?}");
        assert!(
            !syncs_before_ack || high_watermark <= stats.synced_offset.0,
            "{partition_id:?} exposes unsynced records: {stats:?}"
        );
        let partition = self.model.partition(partition_id);
        let previous = partition.high_watermark;
        assert!(
            high_watermark >= previous,
            "{partition_id:?}: high watermark regressed from {previous} to {high_watermark}"
        );
        partition.high_watermark = high_watermark;
        if is_durable {
            partition.durable_high_watermark = partition.durable_high_watermark.max(high_watermark);
        }
        if let Some((offset, record)) = partition.records.last_key_value() {
            assert!(*offset < end, "{partition_id:?} ends at {end}, but should contain {record:?} at {offset}");
        }
    }

    /// Checks that the last stable offset neither exceeds the high watermark nor regresses, and that only corruption or
    /// a fault makes a partition uncleanable, that is, stops its compaction.
    fn check_last_stable_offset(&mut self, topic: &TopicDescription, index: u32) {
        let partition_id = (topic.id, index);
        let Some(partition) = self.partition(&topic.name, topic.id, index) else { return };
        let last_stable = partition.last_stable_offset().0;
        let high_watermark = partition.high_watermark().0;
        assert!(
            last_stable <= high_watermark,
            "{partition_id:?}: last stable offset {last_stable} exceeds high watermark {high_watermark}"
        );
        let is_durable = self.model.survives_power_loss(partition_id);
        let model = self.model.partition(partition_id);
        assert!(
            last_stable >= model.last_stable_offset,
            "{partition_id:?}: last stable offset regressed from {} to {last_stable}",
            model.last_stable_offset
        );
        model.last_stable_offset = last_stable;
        if is_durable {
            model.durable_last_stable_offset = model.durable_last_stable_offset.max(last_stable);
        }
        let is_corrupt = !model.corrupt_ranges.is_empty() || model.may_be_torn;
        if let Some((_, error)) = topic.uncleanable.iter().find(|(failed, _)| *failed == index) {
            self.trace.count("uncleanable partitions");
            assert!(is_corrupt || self.errors_allowed, "{partition_id:?} is uncleanable, but not corrupt: {error}");
        }
    }

    /// Checks that the log start offset only advances, and only past records that may be deleted.
    fn check_log_start_offset(&mut self, partition_id: PartitionId, stats: &PartitionStats) {
        let partition = self.model.partition(partition_id);
        let previous = partition.log_start_offset;
        let start = stats.log_start_offset.0;
        assert!(start >= previous, "{partition_id:?}: log start offset regressed from {previous} to {start}");
        let from = previous.max(partition.requested_start_offset);
        if start > from {
            let mut deleted: Vec<_> =
                partition.records.range(from..start).map(|(offset, record)| (*offset, *record)).collect();
            // Ignore records that compaction may have removed already.
            if self.model.is_compacted(partition_id.0) {
                deleted = self.model.filter_latest_per_key(partition_id, deleted);
            }
            self.check_retention(partition_id, &deleted, start, stats);
            self.trace.count("retention deletions");
            self.trace.log(format_args!(
                "retention advances the log start offset of {partition_id:?} from {from} to {start}"
            ));
        }
        let partition = self.model.partition(partition_id);
        partition.may_be_truncated = false;
        partition.advance_log_start_offset(start);
    }

    /// Checks that the age limit or the size limit justifies deleting these records.
    fn check_retention(
        &mut self,
        partition_id: PartitionId,
        deleted: &[(u64, KnownRecord)],
        start: u64,
        stats: &PartitionStats,
    ) {
        let now = self.clock.monotonic();
        let bytes = stats.bytes + self.remote_bytes(partition_id);
        let may_have_shrunk =
            self.model.partition(partition_id).may_be_truncated || self.model.is_compacted(partition_id.0);
        let allows_deletion = |config: &TopicConfig| {
            let promises = Promises::of(config);
            // A record is appended no earlier than it is sent.
            let age_of = |record: &KnownRecord| now.since(self.model.sent_at(record.serial));
            let is_old = |record: &KnownRecord| promises.age.is_some_and(|age| age_of(record) >= age);
            let expired_count = deleted.iter().rev().take_while(|(_, record)| is_old(record)).count();
            // A log that is now below its size limit may still have exceeded it. Size-based retention runs first, and
            // time-based retention can then shrink the log further, possibly by deleting records that the model has not
            // seen.
            let has_unseen = deleted.last().is_some_and(|(offset, _)| offset + 1 < start);
            let exceeded_size_limit =
                |retention_bytes| expired_count > 0 || has_unseen || bytes >= retention_bytes || may_have_shrunk;
            expired_count == deleted.len() || promises.bytes.is_some_and(exceeded_size_limit)
        };
        let configs = self.model.configs(partition_id.0);
        let earlier_configs = self.model.earlier_configs(partition_id);
        assert!(
            configs.iter().chain(earlier_configs).any(allows_deletion),
            "{partition_id:?} starts at {start}: retention deleted {deleted:?} too early, at {now:?}, \
                 {stats:?}, {configs:?}"
        );
    }

    /// Saves the configs in effect when a partition is poisoned, that is, rejects writes after an I/O failure.
    /// `check_retention` needs these configs, because reopening the partition completes an interrupted deletion even if
    /// the config has changed since.
    fn track_poisoning(&mut self, topic: &TopicDescription, index: u32) {
        let poison_cause = self.partition(&topic.name, topic.id, index).and_then(|partition| partition.poison_cause());
        let configs = self.model.configs(topic.id).to_vec();
        let model = self.model.partition((topic.id, index));
        match poison_cause {
            None => model.earlier_configs.clear(),
            Some(_) if model.earlier_configs.is_empty() => model.earlier_configs = configs,
            Some(_) => {}
        }
    }

    fn check_pins(&self, partition_id: PartitionId, stats: &PartitionStats) {
        for active in self.pins.iter().filter(|active| active.partition_id == partition_id) {
            let pinned_offset = active.pin.offset();
            assert!(
                stats.log_start_offset <= pinned_offset,
                "{partition_id:?} is pinned at {pinned_offset}, but starts at {}",
                stats.log_start_offset
            );
        }
    }
}
