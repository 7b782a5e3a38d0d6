//! Simulated handlers of pending records. They finish in any order, outlive seeks and rebalances, and sometimes drop a
//! record.

use taffrail::consumer::PendingRecord;
use taffrail::{Error, Offset, TopicPartition};

use super::progress::{OffsetSpan, UnfinishedRecord};
use super::world::World;

/// A pending record whose handler is still running.
pub(super) struct HeldRecord {
    /// Unique among the records of a member.
    id: u64,
    serial: u64,
    record: PendingRecord,
}

impl World {
    /// Passes a record to a handler. `start` is the position before the record.
    pub(super) fn hold_record(
        &mut self,
        group_index: usize,
        member_index: usize,
        record: PendingRecord,
        serial: u64,
        start: OffsetSpan,
    ) {
        let member = &mut self.groups[group_index].members[member_index];
        member.pending_record_count += 1;
        let id = member.pending_record_count;
        let unfinished = UnfinishedRecord { serial, offset: record.offset().0, start, is_dropped: false };
        member.progress(&partition_of(&record)).unfinished.insert(id, unfinished);
        member.held_records.push(HeldRecord { id, serial, record });
    }

    /// Lets a random number of the member's handlers end, in random order.
    pub(super) fn step_handlers(&mut self, group_index: usize, member_index: usize) {
        let held_count = self.groups[group_index].members[member_index].held_records.len();
        if held_count == 0 {
            return;
        }
        let count = self.rng.pick(&[1, held_count / 2, held_count - 1, held_count]);
        let dropped_turn = if self.rng.one_in(6) { Some(self.rng.index(count)) } else { None };
        for turn in 0..count {
            let held_records = &mut self.groups[group_index].members[member_index].held_records;
            let index = self.rng.index(held_records.len());
            let held = held_records.swap_remove(index);
            if dropped_turn == Some(turn) {
                self.drop_record(group_index, member_index, held);
            } else {
                self.finish_record(group_index, member_index, held);
            }
        }
    }

    pub(super) fn finish_all_records(&mut self, group_index: usize, member_index: usize) {
        for held in std::mem::take(&mut self.groups[group_index].members[member_index].held_records) {
            self.finish_record(group_index, member_index, held);
        }
    }

    fn finish_record(&mut self, group_index: usize, member_index: usize, held: HeldRecord) {
        let topic_partition = partition_of(&held.record);
        let member = &mut self.groups[group_index].members[member_index];
        self.trace.log(format_args!("{member} finishes {topic_partition}@{}", held.record.offset()));
        held.record.done();
        self.model.groups[group_index].processed.insert(held.serial);
        let unfinished = &mut member.progress(&topic_partition).unfinished;
        let has_earlier_record = unfinished.range(..held.id).next().is_some();
        match unfinished.remove(&held.id) {
            None => self.trace.count("records finished after a seek or rebalance"),
            Some(_) if has_earlier_record => self.trace.count("records finished out of order"),
            Some(_) => {}
        }
    }

    fn drop_record(&mut self, group_index: usize, member_index: usize, held: HeldRecord) {
        let topic_partition = partition_of(&held.record);
        let member = &mut self.groups[group_index].members[member_index];
        self.trace.log(format_args!("{member} drops {topic_partition}@{}", held.record.offset()));
        drop(held.record);
        if let Some(record) = member.progress(&topic_partition).unfinished.get_mut(&held.id) {
            record.is_dropped = true;
        }
    }

    /// Checks that a dropped record explains [`Error::UnfinishedRecord`]. Then retries the record, skips it, or ignores
    /// the error.
    pub(super) fn on_unfinished_record_error(
        &mut self,
        group_index: usize,
        member_index: usize,
        topic_partition: &TopicPartition,
        offset: u64,
    ) {
        let member = &mut self.groups[group_index].members[member_index];
        let progress = member.progress(topic_partition).clone();
        let first_offset = progress.first_unfinished().map(|record| record.offset);
        assert!(
            first_offset == Some(offset) && progress.has_dropped_record(),
            "{member} reports the unfinished record {topic_partition}@{offset}, but has {progress:?}"
        );
        self.trace.count("unfinished record errors");
        match self.rng.below(3) {
            0 => self.seek_member_to(group_index, member_index, topic_partition, offset),
            1 => self.seek_member_to(group_index, member_index, topic_partition, offset + 1),
            _ => {}
        }
    }

    /// Checks that an explicit commit cannot pass an unfinished record.
    pub(super) fn commit_past_unfinished_record(&mut self, group_index: usize, member_index: usize) {
        let member = &self.groups[group_index].members[member_index];
        let mut partitions = member.progress.iter();
        let first = partitions.find_map(|(name, progress)| Some((name.clone(), progress.first_unfinished()?.offset)));
        let Some((topic_partition, unfinished)) = first else { return };
        let member = &mut self.groups[group_index].members[member_index];
        let result = member.consumer().commit_offsets([(topic_partition.clone(), Offset(unfinished + 1))]);
        self.trace.log(format_args!("{member} commits past {topic_partition}@{unfinished}: {result:?}"));
        match result {
            Ok(()) => panic!("{member} committed the unfinished record {topic_partition}@{unfinished}"),
            Err(Error::UnfinishedRecord { offset, .. }) => {
                assert_eq!(offset.0, unfinished, "{member} reports the wrong unfinished record");
                self.trace.count("commits rejected for an unfinished record");
            }
            Err(error) => {
                let topic = self.assigned_partition(group_index, member_index, &topic_partition).topic;
                if self.partition(&topic_partition.topic, topic, topic_partition.partition).is_some() {
                    self.assert_error_allowed(&error, "failed to commit offsets");
                }
            }
        }
        self.process_member_events(group_index, member_index);
    }
}

pub(super) fn partition_of(record: &PendingRecord) -> TopicPartition {
    TopicPartition { topic: record.topic().to_owned(), partition: record.partition() }
}
