//! The members of a consumer group, with checks of partition ownership and committed offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::clock::MonotonicTime;
use taffrail::consumer::{ListenerResult, PendingRecord, RebalanceContext, RebalanceListener};
use taffrail::record::RecordView;
use taffrail::types::IsolationLevel::ReadCommitted;
use taffrail::{Consumer, ConsumerRecords, Error, Log, Offset, Result, TopicPartition};

use crate::end_offsets::EndOffsets;
use crate::group_model::{Commit, GroupPartition, Progress, UnfinishedRecord};
use crate::model::{Process, SharedModel, partition_of};
use crate::plan::{EVENT_PARTITIONS, EVENTS, MEMBER_SESSION_TIMEOUT, PartitionId, millis};
use crate::rng::Rng;
use crate::world::{Actor, World};

pub(crate) const GROUP: &str = "consumers";

/// The longest that a partition of a healthy cluster may have no running owner. The session of a lost member must
/// expire first, and a join that was delayed in the network can start one more.
const MAX_TIME_WITHOUT_OWNER: Duration = MEMBER_SESSION_TIMEOUT.saturating_mul(5);

#[derive(Default)]
struct Group {
    partitions: [GroupPartition; EVENT_PARTITIONS.len()],
    /// The ends of each member's unfinished `poll_to_end` loop, by member id.
    end_offsets: BTreeMap<u64, EndOffsets>,
    /// The process of each member whose consumer is open, by member id.
    processes: BTreeMap<u64, Process>,
    /// The time since which the cluster has been healthy, and a partition has had no running owner.
    unowned_since: Option<MonotonicTime>,
}

#[derive(Clone, Default)]
pub(crate) struct SharedGroup(Arc<Mutex<Group>>);

impl SharedGroup {
    /// Records that a commit has succeeded, given its index for each partition.
    fn acknowledge(&self, commits: &[Option<usize>]) {
        for (partition, index) in self.0.lock().partitions.iter_mut().zip(commits) {
            if let Some(index) = index {
                partition.acknowledge(*index);
            }
        }
    }

    /// Checks that no partition goes unread for long while the cluster is healthy.
    pub(crate) fn check_has_owners(&self, world: &World, is_cluster_healthy: bool) {
        let group = &mut *self.0.lock();
        group.processes.retain(|_, process| process.is_alive());
        let has_owner =
            |partition: &GroupPartition| partition.owner.is_some_and(|id| group.processes.contains_key(&id));
        if !is_cluster_healthy || group.processes.is_empty() || group.partitions.iter().all(has_owner) {
            group.unowned_since = None;
            return;
        }
        let now = world.cluster.now();
        let duration = now.since(*group.unowned_since.get_or_insert(now));
        assert!(duration <= MAX_TIME_WITHOUT_OWNER, "liveness: a partition has had no running owner for {duration:?}");
    }

    pub(crate) fn check_final_offsets(&self, world: &World) {
        for (id, offset) in final_offsets(world, GROUP) {
            let partition = &self.0.lock().partitions[id.1 as usize];
            let log = &world.model.lock().partitions[&id].log;
            let allowed = partition.allowed_commits(partition.acknowledged_index);
            let is_allowed = allowed.iter().any(|commit| commit.may_store(offset, log));
            assert!(is_allowed, "the committed offset of {id:?} is {offset}, not one of {allowed:?}");
            partition.check_processed_below(offset, log);
        }
    }
}

/// Returns a group's committed offsets after recovery, with 0 for a partition that has none.
pub(crate) fn final_offsets(world: &World, group: &str) -> [(PartitionId, Offset); 2] {
    committed_offsets(&world.cluster.log(1), group)
}

pub(crate) fn committed_offsets(log: &Log, group: &str) -> [(PartitionId, Offset); 2] {
    let consumer = log.consumer(group).assign(EVENT_PARTITIONS).open().unwrap();
    let offsets: BTreeMap<_, _> = consumer.committed(EVENT_PARTITIONS).unwrap().into_iter().collect();
    EVENT_PARTITIONS.map(|id| (id, offsets.get(&id.into()).map_or(Offset::ZERO, |committed| committed.offset)))
}

struct Listener {
    member: u64,
    group: SharedGroup,
    model: SharedModel,
}

impl Listener {
    fn record(&self, event: &'static str, partitions: &[TopicPartition], is_assigned: bool) {
        let mut group = self.group.0.lock();
        let trace = &mut self.model.lock().trace;
        for name in partitions {
            trace.log(format_args!("member {:x}: {event}: {name}", self.member));
            trace.count(event);
            if let Some(ends) = group.end_offsets.get_mut(&self.member).filter(|_| is_assigned) {
                ends.on_assigned((EVENTS, name.partition));
            }
            let partition = &mut group.partitions[name.partition as usize];
            partition.progress.remove(&self.member);
            if partition.owner == Some(self.member) {
                partition.owner = None;
            }
            if is_assigned {
                partition.owner = Some(self.member);
                partition.acknowledged_index_at_assignment = partition.acknowledged_index;
            }
        }
    }
}

impl RebalanceListener for Listener {
    fn on_partitions_assigned(
        &mut self,
        _: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.record("partitions assigned", partitions, /* is assigned */ true);
        Ok(())
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        self.record("partitions revoked", partitions, /* is assigned */ false);
        Ok(())
    }

    fn on_partitions_lost(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        self.record("partitions lost", partitions, /* is assigned */ false);
        Ok(())
    }
}

pub(crate) struct Member {
    group: SharedGroup,
    session: Option<Session>,
}

/// One consumer of a [`Member`], from when it opens until it is closed or dropped.
struct Session {
    id: u64,
    consumer: Consumer,
    process: Process,
    group: SharedGroup,
    commit_mode: CommitMode,
    /// Whether the member usually calls `poll_pending`.
    has_handlers: bool,
    /// The pending records whose handlers are still running, each with its id.
    held_records: Vec<(u64, PendingRecord)>,
    /// The number of pending records that the member has received.
    pending_record_count: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommitMode {
    /// The member calls `commit_offsets`.
    Explicit,
    /// The member calls `commit`.
    Positions,
    /// The member uses `auto_commit`, and rarely calls `commit`.
    Automatic,
}

impl Member {
    pub(crate) fn new(group: SharedGroup) -> Self {
        Self { group, session: None }
    }
}

impl Actor for Member {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let should_end = match &self.session {
            Some(session) => !session.process.is_alive() || (world.is_fault_phase() && rng.one_in(80)),
            None => false,
        };
        if should_end && let Some(ended) = self.session.take() {
            self.group.0.lock().processes.remove(&ended.id);
            // Half of the sessions are closed explicitly. The others are only dropped.
            if rng.one_in(2) {
                ended.close(world);
            } else {
                drop(ended);
            }
        }
        match &mut self.session {
            Some(session) => {
                session.step_handlers(world, rng);
                if rng.one_in(if session.commit_mode == CommitMode::Automatic { 20 } else { 4 }) {
                    session.commit(world);
                } else if world.is_fault_phase() && rng.one_in(3) {
                    // This leaves records unconfirmed, and loops of `poll_to_end` unfinished.
                    session.poll(world, rng);
                } else {
                    while session.poll(world, rng).is_some() {}
                }
            }
            None => self.session = Session::open(world, rng, &self.group),
        }
        // The smallest cache holds one batch, so catching up from the store can take a step for each.
        #[cfg(feature = "tiering")]
        if world.plan.tier.is_some() && !world.is_fault_phase() {
            return millis(rng.between(1, 10));
        }
        millis(rng.between(1, 80))
    }

    /// Returns `true` if the group has read all records and has at least attempted to commit their offsets.
    fn has_recovered(&self, world: &World) -> bool {
        let group = self.group.0.lock();
        let model = world.model.lock();
        EVENT_PARTITIONS.iter().zip(&group.partitions).all(|(id, partition)| {
            let log = &model.partitions[id].log;
            let offset = partition.commits.last().map_or(Offset::ZERO, |commit| commit.offset());
            let mut unconsumed = log.required_entries(offset..log.end(), ReadCommitted, /* is compacted */ false);
            unconsumed.next().is_none()
        })
    }
}

impl Session {
    fn open(world: &World, rng: &mut Rng, group: &SharedGroup) -> Option<Self> {
        let process = world.random_process(rng)?;
        let id = rng.next_seed();
        let listener = Listener { member: id, group: group.clone(), model: world.model.clone() };
        let commit_mode = rng.pick(&[CommitMode::Explicit, CommitMode::Positions, CommitMode::Automatic]);
        let mut builder = process.log.consumer(GROUP).subscribe([EVENTS]).rebalance_listener(listener);
        builder = builder.session_timeout(MEMBER_SESSION_TIMEOUT);
        if commit_mode == CommitMode::Automatic {
            builder = builder.auto_commit(millis(rng.pick(&[20, 200, 5_000])));
        }
        let consumer = world.success(&process, format_args!("member {id:x} opens, {commit_mode:?}"), builder.open())?;
        group.0.lock().processes.insert(id, process.clone());
        Some(Self {
            id,
            consumer,
            process,
            group: group.clone(),
            commit_mode,
            has_handlers: rng.one_in(2),
            held_records: Vec::new(),
            pending_record_count: 0,
        })
    }

    /// Closes the consumer. That confirms no records, so an automatic commit must leave out those of the last poll.
    fn close(self, world: &World) {
        let mut commits = Vec::new();
        if self.commit_mode == CommitMode::Automatic {
            commits = self.begin_commit();
            let group = self.group.0.lock();
            let mut progress = group.partitions.iter().filter_map(|partition| partition.progress.get(&self.id));
            if progress.any(|progress| progress.processed_position() < progress.position) {
                world.count("closes with unprocessed records");
            }
        }
        let result = self.consumer.close();
        if world.success(&self.process, format_args!("member {:x} closes", self.id), result).is_some() {
            self.group.acknowledge(&commits);
        }
    }

    /// Polls in a random way. Returns `None` if the poll made no progress.
    fn poll(&mut self, world: &World, rng: &mut Rng) -> Option<()> {
        self.confirm_records();
        // An automatic commit starts only in a poll, or when the consumer closes.
        if self.commit_mode == CommitMode::Automatic {
            self.begin_commit();
        }
        let is_in_loop = self.group.0.lock().end_offsets.contains_key(&self.id);
        if world.is_fault_phase() && (if is_in_loop { !rng.one_in(6) } else { rng.one_in(20) }) {
            return self.poll_to_end(world, rng);
        }
        self.group.0.lock().end_offsets.remove(&self.id);
        if self.has_handlers && !rng.one_in(10) {
            return self.poll_pending(world, rng);
        }
        let records = match self.consumer.try_poll() {
            Ok(records) if records.is_empty() => return None,
            result => self.check_poll_result(world, rng, result)?,
        };
        self.on_records(world, &records);
        Some(())
    }

    fn poll_pending(&mut self, world: &World, rng: &mut Rng) -> Option<()> {
        let records = match self.consumer.poll_pending(Duration::ZERO) {
            Ok(records) if records.is_empty() => return None,
            result => self.check_poll_result(world, rng, result)?,
        };
        for records in records.chunk_by(|first, second| first.partition() == second.partition()) {
            let views: Vec<_> = records.iter().map(|record| record.view()).collect();
            let next_offset = Offset(views.last().unwrap().offset().0 + 1);
            self.check_records(world, (EVENTS, records[0].partition()), &views, next_offset);
        }
        let mut group = self.group.0.lock();
        for record in records {
            self.pending_record_count += 1;
            let progress = group.partitions[record.partition() as usize].progress.get_mut(&self.id).unwrap();
            let unfinished = UnfinishedRecord { offset: record.offset(), is_dropped: false };
            progress.unfinished.insert(self.pending_record_count, unfinished);
            self.held_records.push((self.pending_record_count, record));
        }
        Some(())
    }

    fn poll_to_end(&mut self, world: &World, rng: &mut Rng) -> Option<()> {
        let new_ends = || EndOffsets::new(world, &EVENT_PARTITIONS, ReadCommitted);
        self.group.0.lock().end_offsets.entry(self.id).or_insert_with(new_ends);
        let result = self.consumer.poll_to_end(millis(20));
        if let Some(records) = self.check_poll_result(world, rng, result)? {
            self.group.0.lock().end_offsets.get_mut(&self.id).unwrap().check_records(world, &records);
            self.on_records(world, &records);
            return Some(());
        }
        let mut group = self.group.0.lock();
        let ends = group.end_offsets.remove(&self.id).unwrap();
        for name in self.consumer.assignment() {
            let partition = &group.partitions[name.partition as usize];
            let position = match partition.progress.get(&self.id) {
                Some(progress) => progress.position,
                // The member has received nothing, so it must have started at the end.
                None => partition.commits.iter().map(|commit| commit.offset()).max().unwrap_or_default(),
            };
            ends.check_finished(world, (EVENTS, name.partition), position);
        }
        world.count("polls that reached the end");
        None
    }

    /// Like [`World::success`], but also checks and handles [`Error::UnfinishedRecord`].
    fn check_poll_result<T>(&mut self, world: &World, rng: &mut Rng, result: Result<T>) -> Option<T> {
        let result = world.outcome(&self.process, format_args!("member {:x} polls", self.id), result)?;
        let Err(Error::UnfinishedRecord { partition, offset, .. }) = result else { return result.ok() };
        let group = self.group.0.lock();
        let progress = group.partitions[partition.partition as usize].progress.get(&self.id);
        assert!(
            progress
                .is_some_and(|progress| progress.first_unfinished() == Some(offset) && progress.has_dropped_record()),
            "member {:x} reports the unfinished record {offset} of {partition}, but has {progress:?}",
            self.id
        );
        drop(group);
        world.count("unfinished record errors");
        // Retry the record, skip it, or ignore the error.
        match rng.below(3) {
            0 => self.seek(world, partition.partition, offset),
            1 => {
                self.group.0.lock().partitions[partition.partition as usize].processed.insert(offset);
                self.seek(world, partition.partition, Offset(offset.0 + 1));
            }
            _ => {}
        }
        None
    }

    fn seek(&mut self, world: &World, index: u32, offset: Offset) {
        let result = self.consumer.seek((EVENTS, index), offset);
        let call = format_args!("member {:x} seeks to {offset} in {index}", self.id);
        if world.success(&self.process, call, result).is_some() {
            self.group.0.lock().partitions[index as usize].progress.insert(self.id, Progress::new(offset));
        }
    }

    /// Checks the records of an ordinary poll, which stay unconfirmed until the next poll or commit.
    fn on_records(&self, world: &World, records: &ConsumerRecords) {
        for partition in records.partitions() {
            let id = partition_of(partition);
            let views: Vec<_> = partition.iter().map(|record| *record).collect();
            self.check_records(world, id, &views, partition.next_offset());
            let mut group = self.group.0.lock();
            let progress = group.partitions[id.1 as usize].progress.get_mut(&self.id).unwrap();
            progress.unconfirmed.extend(views.iter().map(RecordView::offset));
        }
    }

    fn check_records(&self, world: &World, id: PartitionId, records: &[RecordView<'_>], next_offset: Offset) {
        let mut group = self.group.0.lock();
        let partition = &mut group.partitions[id.1 as usize];
        assert!(
            partition.owner == Some(self.id),
            "ownership: member {:x} reads {id:?}, owned by {:x?}",
            self.id,
            partition.owner
        );
        if !partition.progress.contains_key(&self.id) {
            let first = records[0].offset();
            let allowed = partition.allowed_commits(partition.acknowledged_index_at_assignment);
            let start = allowed.iter().map(|commit| commit.offset()).filter(|offset| *offset <= first).max();
            let start =
                start.unwrap_or_else(|| panic!("lost commit: {id:?} resumes at {first}, not at one of {allowed:?}"));
            partition.progress.insert(self.id, Progress::new(start));
        }
        let progress = partition.progress.get_mut(&self.id).unwrap();
        assert!(!progress.has_dropped_record(), "member {:x} reads {id:?} after it dropped a record", self.id);
        world.model.lock().check_records(id, progress.position..next_offset, records, ReadCommitted);
        progress.position = next_offset;
    }

    /// Records that the member polls or commits, which shows that it has processed the records of ordinary polls.
    fn confirm_records(&self) {
        for partition in &mut self.group.0.lock().partitions {
            if let Some(progress) = partition.progress.get_mut(&self.id) {
                partition.processed.extend(progress.unconfirmed.drain(..));
            }
        }
    }

    /// Lets a random number of handlers end, in random order. After the faults, all of them finish.
    fn step_handlers(&mut self, world: &World, rng: &mut Rng) {
        let held_count = self.held_records.len();
        if held_count == 0 {
            return;
        }
        let is_fault_phase = world.is_fault_phase();
        let count =
            if is_fault_phase { rng.pick(&[0, held_count / 2, held_count - 1, held_count]) } else { held_count };
        let dropped_turn = if is_fault_phase && rng.one_in(10) { Some(rng.index(count)) } else { None };
        for turn in 0..count {
            let (id, record) = self.held_records.swap_remove(rng.index(self.held_records.len()));
            if dropped_turn == Some(turn) {
                self.drop_record(world, id, record);
            } else {
                self.finish_record(world, id, record);
            }
        }
    }

    fn finish_record(&self, world: &World, id: u64, record: PendingRecord) {
        world.log(format_args!("member {:x} finishes {} of {}", self.id, record.offset(), record.partition()));
        let mut group = self.group.0.lock();
        let partition = &mut group.partitions[record.partition() as usize];
        partition.processed.insert(record.offset());
        record.done();
        let progress = partition.progress.get_mut(&self.id).filter(|progress| progress.unfinished.contains_key(&id));
        let Some(progress) = progress else { return world.count("records finished after a seek or rebalance") };
        progress.unfinished.remove(&id);
        if progress.unfinished.range(..id).next().is_some() {
            world.count("records finished out of order");
        }
    }

    fn drop_record(&self, world: &World, id: u64, record: PendingRecord) {
        world.log(format_args!("member {:x} drops {} of {}", self.id, record.offset(), record.partition()));
        let mut group = self.group.0.lock();
        let progress = group.partitions[record.partition() as usize].progress.get_mut(&self.id);
        drop(record);
        if let Some(unfinished) = progress.and_then(|progress| progress.unfinished.get_mut(&id)) {
            unfinished.is_dropped = true;
        }
    }

    /// Adds a commit of what the member has processed to the model. Returns the commit's index for each partition.
    fn begin_commit(&self) -> Vec<Option<usize>> {
        self.group.0.lock().partitions.iter_mut().map(|partition| partition.begin_commit(self.id)).collect()
    }

    fn commit(&mut self, world: &World) {
        if self.commit_mode == CommitMode::Explicit {
            return self.commit_explicitly(world);
        }
        self.confirm_records();
        let commits = self.begin_commit();
        let result = self.consumer.commit();
        if world.success(&self.process, format_args!("member {:x} commits", self.id), result).is_none() {
            return;
        }
        self.group.acknowledge(&commits);
        if world.is_fault_phase() {
            self.check_committed_offsets(world);
        }
    }

    fn check_committed_offsets(&self, world: &World) {
        let result = self.consumer.committed(EVENT_PARTITIONS);
        let offsets = world.success(&self.process, format_args!("member {:x} reads the offsets", self.id), result);
        for (name, committed) in offsets.into_iter().flatten() {
            let log = &world.model.lock().partitions[&(EVENTS, name.partition)].log;
            self.group.0.lock().partitions[name.partition as usize].check_processed_below(committed.offset, log);
        }
    }

    fn commit_explicitly(&mut self, world: &World) {
        // An explicit commit shows that the records before its offset are processed.
        self.confirm_records();
        for id in EVENT_PARTITIONS {
            let mut group = self.group.0.lock();
            let partition = &mut group.partitions[id.1 as usize];
            let Some(offset) = partition.progress.get(&self.id).map(Progress::processed_position) else { continue };
            let index = partition.commits.len();
            let is_owner = partition.owner == Some(self.id);
            if is_owner {
                if partition.allowed_commits(partition.acknowledged_index) == [Commit::Explicit(offset)] {
                    continue;
                }
                partition.commits.push(Commit::Explicit(offset));
            }
            drop(group);
            let result = self.consumer.commit_offsets([(id, offset)]);
            assert!(
                !matches!(result, Err(Error::UnfinishedRecord { .. })),
                "{offset} of {id:?} is finished: {result:?}"
            );
            let committed =
                world.success(&self.process, format_args!("member {:x} commits {offset} for {id:?}", self.id), result);
            if committed.is_some() {
                assert!(is_owner, "ownership: the fenced member {:x} commits {id:?}", self.id);
                world.count("offset commits");
                self.group.0.lock().partitions[id.1 as usize].acknowledge(index);
            }
        }
    }
}
