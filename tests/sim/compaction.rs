//! Simulated compaction and its invariants: offsets are preserved, the latest record of each key survives, and
//! tombstones are removed only after `delete.retention.ms`.
//!
//! The model identifies each record by its serial number, which is its index in `Model::sent`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use taffrail::clock::MonotonicTime;
use taffrail::config::CleanerConfig;
use taffrail::partition::CompactionStopReason;
use taffrail::{Error, Partition};

use super::model::{KnownRecord, Model, PartitionId, PartitionModel};
use super::plan::MAX_DELETE_RETENTION;
use super::promises::Promises;
use super::record::SentRecord;
use super::scan::PartitionSnapshot;
use super::world::World;

impl World {
    /// Returns a cleaner config, usually with tiny buffers.
    pub(super) fn random_cleaner_config(&mut self) -> CleanerConfig {
        CleanerConfig::new()
            .dedupe_buffer_size(self.rng.pick(&[96, 200, 1 << 20]))
            .io_buffer_size(self.rng.pick(&[1, 300, 4_000]))
            .max_io_bytes_per_second(self.rng.pick(&[None, None, Some(1_000)]))
            .backoff(Duration::from_millis(self.rng.pick(&[100, 1_000, 15_000])))
    }

    /// Compacts a random partition, sometimes rolling it first.
    pub(super) fn step_compaction(&mut self) {
        let Some((name, partition_id, partition)) = self.random_partition() else { return };
        if self.rng.one_in(3) {
            self.roll(name, partition_id, &partition);
        }
        let result = self.log().compact((name, partition_id.1));
        self.trace.log(format_args!("compacts {name}-{}: {result:?}", partition_id.1));
        match result {
            Ok(report) => {
                assert!(self.model.is_compacted(partition_id.0), "{name} was compacted despite its cleanup policy");
                if report.records_dropped > 0 {
                    self.trace.count("compactions");
                }
                if matches!(report.stop_reason, CompactionStopReason::DiskFull { .. }) {
                    assert!(self.errors_allowed, "compaction ran out of disk space (no fault was injected)");
                }
            }
            Err(Error::CleanupPolicyMismatch { .. }) => {}
            Err(Error::Corrupt { .. }) if self.model.partition(partition_id).may_be_corrupt() => {}
            Err(error) => self.assert_error_allowed(&error, "failed to compact"),
        }
    }

    fn roll(&mut self, name: &str, partition_id: PartitionId, partition: &Partition) {
        let result = partition.roll();
        self.trace.log(format_args!("rolls {name}-{}: {result:?}", partition_id.1));
        if let Err(error) = result {
            self.assert_error_allowed(&error, "failed to roll");
        }
    }

    /// Fully compacts all compacted topics after faults stop. Afterwards, each key must have at most its latest record,
    /// and all tombstones must be gone if the topic names a limit for them.
    pub(super) fn run_final_compaction(&mut self) {
        let topics: Vec<_> = self.topic_names().iter().filter_map(|name| self.describe_topic(name)).collect();
        let compacted: Vec<_> =
            topics.into_iter().filter(|topic| topic.config.get_cleanup_policy().compacts()).collect();
        if compacted.is_empty() {
            return;
        }
        // Release the retention pins, because compaction keeps the records at or after a pinned offset.
        self.pins.clear();
        self.outlast_wrong_first_clock();
        for round in 0..3 {
            // A tombstone's deletion time may have been set under an earlier config, so wait for the longest possible
            // `delete.retention.ms`.
            self.advance_clock(MAX_DELETE_RETENTION + Duration::from_secs(60));
            for topic in &compacted {
                for index in (0..).take(topic.partitions.len()) {
                    self.compact_fully(&topic.name, (topic.id, index), round);
                }
            }
        }
    }

    /// Runs one round of the final compaction. Round 0 rolls the partition first, and round 2 must leave no tombstones
    /// that can expire.
    fn compact_fully(&mut self, name: &str, partition_id: PartitionId, round: u32) {
        let Some(partition) = self.partition(name, partition_id.0, partition_id.1) else { return };
        let is_corrupt = self.model.partition(partition_id).may_be_corrupt();
        if round == 0 {
            self.roll(name, partition_id, &partition);
        }
        let report = match self.log().compact((name, partition_id.1)) {
            Err(error) => {
                assert!(is_corrupt, "failed to compact {name}-{}: {error}", partition_id.1);
                return;
            }
            Ok(report) => report,
        };
        self.trace.log(format_args!("fully compacts {name}-{}: {report}", partition_id.1));
        assert!(
            matches!(report.stop_reason, CompactionStopReason::Complete),
            "compaction of {name}-{} is incomplete: {report}",
            partition_id.1
        );
        let Some(snapshot) = self.read_and_check(partition_id, &partition) else { return };
        let cleaned_offset = report.cleaned_offset.0;
        let has_limit = |config| Promises::of(config).tombstone_limit.is_some();
        let tombstones_expired = round >= 2 && self.model.configs(partition_id.0).iter().all(has_limit);
        self.model.check_compacted(partition_id, &snapshot, cleaned_offset, tombstones_expired);
    }
}

/// The records that compaction has removed since the simulator last read the whole partition.
#[derive(Default)]
struct RemovedRecords {
    offsets: Vec<u64>,
    /// The keys and offsets of records removed in favour of a later record.
    superseded: Vec<(String, u64)>,
    /// The keys and offsets of tombstones removed after their retention period.
    expired_tombstones: Vec<(String, u64)>,
    /// The serial numbers of records whose transactions must have been aborted.
    aborted: Vec<u64>,
}

impl Model {
    /// Returns whether compaction may ever have been enabled for the topic.
    pub(super) fn is_compacted(&self, topic: taffrail::types::TopicId) -> bool {
        self.topic_by_id(topic).is_some_and(|topic| topic.is_compacted)
    }

    /// Returns those `records` that compaction must keep because they hold the latest value of their key.
    pub(super) fn filter_latest_per_key(
        &self,
        partition_id: PartitionId,
        records: Vec<(u64, KnownRecord)>,
    ) -> Vec<(u64, KnownRecord)> {
        let Some(partition) = self.partitions.get(&partition_id) else { return records };
        let is_last = |(offset, record): &(u64, KnownRecord)| {
            let Some(key) = self.key(record.serial) else { return !self.is_aborted(record.serial) };
            let has_same_key = |other: &KnownRecord| self.key(other.serial) == Some(key);
            let is_live = !self.is_aborted(record.serial) && !self.is_tombstone(record.serial);
            let is_superseded = partition.records.range(offset + 1..).any(|(_, record)| has_same_key(record));
            is_live && !is_superseded && self.unobserved_records(partition_id, key).next().is_none()
        };
        records.into_iter().filter(is_last).collect()
    }

    fn key(&self, serial: u64) -> Option<&str> {
        self.sent[usize::try_from(serial).unwrap()].key.as_deref()
    }

    fn is_tombstone(&self, serial: u64) -> bool {
        self.sent[usize::try_from(serial).unwrap()].value_len.is_none()
    }

    /// Asserts that compaction was allowed to remove every known record that is missing from `snapshot`.
    pub(super) fn check_removed_records(
        &mut self,
        partition_id: PartitionId,
        snapshot: &PartitionSnapshot,
        pinned_offset: Option<u64>,
        now: MonotonicTime,
    ) {
        let present: BTreeSet<u64> = snapshot.records().map(|(offset, _)| offset).collect();
        let is_compacted = self.is_compacted(partition_id.0);
        let delete_retention = match self.topic_by_id(partition_id.0) {
            Some(topic) => topic.min_delete_retention,
            None => Duration::ZERO,
        };
        let Some(partition) = self.partitions.get(&partition_id) else { return };
        let mut removed = RemovedRecords::default();
        // The latest non-aborted offset of each key below the last stable offset.
        let mut latest: BTreeMap<&str, u64> = BTreeMap::new();
        for (offset, record) in partition.records.range(snapshot.start..).rev() {
            let is_present = present.contains(offset);
            if !is_present {
                assert!(is_compacted, "{partition_id:?} lost {record:?} at {offset}: {snapshot:?}");
                let is_pinned = pinned_offset.is_some_and(|pinned_offset| *offset >= pinned_offset);
                assert!(
                    !is_pinned,
                    "{partition_id:?} is pinned at {pinned_offset:?}, but {record:?} at {offset} was removed"
                );
                let is_stable = *offset < snapshot.last_stable_offset;
                assert!(
                    is_stable,
                    "{partition_id:?}: {record:?} at {offset} was removed at or above the last stable offset"
                );
                removed.offsets.push(*offset);
            }
            let is_live = *offset < snapshot.last_stable_offset && !self.is_aborted(record.serial);
            if !is_live {
                continue;
            }
            let Some(key) = self.key(record.serial) else {
                let may_be_aborted =
                    !self.is_decided(record.serial) || self.may_have_lost_marker(partition_id, record.serial);
                assert!(is_present || may_be_aborted, "{partition_id:?} lost {record:?} without a key at {offset}");
                continue;
            };
            if is_present {
                latest.entry(key).or_insert(*offset);
            } else if latest.contains_key(key) {
                // The record of an undecided transaction may have been removed as aborted instead.
                if self.is_decided(record.serial) {
                    removed.superseded.push((key.to_owned(), *offset));
                }
            } else if !self.is_decided(record.serial) {
                // The transaction was aborted, but the model has not observed that yet.
                removed.aborted.push(record.serial);
            } else if self.is_tombstone(record.serial) && now.since(self.sent_at(record.serial)) >= delete_retention {
                latest.insert(key, *offset);
                removed.expired_tombstones.push((key.to_owned(), *offset));
            } else if self.may_have_lost_marker(partition_id, record.serial) {
                // A power loss dropped the transaction marker.
                removed.aborted.push(record.serial);
            } else {
                let may_be_deleted = self.may_have_expired_tombstone(partition_id, key, delete_retention, now);
                assert!(
                    may_be_deleted,
                    "{partition_id:?} lost the latest record of {key}, {record:?} at {offset} (delete retention \
                     {delete_retention:?})"
                );
            }
        }
        let latest: BTreeMap<String, u64> = latest.into_iter().map(|(key, offset)| (key.to_owned(), offset)).collect();
        for serial in &removed.aborted {
            self.observe_aborted(partition_id, *serial, now);
        }
        let partition = self.partition(partition_id);
        partition.apply_removals(removed);
        partition.mark_scanned(snapshot.last_stable_offset);
        for (key, offset) in self.partition(partition_id).superseded_without_successor(&latest, snapshot.start) {
            let may_be_deleted = self.may_have_expired_tombstone(partition_id, &key, delete_retention, now);
            let records = &self.partition(partition_id).records;
            let message = format!(
                "{partition_id:?} lost both {key} at {offset} and the record that superseded it: \
                     {records:?}, {snapshot:?}"
            );
            assert!(may_be_deleted, "{message}");
        }
    }

    pub(super) fn sent_at(&self, serial: u64) -> MonotonicTime {
        self.sent[usize::try_from(serial).unwrap()].sent_at
    }

    /// Returns the records with `key` that a producer accepted, but that are not known to be in the log.
    fn unobserved_records<'m>(
        &'m self,
        partition_id: PartitionId,
        key: &'m str,
    ) -> impl Iterator<Item = &'m SentRecord> {
        let records = self.partitions.get(&partition_id).map(|partition| &partition.records);
        self.sent.iter().filter(move |sent| {
            let is_present =
                sent.offset.is_some_and(|offset| records.is_some_and(|records| records.contains_key(&offset)));
            (sent.topic, sent.partition) == partition_id
                && !sent.rejected
                && !is_present
                && sent.key.as_deref() == Some(key)
        })
    }

    /// Returns whether an unobserved tombstone for `key` may have been written and then removed.
    fn may_have_expired_tombstone(
        &self,
        partition_id: PartitionId,
        key: &str,
        delete_retention: Duration,
        now: MonotonicTime,
    ) -> bool {
        self.unobserved_records(partition_id, key)
            .any(|sent| sent.value_len.is_none() && now.since(sent.sent_at) >= delete_retention)
    }

    /// Checks that keys are unique below `cleaned_offset`, and that no aborted records remain there. If
    /// `tombstones_expired` is set, no tombstones may remain there either.
    fn check_compacted(
        &self,
        partition_id: PartitionId,
        snapshot: &PartitionSnapshot,
        cleaned_offset: u64,
        tombstones_expired: bool,
    ) {
        let mut seen_keys: BTreeSet<&str> = BTreeSet::new();
        for (offset, serial) in snapshot.records().filter(|(offset, _)| *offset < cleaned_offset) {
            assert!(!self.is_aborted(serial), "{partition_id:?} still has aborted record {serial} at {offset}");
            let Some(key) = self.key(serial) else { continue };
            assert!(
                seen_keys.insert(key),
                "{partition_id:?} has {key} twice below {cleaned_offset}, also at {offset}: {snapshot:?}"
            );
            let may_remain = !tombstones_expired || !self.is_tombstone(serial);
            assert!(may_remain, "{partition_id:?} still has an expired tombstone for {key} at {offset}");
        }
    }
}

impl PartitionModel {
    fn may_be_corrupt(&self) -> bool {
        self.may_be_torn || !self.corrupt_ranges.is_empty()
    }

    /// Records that everything below `end` was read, so any offset in that range that the model does not know holds no
    /// record.
    fn mark_scanned(&mut self, end: u64) {
        self.scanned_up_to = self.scanned_up_to.max(end);
    }

    fn apply_removals(&mut self, removed: RemovedRecords) {
        let RemovedRecords { offsets, superseded, expired_tombstones, .. } = removed;
        for offset in offsets {
            self.records.remove(&offset);
            self.compacted_offsets.insert(offset);
        }
        for (key, offset) in superseded {
            let latest = self.superseded.entry(key).or_default();
            *latest = (*latest).max(offset);
        }
        for (key, offset) in expired_tombstones {
            let latest = self.expired_tombstones.entry(key).or_default();
            *latest = (*latest).max(offset);
        }
    }

    /// Returns the key and offset of each record that compaction removed as superseded, if the key no longer has a
    /// later record or an expired tombstone. `latest` maps each key to its latest offset. Forgets the records below
    /// `start`, the log start offset.
    fn superseded_without_successor(&mut self, latest: &BTreeMap<String, u64>, start: u64) -> Vec<(String, u64)> {
        self.superseded.retain(|_, offset| *offset >= start);
        let is_lost = |(key, offset): &(&String, &u64)| {
            let mut candidates = latest.get(*key).into_iter().chain(self.expired_tombstones.get(*key));
            let has_successor = candidates.any(|candidate| candidate > offset);
            !has_successor
        };
        self.superseded.iter().filter(is_lost).map(|(key, offset)| (key.clone(), *offset)).collect()
    }
}
