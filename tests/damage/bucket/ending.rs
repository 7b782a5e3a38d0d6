//! Reads the log, during a run and after an operator has done all that the runbook suggests.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::RepairMode;
use taffrail::{Offset, Partition, ReadOptions};

use super::exemptions;
use super::formats::{Record, Records};
use super::plan::{Fault, Objects, Step, Topic, Who};
use super::world::{World, report};
use crate::plan::Stop;
use crate::trace;

/// The result of reading each offset of a replica.
#[derive(Debug, Default)]
pub(super) struct Reading {
    pub(super) records: Records,
    errors: BTreeMap<u64, String>,
    /// The offset at which the reader is waiting.
    end: u64,
}

impl World<'_> {
    pub(super) fn read(&self, partition: &Partition, pass_time: impl Fn(Duration)) -> Reading {
        let mut reading = Reading { end: partition.log_start_offset().0, ..Reading::default() };
        let mut delay = Duration::from_millis(1);
        while delay < Duration::from_secs(2) {
            let offset = reading.end;
            let is_at_end = offset >= partition.high_watermark().0;
            match partition.try_read(Offset(offset), ReadOptions::new().max_bytes(1)) {
                Ok(fetched) if fetched.next_offset().0 > offset => {
                    for record in &fetched {
                        let timestamp = record.timestamp().unwrap().0;
                        let key = record.key().unwrap();
                        reading.records.extend(Record::new(record.offset().0, timestamp, key, record.value()));
                    }
                    reading.end = fetched.next_offset().0;
                }
                Ok(_) if is_at_end => break,
                Ok(_) => {
                    pass_time(delay);
                    delay *= 2;
                    continue;
                }
                Err(error) => {
                    reading.errors.insert(offset, error.to_string());
                    if is_at_end {
                        break;
                    }
                    reading.end += 1;
                }
            }
            delay = Duration::from_millis(1);
        }
        let Reading { records, errors, end } = &reading;
        trace(format_args!(
            "    reads {records:?} up to {end}, but not {:?}: {:?}",
            errors.keys(),
            errors.values().next()
        ));
        self.check_sent(records);
        reading
    }

    pub(super) fn check_sent(&self, records: &Records) {
        for record in records.iter().filter(|_| self.plan.topic != Topic::Offsets) {
            let sent = self.sent.get(&record.timestamp);
            let expected = sent.map(|(sent, offset)| Record { offset: offset.unwrap_or(record.offset), ..*sent });
            assert!(expected == Some(*record), "a record was invented or moved: {record:?}");
        }
    }

    /// Returns whether `records` has the record, or one that overwrites it.
    pub(super) fn is_in(&self, record: &Record, records: &Records) -> bool {
        let is_overwritten = records.iter().any(|newer| newer.key == record.key && newer.offset > record.offset);
        records.contains(record) || (self.plan.topic != Topic::Plain && is_overwritten)
    }

    /// Returns whether a reader gets either the record or an error.
    pub(super) fn accounts_for(&self, record: &Record, reading: &Reading) -> bool {
        self.is_in(record, &reading.records) || reading.errors.contains_key(&record.offset.min(reading.end))
    }

    /// Checks that no key has come back although the bucket has safely kept its tombstone.
    pub(super) fn check_tombstones(&self, reading: &Reading) {
        if self.plan.steps.iter().any(|step| matches!(step, Step::DamageBucket(..))) {
            return;
        }
        for tombstone in self.oracle.uploaded.iter().filter(|it| it.value.is_none() && it.offset < reading.end) {
            let latest = reading.records.iter().rfind(|record| record.key == tombstone.key);
            let has_returned = latest.is_some_and(|it| it.value.is_some() && it.timestamp < tombstone.timestamp);
            assert!(!has_returned, "a deleted key has returned: {latest:?} despite {tombstone:?}");
        }
    }

    fn read_leader(&mut self) -> Option<Reading> {
        let partition = self.nodes.leader_log()?.raw_partition(self.plan.topic.name(), 0).ok()?;
        let reading = self.read(&partition, |duration| self.nodes.run_for(duration));
        self.check();
        for record in self.oracle.required.difference(&self.oracle.foreign) {
            let is_skipped = record.offset < reading.end && !self.accounts_for(record, &reading);
            assert!(!is_skipped, "a reader silently skips a record: {record:?}");
        }
        Some(reading)
    }

    pub(super) fn read_replicas(&mut self) {
        if self.rng.bool() {
            for replica in self.replicas() {
                self.read(&replica, |duration| self.nodes.run_for(duration));
            }
        }
        self.read_leader();
    }

    /// Tries ever stronger remedies until the log works.
    pub(super) fn end(&mut self) {
        self.step(Step::EndOutage);
        if self.rollback.is_some() {
            self.step(Step::Wait { seconds: 3 });
            self.step(Step::TakeOver);
        }
        if self.rollback.is_some() {
            self.step(Step::RecoverObjects);
            self.step(Step::TakeOver);
        }
        let remedies: [fn(&mut Self); 9] = [
            |world| world.step(Step::Wait { seconds: 3 }),
            |world| world.step(Step::Attach),
            Self::repair_with_store,
            |world| world.step(Step::ElectUnclean),
            Self::verify_and_acknowledge,
            Self::attach_without_old_objects,
            |world| world.step(Step::Wait { seconds: 30 }),
            // Attaching can elect a replica with corrupt records that the previous leader had evicted.
            Self::verify_and_acknowledge,
            Self::repeat_interrupted_attach,
        ];
        self.step(Step::Wait { seconds: 2 });
        let mut verdict = self.judge();
        for remedy in remedies {
            let Err(problem) = &verdict else { break };
            trace(format_args!("The operator finds that {problem}"));
            remedy(self);
            self.step(Step::Wait { seconds: 7 });
            verdict = self.judge();
        }
        verdict.unwrap_or_else(|problem| panic!("{problem}"));
        self.step(Step::Rehearse);
    }

    fn verify_and_acknowledge(&mut self) {
        self.step(Step::Verify);
        self.step(Step::AcknowledgeCorruption);
    }

    fn repeat_interrupted_attach(&mut self) {
        if self.attach_needs_acknowledgement {
            self.step(Step::Attach);
        }
    }

    /// A log never deletes the objects of another history, so the operator has to move them away.
    fn attach_without_old_objects(&mut self) {
        if self.has_started_over {
            self.step(Step::DamageBucket(Objects::Prefix, Fault::Missing));
        }
        self.step(Step::Attach);
    }

    fn repair_with_store(&mut self) {
        self.step(Step::Stop(Who::DataNodes, Stop::Clean));
        for node in self.nodes.stopped() {
            let verifier = self.verifier(node).object_store(self.store.connect(None));
            let result = verifier.discard_uploaded(self.rng.bool()).repair(RepairMode::Write);
            if report(result).is_some_and(|report| !report.repaired.is_empty()) {
                self.oracle.release(exemptions::given_up_by_repair);
            }
        }
        self.step(Step::Start);
    }

    /// Fails if the log needs an operator, and panics if it hides a loss.
    fn judge(&mut self) -> Result<(), String> {
        for (node, log) in &self.nodes.running {
            for error in log.background_errors() {
                trace(format_args!("    node {node} reports: {error}"));
            }
        }
        if self.oracle.required.is_empty() {
            return Ok(());
        }
        let reading = self.read_leader().ok_or("the partition has no leader")?;
        let leader = self.nodes.leader().ok_or("the partition has no leader")?;
        let census = &self.oracle.census;
        for record in self.oracle.required.iter().filter(|record| !self.is_in(record, &reading.records)) {
            if census.is_available(record) {
                return Err(format!("an intact copy is ignored: {record:?}"));
            }
            if !self.accounts_for(record, &reading) {
                return Err(format!("no read reports a lost record: {record:?}"));
            }
            let verified = self.verifier(leader).object_store(self.store.connect(None)).verify();
            assert!(!verified.is_ok_and(|it| it.problems.is_empty()), "the verifier misses a lost record: {record:?}");
        }
        if reading.errors.is_empty() {
            self.check_tombstones(&reading);
            self.judge_groups(&reading)?;
        }
        self.judge_uploads()
    }

    /// Fails unless the coordinator has the offsets that its partition has.
    fn judge_groups(&self, reading: &Reading) -> Result<(), String> {
        let commits = reading.records.iter().filter(|_| self.plan.topic == Topic::Offsets);
        let latest: BTreeMap<_, _> = commits.map(|record| (record.key, record.value)).collect();
        for (group, expected) in latest {
            let described = self.nodes.running[&0].describe_group(&group.to_string());
            let actual = described.map(|group| group.offsets.first().map(|offset| offset.committed.offset.0));
            if expected.is_some() && actual.as_ref().ok() != Some(&expected) {
                return Err(format!("a committed offset is ignored: {group} has {actual:?} instead of {expected:?}"));
            }
        }
        Ok(())
    }

    /// Fails if a local record does not reach the bucket.
    fn judge_uploads(&self) -> Result<(), String> {
        let config = self.nodes.running[&0].describe_topic(self.plan.topic.name()).unwrap().config;
        let is_paused = config.clone().set("remote.log.copy.disable", "false").unwrap().to_description() != config;
        let is_tiered = self.plan.topic == Topic::Offsets || config.get_remote_storage();
        if is_paused || !is_tiered {
            return Ok(());
        }
        let census = &self.oracle.census;
        match self.oracle.required.difference(&census.restorable).find(|record| census.is_local(record)) {
            Some(record) => Err(format!("the uploads do not resume: {record:?}")),
            None => Ok(()),
        }
    }
}
