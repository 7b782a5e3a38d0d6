//! What clients and operators do, and which losses they accept by doing it.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::cluster::ReassignmentPlan;
use taffrail::storage::{MemoryStorage, Storage as _};
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::{AttachMode, RestoreMode, RestoreReport};
use taffrail::tools::verify::{RepairMode, Verifier};
use taffrail::types::NodeId;
use taffrail::{Log, Offset, Partition, Result, Timestamp, TopicConfig};

use super::census::directory_of;
use super::exemptions;
use super::formats::{Record, Records, records_in};
use super::nodes::SECOND;
use super::plan::{Fault, Step, Topic, Who};
use super::store::METADATA;
use super::world::{INPUT, INPUT_RECORDS, Rollback, World, report};
use crate::damage::is_segment;
use crate::machine::START;
use crate::plan::one_in;
use crate::support::cluster::DIRECTORY;
use crate::support::damage::files_in;
use crate::trace;

/// The distance between the timestamps of records. It is longer than a run, so that none expires by itself.
const HOUR: i64 = 3_600_000;

impl World<'_> {
    pub(super) fn use_log(&mut self, step: Step) {
        let Some(log) = self.nodes.running.get(&0).cloned() else { return };
        let result = match step {
            Step::Append(count) => (0..count).try_for_each(|_| self.append(&log)),
            Step::Commit => self.commit_offset(&log),
            Step::Evict => {
                let limits =
                    [("local.retention.bytes", "0"), ("local.retention.bytes", "500"), ("local.retention.ms", "1")];
                let (key, value) = self.rng.choice(limits).unwrap();
                self.configure(&log, |config| config.set(key, value))
            }
            Step::Expire => self.expire(&log),
            Step::DeleteRecords => self.delete_records(),
            Step::ToggleUploads => {
                let is_disabled = self.rng.bool().to_string();
                self.configure(&log, |config| config.set("remote.log.copy.disable", &is_disabled))
            }
            Step::ToggleTier => self.watch_for_adoption(|world| world.toggle_tier(&log)),
            Step::RecreateTopic => self.watch_for_adoption(|world| world.recreate_topic(&log)),
            Step::Compact => self.compact(),
            Step::Read => return self.read_replicas(),
            Step::Verify => return self.replicas().iter().for_each(|replica| drop(report(replica.verify()))),
            Step::AcknowledgeCorruption => self.acknowledge_corruption(),
            Step::BackUp => self.back_up(),
            Step::Reassign => self.reassign(&log),
            Step::ElectUnclean => log.cluster().and_then(|cluster| cluster.elect_unclean_leader(self.name())).map(drop),
            Step::Attach => self.attach(),
            _ => unreachable!("{step:?} needs no running log"),
        };
        report(result);
    }

    pub(super) fn name(&self) -> (&'static str, u32) {
        (self.plan.topic.name(), 0)
    }

    pub(super) fn replicas(&self) -> Vec<Partition> {
        self.nodes.running.values().filter_map(|log| log.raw_partition(self.plan.topic.name(), 0).ok()).collect()
    }

    /// Returns one of two frequent keys, or a rare one.
    fn choose_key(&mut self) -> char {
        if one_in(&mut self.rng, 3) { self.rng.lowercase() } else { self.rng.char('a'..='b') }
    }

    pub(super) fn append(&mut self, log: &Log) -> Result<()> {
        if self.plan.topic == Topic::Offsets {
            return self.commit_offset(log);
        }
        let producer = log.producer().idempotent(false).linger(Duration::ZERO).delivery_timeout(2 * SECOND).open()?;
        let number = self.sent.len() as u64;
        let timestamp = START.0 - (200 - number.cast_signed()) * HOUR;
        let is_tombstone = self.plan.topic == Topic::Compacted && one_in(&mut self.rng, 8);
        let value = if is_tombstone { None } else { Some(number) };
        let mut record = Record { offset: u64::MAX, timestamp, key: self.choose_key(), value };
        self.sent.insert(timestamp, (record, None));
        let is_tiered = log.describe_topic(self.plan.topic.name())?.config.get_remote_storage();
        // Otherwise, compaction must wait for the upload.
        if is_tombstone || !is_tiered {
            self.oracle.overwrite_with(record);
        }
        let key = record.key.to_string();
        let bytes = number.to_be_bytes().repeat(5);
        let sent =
            if is_tombstone { taffrail::Record::tombstone(&key) } else { taffrail::Record::new(&bytes).key(&key) };
        let knows_of_contradiction = is_tiered && self.reports_divergence();
        record.offset = producer.send(self.plan.topic.name(), sent.timestamp(Timestamp(timestamp)))?.wait()?.offset.0;
        let is_reused = self.oracle.census.restorable.iter().any(|uploaded| uploaded.offset == record.offset);
        assert!(!(is_reused && knows_of_contradiction), "an uploaded offset was knowingly reused: {record:?}");
        self.sent.insert(timestamp, (record, Some(record.offset)));
        self.oracle.commit(record);
        Ok(())
    }

    fn reports_divergence(&self) -> bool {
        let (Some(leader), Some(prefix)) = (self.nodes.leader_log(), self.store.prefixes().pop()) else { return false };
        if self.oracle.disabled.contains(&prefix) {
            return false;
        }
        leader.background_errors().iter().any(|error| {
            matches!(error, taffrail::Error::Tier { problem: taffrail::error::TierProblem::Diverged, location, .. }
                if location.contains(&prefix))
        })
    }

    fn commit_offset(&mut self, log: &Log) -> Result<()> {
        let group = self.choose_key();
        let target = OffsetResetTarget::Offset(Offset(self.rng.u64(..=INPUT_RECORDS)));
        log.reset_group_offsets(&group.to_string(), INPUT, target)?;
        if self.plan.topic == Topic::Offsets {
            self.check();
            let newest = self.oracle.census.local.values().flatten().max_by_key(|record| record.timestamp);
            self.oracle.commit(*newest.expect("a commit should be on a disk"));
            if one_in(&mut self.rng, 3) {
                self.replicas().iter().try_for_each(|partition| partition.roll())?;
            }
        }
        Ok(())
    }

    pub(super) fn configure(&self, log: &Log, change: impl FnOnce(TopicConfig) -> Result<TopicConfig>) -> Result<()> {
        let name = self.plan.topic.name();
        log.set_topic_config(name, change(log.describe_topic(name)?.config)?)
    }

    fn expire(&mut self, log: &Log) -> Result<()> {
        let Some(&last) = self.rng.choice(self.sent.keys()) else { return Ok(()) };
        self.oracle.foreign.retain(|record| self.rollback == Some(Rollback::Metadata) || record.timestamp > last);
        self.oracle.release(|record, _| record.timestamp <= last);
        self.configure(log, |config| config.set("retention.ms", &(START.0 - last).to_string()))
    }

    fn delete_records(&mut self) -> Result<()> {
        let Some(leader) = self.nodes.leader_log() else { return Ok(()) };
        let (topic, index) = self.name();
        let partition = leader.raw_partition(topic, index)?;
        let end = partition.high_watermark().0;
        let offset = self.rng.u64(..=2 * end).min(end);
        trace(format_args!("    below offset {offset}"));
        partition.delete_records(Offset(offset))?;
        self.oracle.release(|record, _| record.offset < offset);
        Ok(())
    }

    /// Runs a command that may wait for an unclean leader to adopt the manifest, and then delete the tier. The next
    /// census would be too late to see the adoption.
    fn watch_for_adoption(&mut self, command: impl FnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let is_elected = self.reported_losses.last().is_some_and(|loss| loss.first_offset.is_none());
        let key = format!("{}manifest", self.store.prefixes().pop().unwrap_or_default());
        let before = self.store.written(&key);
        let result = command(self);
        let has_claimed = self.store.written(&key) != before;
        if is_elected
            && has_claimed
            && let Some(offsets) = self.oracle.census.offsets.clone()
        {
            self.oracle.adopt_below(offsets.end);
        }
        result
    }

    fn toggle_tier(&mut self, log: &Log) -> Result<()> {
        let name = self.plan.topic.name();
        let was_enabled = log.describe_topic(name)?.config.get_remote_storage();
        let uploaded = self.oracle.uploaded.clone();
        let assigned: Vec<_> = log.partition_states(name)?[0].replicas.iter().map(|node| node.0).collect();
        let replicas = if self.nodes.is_cluster() { assigned } else { vec![0] };
        if was_enabled {
            self.oracle.foreign.retain(|_| self.rollback == Some(Rollback::Metadata));
            self.oracle.disable_tier(&replicas, self.store.prefixes());
        }
        let toggled = self
            .configure(log, |config| config.remote_storage(!was_enabled).set("remote.log.delete.on.disable", "true"));
        if was_enabled {
            // Uploaded records can leave the disks while the command waits for a leader.
            let after = self.census();
            self.oracle
                .release(|record, before| before.restorable.contains(record) && !after.is_on_all(record, &replicas));
        }
        let is_enabled = log.describe_topic(name).is_ok_and(|topic| topic.config.get_remote_storage());
        if was_enabled && is_enabled {
            self.oracle.uploaded = uploaded;
        }
        toggled
    }

    fn recreate_topic(&mut self, log: &Log) -> Result<()> {
        log.describe_topic(self.plan.topic.name())?;
        self.oracle.foreign.retain(|_| self.rollback == Some(Rollback::Metadata));
        self.oracle.release(|_, _| true);
        self.oracle.disabled = self.store.prefixes();
        log.delete_topic(self.plan.topic.name())?;
        log.create_topic(self.plan.topic.name(), self.topic_config(self.plan.topic)).map(drop)
    }

    fn compact(&self) -> Result<()> {
        self.replicas().iter().try_for_each(|partition| partition.roll())?;
        for log in self.nodes.running.values() {
            report(log.compact(self.name()).map(drop));
        }
        Ok(())
    }

    fn acknowledge_corruption(&mut self) -> Result<()> {
        let Some(leader) = self.nodes.leader_log() else { return Ok(()) };
        let partition = leader.partition(self.name())?;
        let is_reported = leader.recovery_problems().iter().any(|(name, _)| name == partition.name());
        partition.acknowledge_corruption()?;
        self.has_started_over |= is_reported && self.oracle.census.offsets.is_none();
        if is_reported && self.rollback.is_some() {
            self.oracle.release(exemptions::given_up_by_old_copy);
        } else if is_reported {
            self.oracle.release(exemptions::given_up_by_repair);
        }
        Ok(())
    }

    pub(super) fn verifier(&self, node: u32) -> Verifier<'static> {
        Verifier::new(DIRECTORY).storage(self.nodes.disk(node).shared())
    }

    pub(super) fn repair(&mut self) {
        for node in self.nodes.stopped() {
            let mut verifier = self.verifier(node);
            if !one_in(&mut self.rng, 4) {
                verifier = verifier.object_store(self.store.connect(None));
            }
            let has_lost_directory = self.nodes.disk(node).list(&directory_of(self.plan.topic)).is_err();
            if report(verifier.repair(RepairMode::Write)).is_some_and(|report| !report.repaired.is_empty()) {
                // Only the directory and the manifest have the leader epochs of a standalone log.
                let has_lost_epochs = has_lost_directory && self.oracle.census.offsets.is_none();
                self.has_started_over |= has_lost_epochs && !self.nodes.is_cluster();
                self.oracle.release(exemptions::given_up_by_repair);
            }
        }
    }

    /// Checks that a backup either fails, or has every record below the high watermark.
    fn back_up(&mut self) -> Result<()> {
        let (Some(node), Some(leader)) = (self.nodes.leader(), self.nodes.leader_log()) else { return Ok(()) };
        // A backup would wait for the store in real time.
        if self.store.is_down() {
            return Ok(());
        }
        let end = leader.partition(self.name())?.high_watermark().0;
        leader.backup("/backup")?;
        let disk = self.nodes.disk(node);
        let mut copied = Records::new();
        for path in files_in(&disk, "") {
            let directory = format!("backup/{}-0", self.plan.topic.name());
            if is_segment(&path) && path.parent().unwrap().ends_with(directory) {
                copied.extend(records_in(&disk.contents(path).unwrap()));
            }
        }
        self.check();
        self.check_sent(&copied);
        for record in self.oracle.required.difference(&self.oracle.foreign).filter(|record| record.offset < end) {
            assert!(self.is_in(record, &copied), "a backup silently omits a record: {record:?}");
        }
        Ok(())
    }

    /// Attaches the store, and follows the advice to change the leader first.
    fn attach(&mut self) -> Result<()> {
        let Err(error) = self.attach_each_node() else { return Ok(()) };
        let is_named = |node: &u32| error.to_string().contains(&format!("node {node} still has records"));
        let Some((holder, log)) = self.nodes.running.clone().into_iter().find(|(node, _)| is_named(node)) else {
            return Err(error);
        };
        let mut replicas = log.partition_states(self.plan.topic.name())?.remove(0).replicas;
        replicas.sort_by_key(|node| node.0 != holder);
        log.cluster()?.reassign(&ReassignmentPlan::new().assign(self.name(), replicas))?;
        log.cluster()?.elect_preferred_leaders()?;
        self.step(Step::Wait { seconds: 3 });
        self.attach_each_node()
    }

    fn attach_each_node(&mut self) -> Result<()> {
        let had_lost_catalog = !self.store.objects().contains_key(METADATA);
        let mut result: Result<()> = Ok(());
        for (node, log) in self.nodes.running.clone() {
            // The deletion may have failed, or an old copy of the log may not know of it.
            let mut deleted = self.oracle.disabled.clone();
            deleted.retain(|prefix| !self.is_in_tier(node, prefix));
            // The listing is the operator's consent, even if the second call fails halfway.
            let attached = [AttachMode::DryRun, AttachMode::Write].into_iter().try_for_each(|mode| {
                let lost = log.attach_store(mode)?.lost_offsets.remove(&self.name().into()).unwrap_or_default();
                trace(format_args!("    {mode:?} lists {lost:?}"));
                self.oracle
                    .release(|record, census| exemptions::given_up_by_attaching(record, census, node, &lost, &deleted));
                Ok(())
            });
            if had_lost_catalog && attached.is_ok() {
                self.oracle.adopt_deleted_tiers();
            }
            result = result.and(attached);
        }
        self.attach_needs_acknowledgement =
            result.as_ref().is_err_and(|error| error.to_string().contains("acknowledge the corruption"));
        // A log on an empty disk has nothing to attach.
        if result.is_ok() && self.nodes.running[&0].describe_topic(INPUT).is_ok() {
            self.store.give_up_damaged_objects();
            self.oracle.announced.clear();
        }
        result
    }

    fn reassign(&mut self, log: &Log) -> Result<()> {
        let mut nodes = self.nodes.select(Who::DataNodes);
        self.rng.shuffle(&mut nodes);
        nodes.truncate(log.partition_states(self.plan.topic.name())?[0].replicas.len());
        trace(format_args!("    to {nodes:?}"));
        let cluster = log.cluster()?;
        cluster.reassign(&ReassignmentPlan::new().assign(self.name(), nodes.into_iter().map(NodeId)))?;
        cluster.elect_preferred_leaders().map(drop)
    }

    /// Accepts the loss that the cluster reports after an unclean election.
    pub(super) fn acknowledge_elections(&mut self) {
        let Some(Ok(description)) = self.nodes.running.get(&0).map(|log| log.cluster()?.describe()) else { return };
        for loss in description.possible_loss {
            if loss.partition.topic == self.plan.topic.name() && !self.reported_losses.contains(&loss) {
                trace(format_args!("    {loss:?}"));
                self.oracle.release(exemptions::given_up_by_election);
                // The new leader has continued from the manifest.
                if let Some(Offset(end)) = loss.first_offset
                    && self.oracle.census.local.values().all(Records::is_empty)
                {
                    self.oracle.adopt_below(end);
                }
                self.reported_losses.push(loss);
            }
        }
    }

    /// Restores the bucket to `disk`. A failure must be due to damage, and change nothing.
    fn restore(&mut self, disk: &MemoryStorage, mode: RestoreMode) -> Option<(Log, RestoreReport)> {
        let before = self.store.objects();
        let mut restored = self.nodes.builder(disk).restore_from_store(mode);
        if restored.is_err() && (self.rng.bool() || self.rollback.is_some()) {
            trace(format_args!("    in part"));
            restored = self.nodes.builder(disk).restore_from_store_partially(mode);
        }
        if restored.is_err() || mode == RestoreMode::Rehearsal {
            let mut after = self.store.objects();
            after.retain(|key, bytes| key != "probe" && before.get(key) != Some(bytes));
            assert!(after.is_empty(), "a restore that took nothing over has written {:?}", after.keys());
        }
        match restored {
            Ok(restored) => Some(restored),
            Err(error) => {
                // An outdated manifest still lists deleted objects after a log has claimed it.
                let was_outdated =
                    self.plan.steps.iter().any(|step| matches!(step, Step::DamageBucket(_, Fault::Outdated)));
                let lists_deleted_object = was_outdated && error.to_string().contains(" is missing (offsets");
                let is_explained =
                    lists_deleted_object || self.store.is_down() || !self.store.damaged_keys().is_empty();
                assert!(is_explained, "an intact bucket cannot be restored: {error}");
                report(Err(error))
            }
        }
    }

    pub(super) fn rehearse(&mut self) {
        let Some((log, report)) = self.restore(&MemoryStorage::new(0), RestoreMode::Rehearsal) else { return };
        let Ok(partition) = log.raw_partition(self.plan.topic.name(), 0) else { return };
        let reading = self.read(&partition, |duration| self.nodes.run_log_for(&log, duration));
        self.check_tombstones(&reading);
        for record in &self.oracle.required {
            if self.oracle.census.restorable.contains(record) {
                assert!(self.is_in(record, &reading.records), "a restore ignores an intact copy: {record:?}");
            } else if !exemptions::given_up_by_restore(record, &self.oracle.census, &report) {
                assert!(self.accounts_for(record, &reading), "a restore silently omits a record: {record:?}");
            }
        }
    }

    pub(super) fn take_over(&mut self) {
        let disk = MemoryStorage::new(self.rng.u64(..));
        let Some((log, report)) = self.restore(&disk, RestoreMode::TakeOver) else { return };
        let retention =
            log.describe_topic(self.plan.topic.name()).ok().and_then(|it| it.config.get_retention().get_age());
        log.close().unwrap();
        // If the lost manifest returns, it describes another history at the same offsets.
        let may_return = self.plan.steps.iter().any(|step| matches!(step, Step::DamageBucket(_, Fault::Outdated)));
        self.has_started_over |= self.oracle.census.offsets.is_none() && may_return;
        self.store.give_up_damaged_objects();
        self.rollback = None;
        self.oracle.foreign.clear();
        // A user may have set this retention in an old copy of the log. It now applies to all restored records.
        if let Some(age) = retention {
            let last_expired = START.0 - i64::try_from(age.as_millis()).unwrap();
            self.oracle.release(|record, _| record.timestamp <= last_expired);
        }
        self.oracle.release(|record, census| exemptions::given_up_by_restore(record, census, &report));
        // The old log keeps running for a while.
        let stored_before = self.census().stored;
        self.nodes.run_for(SECOND);
        self.check();
        // Without a manifest, nothing shows that an object which it writes now is not part of the new log's history.
        let census = &self.oracle.census;
        self.has_started_over |= census.offsets.is_none() && census.stored != stored_before;
        self.nodes.replace_all(disk);
        self.accept_damage();
        self.nodes.start(0).unwrap();
    }
}
