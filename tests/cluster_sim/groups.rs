//! The members of a consumer group, with checks of partition ownership and committed offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::clock::{Clock, ManualClock, MonotonicTime};
use taffrail::consumer::{ListenerResult, PendingRecord, RebalanceContext, RebalanceListener};
use taffrail::record::RecordView;
use taffrail::types::IsolationLevel::ReadCommitted;
use taffrail::{Consumer, ConsumerRecords, Error, Log, Offset, Result, TopicPartition};

use crate::end_offsets::EndOffsets;
use crate::group_model::{Commit, GroupPartition, Progress};
use crate::handlers::{Content, HandlerSettings, Handlers, Outcome};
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
    /// The handlers of each member, by member id. They identify a partition by its index.
    handlers: BTreeMap<u64, Handlers<u32>>,
    /// The partitions that each member has revoked during its current call, by member id.
    handovers: BTreeMap<u64, Vec<Handover>>,
}

/// The state in which a member has revoked a partition from which it had received pending records.
#[derive(Debug)]
struct Handover {
    partition: u32,
    has_running_handler: bool,
    /// The offset of a record that is done although an earlier one is not.
    done_after_gap: Option<u64>,
    /// The index of the final commit, if the call's success shows that the commit has succeeded.
    final_commit: Option<usize>,
}

impl Group {
    fn handlers(&mut self, member: u64) -> &mut Handlers<u32> {
        self.handlers.get_mut(&member).unwrap()
    }

    fn progress(&mut self, member: u64, index: u32) -> Option<&mut Progress> {
        self.partitions[index as usize].progress.get_mut(&member)
    }

    fn first_unfinished(&self, member: u64, index: u32) -> Option<Offset> {
        self.handlers.get(&member)?.first_unfinished(index).map(Offset)
    }

    fn begin_commit(&mut self, member: u64, index: u32) -> Option<usize> {
        let first_unfinished = self.first_unfinished(member, index);
        self.partitions[index as usize].begin_commit(member, first_unfinished)
    }

    fn record_handover(&mut self, member: u64, index: u32) {
        if !self.handlers[&member].has_returned_records(index) {
            return;
        }
        let is_certain = self.progress(member, index).is_some_and(|progress| progress.is_final_commit_certain);
        let handover = Handover {
            partition: index,
            has_running_handler: self.handlers[&member].has_running(index),
            done_after_gap: self.handlers[&member].done_after_gap(index),
            final_commit: self.begin_commit(member, index).filter(|_| is_certain),
        };
        self.handovers.entry(member).or_default().push(handover);
    }

    /// Checks that a member that has received a record owns its partition, and that the handlers of the other members
    /// can tell that their records are lost.
    fn check_reader_is_owner(&self, member: u64, index: u32) {
        let owner = self.partitions[index as usize].owner;
        assert!(owner == Some(member), "ownership: member {member:x} reads partition {index}, owned by {owner:x?}");
        for (other, handlers) in &self.handlers {
            if *other != member && self.processes.get(other).is_some_and(Process::is_alive) {
                handlers.check_all_are_lost(index);
            }
        }
    }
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
            group.handlers(self.member).unassign(name.partition);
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
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.record("partitions assigned", partitions, /* is assigned */ true);
        self.group.0.lock().handlers(self.member).gain_partition();
        for name in partitions {
            // A lost record can hold back the first records, so those that a poll returns do not show where it began.
            if !self.group.0.lock().handlers(self.member).has_running(name.partition) {
                continue;
            }
            let position = context.position(name);
            let mut group = self.group.0.lock();
            match position {
                Ok(position) => {
                    group.partitions[name.partition as usize].start_progress(self.member, position.offset);
                }
                Err(_) => group.handlers(self.member).drop_lost(name.partition),
            }
        }
        Ok(())
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, partitions: &[TopicPartition]) -> ListenerResult {
        for name in partitions {
            self.group.0.lock().record_handover(self.member, name.partition);
        }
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
    /// `None` while it is being closed.
    consumer: Option<Consumer>,
    process: Process,
    /// How far the process's clock is ahead of the cluster's.
    clock_skew: Arc<ManualClock>,
    group: SharedGroup,
    commit_mode: CommitMode,
    /// Whether the member usually calls `poll_pending`.
    has_handlers: bool,
    /// Whether the member has called `poll_pending`, after which it commits whenever it releases partitions.
    has_polled_pending: bool,
}

/// How the records of a call are processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Handling {
    Sequential,
    Concurrent,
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
            ended.end(world, rng);
        }
        match &mut self.session {
            Some(session) => {
                session.step_handlers(world, rng);
                if session.has_handlers && world.is_fault_phase() && rng.one_in(25) {
                    session.seek_back(world, rng);
                }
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
            let partition_index = id.1;
            let offset = partition.commits.last().map_or(Offset::ZERO, |commit| commit.offset());
            let mut unconsumed = log.required_entries(offset..log.end(), ReadCommitted, /* is compacted */ false);
            let has_unfinished = |id: &u64| group.first_unfinished(*id, partition_index).is_some();
            unconsumed.next().is_none() && !partition.owner.as_ref().is_some_and(has_unfinished)
        })
    }
}

impl Session {
    fn open(world: &World, rng: &mut Rng, group: &SharedGroup) -> Option<Self> {
        let process = world.random_process(rng)?;
        let id = rng.next_seed();
        let clock_skew = process.is_alive().then(|| world.cluster.clock_skew(process.node))?;
        let listener = Listener { member: id, group: group.clone(), model: world.model.clone() };
        let commit_mode = rng.pick(&[CommitMode::Explicit, CommitMode::Positions, CommitMode::Automatic]);
        let mut builder = process.log.consumer(GROUP).subscribe([EVENTS]).rebalance_listener(listener);
        let settings = HandlerSettings::random(&mut Rng::seeded(id));
        builder = settings.apply(builder).session_timeout(MEMBER_SESSION_TIMEOUT);
        if commit_mode == CommitMode::Automatic {
            builder = builder.auto_commit(millis(rng.pick(&[20, 200, 5_000])));
        }
        let call = format_args!("member {id:x} opens, {commit_mode:?}, {settings:?}");
        let consumer = world.success(&process, call, builder.open())?;
        group.0.lock().processes.insert(id, process.clone());
        group.0.lock().handlers.insert(id, Handlers::new(settings));
        Some(Self {
            id,
            consumer: Some(consumer),
            process,
            clock_skew,
            group: group.clone(),
            commit_mode,
            has_handlers: rng.one_in(2),
            has_polled_pending: false,
        })
    }

    fn consumer(&mut self) -> &mut Consumer {
        self.consumer.as_mut().unwrap()
    }

    /// Returns the time that the consumer sees.
    fn now(&self, world: &World) -> MonotonicTime {
        MonotonicTime(world.cluster.now().0 + self.clock_skew.monotonic().0)
    }

    /// Closes half of the sessions explicitly, and only drops the others.
    fn end(mut self, world: &World, rng: &mut Rng) {
        self.group.0.lock().processes.remove(&self.id);
        let consumer = self.consumer.take().unwrap();
        if !rng.one_in(2) {
            drop(consumer);
        } else if self.has_polled_pending && self.process.is_alive() && !rng.one_in(3) {
            self.close_gracefully(world, rng, consumer);
        } else {
            self.close(world, consumer);
        }
        let handlers = self.group.0.lock().handlers.remove(&self.id).unwrap();
        for (_, index) in EVENT_PARTITIONS {
            handlers.check_all_are_lost(index);
        }
    }

    /// Closes the consumer. That confirms no records, so an automatic commit must leave out those of the last poll.
    fn close(&self, world: &World, consumer: Consumer) {
        let commits = self.begin_automatic_commit();
        let group = self.group.0.lock();
        let has_received_pending = |(_, index): &PartitionId| group.handlers[&self.id].has_returned_records(*index);
        let must_commit =
            self.commit_mode == CommitMode::Automatic || EVENT_PARTITIONS.iter().any(has_received_pending);
        let has_unprocessed = |(_, index): &PartitionId| {
            let progress = group.partitions[*index as usize].progress.get(&self.id);
            let first_unfinished = group.first_unfinished(self.id, *index);
            progress.is_some_and(|progress| progress.processed_position(first_unfinished) < progress.position)
        };
        if must_commit && EVENT_PARTITIONS.iter().any(has_unprocessed) {
            world.count("closes with unprocessed records");
        }
        drop(group);
        let result = consumer.close();
        let has_closed = world.success(&self.process, format_args!("member {:x} closes", self.id), result).is_some();
        if has_closed && must_commit {
            self.group.acknowledge(&commits);
        }
    }

    /// The member's handlers cannot run while this call blocks, so each one ends as soon as it is dispatched.
    fn close_gracefully(&self, world: &World, rng: &mut Rng, consumer: Consumer) {
        if !rng.one_in(6) {
            self.finish_all_records(world);
        }
        self.begin_automatic_commit();
        let timeout = millis(rng.pick(&[50, 500]));
        let started_at = self.now(world);
        let result = consumer.close_gracefully(timeout, |record| {
            if !self.process.is_alive() {
                return;
            }
            let mut group = self.group.0.lock();
            let is_in_gap = group.handlers(self.id).is_in_gap(record.partition(), record.offset().0);
            assert!(is_in_gap, "member {:x} closes, but starts {record:?}, which precedes no begun record", self.id);
            let index = group.handlers(self.id).running_count();
            drop(group);
            self.start_handler(world, record);
            self.end_handler(world, index, if rng.one_in(10) { Outcome::Dropped } else { Outcome::Done });
            self.begin_automatic_commit();
            world.count("records dispatched by a graceful close");
        });
        match world.outcome(&self.process, format_args!("member {:x} closes gracefully", self.id), result) {
            Some(Ok(())) => self.check_handovers(world, Handling::Concurrent, /* has succeeded */ true),
            Some(Err(Error::UnfinishedRecord { .. })) => {
                let has_timed_out = self.now(world).since(started_at) >= timeout;
                assert!(has_timed_out, "member {:x} gave up its records before its timeout", self.id);
                world.count("graceful closes that timed out");
            }
            Some(Err(_)) | None => {}
        }
    }

    /// Checks that the last call has waited for the work of the partitions that it has revoked. The members have the
    /// default `max_poll_interval`, so no handover runs out of time.
    fn check_handovers(&self, world: &World, handling: Handling, has_succeeded: bool) {
        let mut group = self.group.0.lock();
        for handover in group.handovers.remove(&self.id).unwrap_or_default() {
            // An ordinary poll cannot return the records in the gaps.
            let has_gap = handling == Handling::Concurrent && handover.done_after_gap.is_some();
            assert!(!handover.has_running_handler && !has_gap, "handover: member {:x} left {handover:?}", self.id);
            if has_succeeded && let Some(index) = handover.final_commit {
                group.partitions[handover.partition as usize].acknowledge(index);
                world.count("clean handovers");
            }
        }
    }

    /// Polls in a random way. Returns `None` if the poll made no progress.
    fn poll(&mut self, world: &World, rng: &mut Rng) -> Option<()> {
        self.confirm_records();
        self.begin_automatic_commit();
        let is_in_loop = self.group.0.lock().end_offsets.contains_key(&self.id);
        let mean_loop_len = if self.has_handlers { 2 } else { 6 };
        if world.is_fault_phase() && (if is_in_loop { !rng.one_in(mean_loop_len) } else { rng.one_in(20) }) {
            return self.poll_to_end(world);
        }
        self.group.0.lock().end_offsets.remove(&self.id);
        if self.has_handlers && (!world.is_fault_phase() || !rng.one_in(10)) {
            return self.poll_pending(world);
        }
        let result = self.consumer().try_poll();
        self.observe_switch_to_ordinary_polls(world, result.is_ok());
        let is_empty = result.as_ref().is_ok_and(ConsumerRecords::is_empty);
        let records = self.check_poll_result(world, Handling::Sequential, result, is_empty)?;
        self.on_records(world, &records);
        Some(())
    }

    fn poll_pending(&mut self, world: &World) -> Option<()> {
        self.has_polled_pending = true;
        let result = self.consumer().poll_pending(Duration::ZERO);
        if !self.process.is_alive() {
            return None;
        }
        for id in EVENT_PARTITIONS {
            let returned = result.iter().flatten().filter(|record| record.partition() == id.1);
            self.observe_fetch(world, id, returned.map(|record| record.offset()).min());
        }
        self.group.0.lock().handlers(self.id).check_limits();
        let is_empty = result.as_ref().is_ok_and(Vec::is_empty);
        for record in self.check_poll_result(world, Handling::Concurrent, result, is_empty)? {
            self.start_handler(world, record);
        }
        if !world.is_fault_phase() {
            self.finish_all_records(world);
        }
        Some(())
    }

    /// Adds the records that a poll has fetched to the model. Even a poll that fails may have fetched some.
    fn observe_fetch(&mut self, world: &World, id: PartitionId, first_returned: Option<Offset>) {
        if let Some(first) = first_returned {
            self.group.0.lock().partitions[id.1 as usize].start_progress(self.id, first);
        }
        let Some((from, next)) = self.expected_and_actual_position(id).filter(|(from, next)| from < next) else {
            return;
        };
        world.log(format_args!("member {:x} fetches {id:?} from {from} to {next}", self.id));
        let mut model = world.model.lock();
        model.check();
        let partition = &model.partitions[&id];
        let entries: Vec<_> =
            partition.log.required_entries(from..next, ReadCommitted, /* is compacted */ false).collect();
        let offsets: Vec<_> = entries.iter().map(|entry| entry.offset).collect();
        partition.check_read(from..next, &offsets, ReadCommitted);
        let mut group = self.group.0.lock();
        for entry in entries {
            let content = Content { key: entry.key.clone(), value_len: entry.value.as_ref().map_or(0, Vec::len) };
            group.handlers(self.id).add_fetched(id.1, entry.offset.0, entry.offset.0, Some(content));
        }
        group.progress(self.id, id.1).unwrap().position = next;
    }

    /// Returns the fetch position of the model and that of the consumer. Returns `None` if the model has none, because
    /// the consumer could then block to look it up.
    fn expected_and_actual_position(&mut self, id: PartitionId) -> Option<(Offset, Offset)> {
        let expected = self.group.0.lock().progress(self.id, id.1)?.position;
        let actual = self.consumer().position(id).ok()?;
        Some((expected, actual.offset))
    }

    /// Moves the positions back to the first unfinished records, where an ordinary poll has done that. If the poll
    /// has failed, it may not have got that far.
    fn observe_switch_to_ordinary_polls(&mut self, world: &World, has_succeeded: bool) {
        for id in EVENT_PARTITIONS {
            let Some(first) = self.group.0.lock().first_unfinished(self.id, id.1) else { continue };
            let has_moved_back =
                self.expected_and_actual_position(id).is_some_and(|(expected, actual)| actual < expected);
            let mut group = self.group.0.lock();
            if !group.handlers(self.id).has_pending(id.1) && (has_succeeded || has_moved_back) {
                group.handlers(self.id).discard_all(id.1, first.0);
                group.progress(self.id, id.1).unwrap().position = first;
                world.log(format_args!("member {:x} returns to {first} of {id:?}", self.id));
                world.count("switches to ordinary polls");
            }
        }
    }

    fn poll_to_end(&mut self, world: &World) -> Option<()> {
        let new_ends = || EndOffsets::new(world, &EVENT_PARTITIONS, ReadCommitted);
        self.group.0.lock().end_offsets.entry(self.id).or_insert_with(new_ends);
        let result = self.consumer().poll_to_end(millis(20));
        self.observe_switch_to_ordinary_polls(world, result.is_ok());
        if let Some(records) = self.check_poll_result(world, Handling::Sequential, result, /* is empty */ false)? {
            self.group.0.lock().end_offsets.get_mut(&self.id).unwrap().check_records(world, &records);
            self.on_records(world, &records);
            return Some(());
        }
        let assignment = self.consumer().assignment();
        let mut group = self.group.0.lock();
        let ends = group.end_offsets.remove(&self.id).unwrap();
        for name in assignment {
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

    /// Like [`World::success`], but also checks the poll's handovers. Returns `None` for an empty result.
    fn check_poll_result<T>(&self, world: &World, handling: Handling, result: Result<T>, is_empty: bool) -> Option<T> {
        if !self.process.is_alive() {
            return None;
        }
        self.check_handovers(world, handling, result.is_ok());
        if let Err(error) = &result {
            assert!(
                !matches!(error, Error::UnfinishedRecord { .. }),
                "a poll has failed because of a handler: {error}"
            );
            let mut group = self.group.0.lock();
            for progress in group.partitions.iter_mut().filter_map(|partition| partition.progress.get_mut(&self.id)) {
                progress.is_final_commit_certain = false;
            }
        }
        if is_empty {
            return None;
        }
        world.success(&self.process, format_args!("member {:x} polls", self.id), result)
    }

    /// Seeks to one of the last few offsets that the member has fetched from a partition.
    fn seek_back(&mut self, world: &World, rng: &mut Rng) {
        let (_, index) = rng.pick(&EVENT_PARTITIONS);
        // A seek forgets the unconfirmed records before its target.
        let position = self
            .group
            .0
            .lock()
            .progress(self.id, index)
            .filter(|progress| progress.unconfirmed.is_empty())
            .map(|progress| progress.position);
        let Some(position) = position else { return };
        let offset = Offset(position.0.saturating_sub(rng.below(6)));
        let result = self.consumer().seek((EVENTS, index), offset);
        let call = format_args!("member {:x} seeks to {offset} in {index}", self.id);
        if world.success(&self.process, call, result).is_none() {
            return;
        }
        let mut group = self.group.0.lock();
        group.partitions[index as usize].progress.insert(self.id, Progress::new(offset));
        group.handlers(self.id).seek(index, offset.0);
        if group.first_unfinished(self.id, index).is_some() {
            world.count("seeks past an unfinished record");
        }
    }

    /// Checks the records of an ordinary poll, which stay unconfirmed until the next poll or commit.
    fn on_records(&self, world: &World, records: &ConsumerRecords) {
        for partition in records.partitions() {
            let id = partition_of(partition);
            let views: Vec<_> = partition.iter().map(|record| *record).collect();
            let mut group = self.group.0.lock();
            group.check_reader_is_owner(self.id, id.1);
            let is_overtaking = group.handlers(self.id).has_running(id.1);
            assert!(!is_overtaking, "an ordinary poll of member {:x} reads {id:?} while a handler is running", self.id);
            let progress = group.partitions[id.1 as usize].start_progress(self.id, views[0].offset());
            world.model.lock().check_records(id, progress.position..partition.next_offset(), &views, ReadCommitted);
            progress.position = partition.next_offset();
            progress.unconfirmed.extend(views.iter().map(RecordView::offset));
        }
    }

    /// Records that the member polls or commits, which shows that it has processed the records of ordinary polls.
    fn confirm_records(&self) {
        for partition in &mut self.group.0.lock().partitions {
            if let Some(progress) = partition.progress.get_mut(&self.id) {
                partition.processed.extend(progress.unconfirmed.drain(..));
            }
        }
    }

    fn start_handler(&self, world: &World, record: PendingRecord) {
        let id = (EVENTS, record.partition());
        let offset = record.offset();
        world.log(format_args!("member {:x} starts {offset} of {}, attempt {}", self.id, id.1, record.attempt()));
        world.model.lock().check_records(id, offset..Offset(offset.0 + 1), &[record.view()], ReadCommitted);
        let mut group = self.group.0.lock();
        group.check_reader_is_owner(self.id, id.1);
        let event = group.handlers(self.id).start(id.1, record, self.now(world));
        group.progress(self.id, id.1).unwrap().is_final_commit_certain = true;
        world.count(event);
    }

    /// Lets a random number of handlers end, in random order. After the faults, all of them finish.
    fn step_handlers(&self, world: &World, rng: &mut Rng) {
        let running = self.group.0.lock().handlers(self.id).running_count();
        if running == 0 || !world.is_fault_phase() {
            return self.finish_all_records(world);
        }
        let count = rng.pick(&[0, running / 2, running - 1, running]);
        let dropped_turn = if rng.one_in(4) { Some(rng.index(count)) } else { None };
        for turn in 0..count {
            let outcome = if dropped_turn == Some(turn) { Outcome::Dropped } else { Outcome::Done };
            self.end_handler(world, rng.index(running - turn), outcome);
        }
    }

    fn finish_all_records(&self, world: &World) {
        let running = self.group.0.lock().handlers(self.id).running_count();
        for index in (0..running).rev() {
            self.end_handler(world, index, Outcome::Done);
        }
    }

    fn end_handler(&self, world: &World, index: usize, outcome: Outcome) {
        let mut group = self.group.0.lock();
        let ended = group.handlers(self.id).end(index, outcome, self.now(world));
        world.log(format_args!("member {:x} ends {} of {}: {outcome:?}", self.id, ended.offset, ended.partition));
        world.count(ended.event);
        if outcome == Outcome::Done {
            group.partitions[ended.partition as usize].processed.insert(Offset(ended.offset));
        }
    }

    /// Adds a commit of what the member has processed to the model. Returns the commit's index for each partition.
    fn begin_commit(&self) -> Vec<Option<usize>> {
        let mut group = self.group.0.lock();
        EVENT_PARTITIONS.iter().map(|(_, index)| group.begin_commit(self.id, *index)).collect()
    }

    /// Like [`Self::begin_commit`], if the consumer may commit by itself. It does so only in a poll, or when it closes.
    fn begin_automatic_commit(&self) -> Vec<Option<usize>> {
        let may_commit = self.commit_mode == CommitMode::Automatic || self.has_polled_pending;
        if may_commit { self.begin_commit() } else { Vec::new() }
    }

    fn commit(&mut self, world: &World) {
        if self.commit_mode == CommitMode::Explicit {
            return self.commit_explicitly(world);
        }
        self.confirm_records();
        let commits = self.begin_commit();
        let result = self.consumer().commit();
        if world.success(&self.process, format_args!("member {:x} commits", self.id), result).is_none() {
            return;
        }
        self.group.acknowledge(&commits);
        if world.is_fault_phase() {
            self.check_committed_offsets(world);
        }
    }

    fn check_committed_offsets(&mut self, world: &World) {
        let result = self.consumer().committed(EVENT_PARTITIONS);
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
            let first_unfinished = group.first_unfinished(self.id, id.1);
            let partition = &mut group.partitions[id.1 as usize];
            let Some(progress) = partition.progress.get(&self.id) else { continue };
            let offset = progress.processed_position(first_unfinished);
            let index = partition.commits.len();
            let is_owner = partition.owner == Some(self.id);
            if is_owner {
                if partition.allowed_commits(partition.acknowledged_index) == [Commit::Explicit(offset)] {
                    continue;
                }
                partition.commits.push(Commit::Explicit(offset));
            }
            drop(group);
            let result = self.consumer().commit_offsets([(id, offset)]);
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
