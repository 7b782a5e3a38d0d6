//! Compares what the observers found with what the clients sent and were told.

use std::collections::BTreeMap;
use std::ops::Range;

use taffrail::{CleanupPolicy, Durability, TopicPartition};

use crate::damage::Damage;
use crate::model::{Guarantee, Model, Outcome, RecordId, Sent, Variable};
use crate::observers::{Observer, PartitionView, Report, Subject, View};
use crate::plan::{Plan, Stop};
use crate::{exemptions, trace};

pub(crate) struct Oracle<'a> {
    pub(crate) plan: &'a Plan,
    pub(crate) model: &'a Model,
    pub(crate) stop: Stop,
    pub(crate) damage: Option<&'a Damage>,
}

impl Oracle<'_> {
    pub(crate) fn check(&self, view: &View) {
        trace(format_args!("{:?} reports {:?}", view.observer, view.reports));
        for report in &view.reports {
            assert!(self.is_justified(report), "{:?} reports without cause: {}", view.observer, report.text);
        }
        for (name, seen) in &view.partitions {
            let offsets: BTreeMap<_, _> = seen.records.iter().map(|(id, record)| (record.offset, id)).collect();
            trace(format_args!("  {name} has {offsets:?}"));
            self.check_nothing_is_invented(view.observer, name, seen);
            if !view.warns_of(&Subject::Partition(name.clone())) {
                self.check_nothing_is_missing(view.observer, name, seen, &(0..0));
                self.check_deletion_holds(view.observer, name, seen);
            }
        }
        self.check_transactions(view);
        self.check_variables(view);
    }

    /// Only damage justifies a report, and damage to one of the user's partitions justifies none about another.
    fn is_justified(&self, report: &Report) -> bool {
        match (&report.subject, self.damage) {
            (Subject::UnreplayedJournal, None) => self.stop == Stop::PowerLoss,
            (Subject::DerivedFile, None) => self.model.damaged_indexes.iter().any(|path| report.text.contains(path)),
            (_, None) => false,
            (Subject::Partition(name), Some(damage)) => match damage.directory().parse::<TopicPartition>() {
                Ok(damaged) if !damaged.topic.starts_with("__") => damaged.topic == name.topic,
                _ => true,
            },
            (_, Some(_)) => true,
        }
    }

    fn check_nothing_is_invented(&self, observer: Observer, name: &TopicPartition, seen: &PartitionView) {
        for (id, record) in &seen.records {
            let offset = record.offset;
            let sent = self.model.partitions[name].records.get(id);
            let Some(sent) = sent.filter(|sent| record.key == [sent.key] && record.value == sent.value) else {
                panic!("{observer:?} returns a record that nobody sent, at offset {offset} of {name}");
            };
            let has_moved = sent.offset.is_some_and(|acknowledged| acknowledged != offset);
            assert!(
                !has_moved || exemptions::may_move(self, name),
                "{observer:?} moves record {id} of {name} to {offset}"
            );
        }
    }

    /// Checks that a repaired log lacks only records that were in the damaged file, whatever was reported.
    pub(crate) fn check_loss_is_confined(&self, view: &View) {
        let damage = self.damage.unwrap();
        for (name, seen) in &view.partitions {
            let mut lost = damage.offsets_at_risk(&name.to_string());
            if self.model.partitions[name].cleanup == CleanupPolicy::Compact {
                // A lost record may have replaced any earlier one.
                lost.start = 0;
            }
            self.check_nothing_is_missing(view.observer, name, seen, &lost);
        }
    }

    fn check_deletion_holds(&self, observer: Observer, name: &TopicPartition, seen: &PartitionView) {
        // The segments of an export are read without their checkpoint.
        if observer == Observer::Export || exemptions::may_undo_deletion(self, name) {
            return;
        }
        let start = self.model.partitions[name].start;
        assert!(
            seen.records.values().all(|record| record.offset >= start),
            "{observer:?} has deleted records of {name}"
        );
    }

    fn check_nothing_is_missing(
        &self,
        observer: Observer,
        name: &TopicPartition,
        seen: &PartitionView,
        lost: &Range<u64>,
    ) {
        let partition = &self.model.partitions[name];
        let lowest_visible = match observer {
            _ if self.reads_outdated_high_watermark(observer) => return,
            Observer::ReadOnly if exemptions::may_stop_reading_early(self, &name.to_string()) => return,
            Observer::ReadOnly => partition.full_guarantee(),
            _ => Guarantee::Written,
        };
        for (id, sent) in &partition.records {
            if sent.guarantee < lowest_visible || seen.records.contains_key(id) || lost.contains(&sent.offset.unwrap())
            {
                continue;
            }
            let is_compacted = partition.cleanup == CleanupPolicy::Compact && self.is_obsolete(name, sent, seen);
            // Kafka would give a transaction without a marker the outcome of the next one.
            let is_served =
                self.model.accepted_outcome(*id) == Some(Outcome::Committed) && !self.may_lack_markers(name);
            let is_left_out = observer == Observer::Export && self.may_be_aborted(name, sent) && !is_served;
            assert!(
                is_compacted || is_left_out || exemptions::may_lose_record(self, name, sent),
                "{observer:?} silently lacks record {id} at offset {} of {name}, which was {:?}",
                sent.offset.unwrap(),
                sent.guarantee
            );
        }
    }

    /// The directory of a node is read only up to its last checkpoint.
    fn reads_outdated_high_watermark(&self, observer: Observer) -> bool {
        self.plan.is_cluster() && observer != Observer::Open && (self.stop != Stop::Clean || self.damage.is_some())
    }

    fn may_be_aborted(&self, name: &TopicPartition, sent: &Sent) -> bool {
        self.model.outcome(sent) != Outcome::Committed || (sent.transaction.is_some() && self.may_lack_markers(name))
    }

    /// Under `Os`, a power loss can remove a transaction's marker like any other record.
    fn may_lack_markers(&self, name: &TopicPartition) -> bool {
        self.model.partitions[name].durability == Durability::Os
            && (self.model.has_lost_power || exemptions::may_lose_unsynced_marker(self, name))
    }

    fn is_obsolete(&self, name: &TopicPartition, sent: &Sent, seen: &PartitionView) -> bool {
        let can_replace = |id: &RecordId| {
            let other = &self.model.partitions[name].records[id];
            other.key == sent.key && self.model.outcome(other) != Outcome::Aborted
        };
        // Damage may have moved the replacement since the compaction.
        let original_offset = |id, found| self.model.partitions[name].records[id].offset.or(Some(found));
        self.may_be_aborted(name, sent)
            || seen
                .records
                .iter()
                .any(|(id, record)| original_offset(id, record.offset) > sent.offset && can_replace(id))
    }

    /// Checks that the records of each transaction are visible together, and only after a commit.
    fn check_transactions(&self, view: &View) {
        let mut outcomes = self.model.transactions.clone();
        for (name, seen) in &view.partitions {
            if view.warns_of(&Subject::Partition(name.clone())) || view.warns_of(&Subject::InternalTopic) {
                continue;
            }
            let partition = &self.model.partitions[name];
            for (id, _) in seen.records.iter().filter(|(_, record)| record.offset < seen.stable_end) {
                let found = if seen.committed.contains(id) { Outcome::Committed } else { Outcome::Aborted };
                let expected = match partition.records[id].transaction {
                    Some(_) if found == Outcome::Aborted && self.may_lack_markers(name) => continue,
                    Some(index) if outcomes[index] == Outcome::Damaged => {
                        &mut self.model.accepted_outcome(*id).unwrap_or(Outcome::Damaged)
                    }
                    Some(index) => &mut outcomes[index],
                    None => &mut Outcome::Committed,
                };
                match *expected {
                    Outcome::Damaged => {}
                    Outcome::Unknown => *expected = found,
                    _ => assert!(
                        found == *expected || exemptions::may_lose_outcome(self),
                        "{:?} treats record {id} of {name} as {found:?}",
                        view.observer
                    ),
                }
            }
        }
    }

    fn check_variables(&self, view: &View) {
        for (variable, value) in &view.variables {
            let subject = match variable {
                Variable::Setting(_) => Subject::Log,
                Variable::Offset(_) if self.reads_outdated_high_watermark(view.observer) => continue,
                Variable::Offset(_) => Subject::InternalTopic,
            };
            let allowed = &self.model.variables[variable];
            assert!(
                allowed.contains(value)
                    || view.warns_of(&subject)
                    || exemptions::may_lose_variable(self, view.observer, variable),
                "{:?} silently finds {value:?} for {variable:?}, instead of one of {allowed:?}",
                view.observer
            );
        }
    }

    /// Compares the view of a stopped log with the view after opening it.
    pub(crate) fn check_agreement(&self, stopped: &View, opened: &View) {
        let observer = stopped.observer;
        // A node also reports its elections and its identity, which the verifier does not examine.
        if observer == Observer::Verify && !self.plan.is_cluster() {
            assert!(
                opened.reports.is_empty() || !stopped.reports.is_empty(),
                "Verify finds nothing, but Open reports {}",
                opened.reports[0].text
            );
        }
        for (name, seen) in &stopped.partitions {
            let subject = Subject::Partition(name.clone());
            let is_compacted = self.model.partitions[name].cleanup == CleanupPolicy::Compact;
            if stopped.warns_of(&subject) || opened.warns_of(&subject) || is_compacted {
                continue;
            }
            let later = &opened.partitions[name];
            for (id, record) in seen.records.iter().filter(|(_, record)| record.offset >= later.start) {
                // Only an open replays the journal, which puts a batch that has moved back in its place.
                let is_same = |other| other == record || exemptions::may_move(self, name);
                assert!(
                    later.records.get(id).is_some_and(is_same),
                    "{observer:?} has record {id} of {name}, but Open has not"
                );
            }
        }
    }
}

/// Checks that no transaction holds back the readers of an open log.
pub(crate) fn check_readers_reach_the_end(view: &View) {
    for (name, seen) in &view.partitions {
        let end = seen.stable_end;
        assert!(seen.records.values().all(|record| record.offset < end), "readers of {name} stall at offset {end}");
    }
}
