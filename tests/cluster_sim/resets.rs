//! A group whose offsets are reset while its members read and commit.
//!
//! The model lists the *sources* from which a partition's committed offset can come: resets, and the assignments of
//! the partition to a member. Once a reset has succeeded, each new assignment must start from that reset, or from a
//! source that is no older. An assignment that predates the reset may keep committing, but never to any effect.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::admin::OffsetResetTarget;
use taffrail::consumer::{ListenerResult, PendingRecord, RebalanceContext, RebalanceListener};
use taffrail::types::IsolationLevel::ReadCommitted;
use taffrail::{Consumer, Offset, TopicPartition};

use crate::committed_log::CommittedLog;
use crate::model::{Process, SharedModel};
use crate::plan::{EVENT_PARTITIONS, EVENTS, MEMBER_SESSION_TIMEOUT, millis};
use crate::rng::Rng;
use crate::world::{Actor, World};

const GROUP: &str = "replayers";

/// Orders the events of the model.
type Stamp = u64;

/// Returns the operator and the members.
pub(crate) fn actors() -> Vec<(&'static str, Box<dyn Actor>)> {
    let group = SharedGroup::default();
    let member = || Box::new(Member { group: Arc::clone(&group), session: None });
    vec![
        ("a member of the group that is reset", member()),
        ("a member of the group that is reset", member()),
        ("the client that resets a group", Box::new(Operator { group: Arc::clone(&group) })),
    ]
}

type SharedGroup = Arc<Mutex<Group>>;

#[derive(Default)]
struct Group {
    last_stamp: Stamp,
    partitions: [Partition; EVENT_PARTITIONS.len()],
}

impl Group {
    const fn next_stamp(&mut self) -> Stamp {
        self.last_stamp += 1;
        self.last_stamp
    }
}

#[derive(Default)]
struct Partition {
    sources: Vec<Source>,
    /// When the latest reset that has succeeded began.
    reset_at: Stamp,
    /// The member that was assigned the partition most recently, until the partition is revoked or lost.
    owner: Option<u64>,
    /// The assignments that have not ended, by member id.
    assignments: BTreeMap<u64, Assignment>,
}

#[derive(Debug)]
struct Source {
    /// When the assignment began or the reset succeeded. A reset with an unknown outcome can still happen at any time.
    stamp: Stamp,
    /// The offsets that it may store. `None` for an assignment that has shown no position.
    offsets: Option<RangeInclusive<Offset>>,
}

struct Assignment {
    /// The index in [`Partition::sources`].
    source: usize,
    /// The value of [`Partition::reset_at`] when the assignment began.
    reset_at: Stamp,
}

impl Partition {
    /// Records that a member's position has reached `offset`. Its first position must come from a valid source.
    fn advance(&mut self, member: u64, offset: Offset, log: &CommittedLog) {
        let Assignment { source, reset_at } = self.assignments[&member];
        if let Some(offsets) = &mut self.sources[source].offsets {
            *offsets = *offsets.start()..=offset.max(*offsets.end());
            return;
        }
        let valid: Vec<_> = self.sources.iter().filter(|source| source.stamp >= reset_at).collect();
        let initial = (reset_at == 0).then_some(Offset::ZERO..=Offset::ZERO);
        let candidates = valid.iter().filter_map(|source| source.offsets.clone()).chain(initial);
        let leads_here = |offsets: &RangeInclusive<Offset>| {
            *offsets.start() <= offset && !has_records(log, offset.min(*offsets.end()), offset)
        };
        let Some(start) = candidates.filter(leads_here).map(|offsets| offset.min(*offsets.end())).min() else {
            panic!(
                "undone reset: member {member:x} starts at {offset}, but the sources since {reset_at} are {valid:?}"
            );
        };
        self.sources[source].offsets = Some(start..=offset);
    }

    /// Returns `true` if an assignment that follows the last reset has reached the end of `log`.
    fn is_caught_up(&self, log: &CommittedLog) -> bool {
        let Some(assignment) = self.owner.and_then(|owner| self.assignments.get(&owner)) else { return false };
        let source = &self.sources[assignment.source];
        let is_at_end = source.offsets.as_ref().is_some_and(|offsets| !has_records(log, *offsets.end(), log.end()));
        source.stamp >= self.reset_at && is_at_end
    }
}

fn has_records(log: &CommittedLog, from: Offset, to: Offset) -> bool {
    from < to && log.required_entries(from..to, ReadCommitted, /* is compacted */ false).next().is_some()
}

struct Operator {
    group: SharedGroup,
}

impl Actor for Operator {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        let Some(process) = world.random_process(rng).filter(|_| world.is_fault_phase()) else { return millis(100) };
        let id = rng.pick(&EVENT_PARTITIONS);
        let end = world.model.lock().partitions[&id].log.last_stable_offset();
        let target = Offset(end.0.saturating_sub(rng.below(30)));

        let mut group = self.group.lock();
        let began_at = group.next_stamp();
        let partition = &mut group.partitions[id.1 as usize];
        let has_owner = partition.owner.is_some();
        let source = partition.sources.len();
        // The leader's last stable offset, which limits the target, can be behind that of the model.
        partition.sources.push(Source { stamp: Stamp::MAX, offsets: Some(Offset::ZERO..=target) });
        drop(group);

        let result = process.log.reset_running_group(GROUP, id, OffsetResetTarget::Offset(target));
        if let Some(offsets) = world.success(&process, format_args!("the operator resets {id:?} to {target}"), result) {
            let mut group = self.group.lock();
            let stamp = group.next_stamp();
            let partition = &mut group.partitions[id.1 as usize];
            partition.sources[source] = Source { stamp, offsets: Some(offsets[0].1..=offsets[0].1) };
            partition.reset_at = began_at;
            world.count(if has_owner { "resets of a running group" } else { "resets of a partition without an owner" });
        }
        millis(rng.between(1, 900))
    }

    fn has_recovered(&self, world: &World) -> bool {
        let group = self.group.lock();
        let model = world.model.lock();
        let mut partitions = EVENT_PARTITIONS.iter().zip(&group.partitions);
        partitions.all(|(id, partition)| partition.is_caught_up(&model.partitions[id].log))
    }
}

struct Listener {
    member: u64,
    group: SharedGroup,
    model: SharedModel,
}

impl RebalanceListener for Listener {
    fn on_partitions_assigned(&mut self, _: &mut RebalanceContext<'_>, names: &[TopicPartition]) -> ListenerResult {
        let mut group = self.group.lock();
        for name in names {
            let stamp = group.next_stamp();
            self.model.lock().trace.log(format_args!("member {:x} receives {name} at stamp {stamp}", self.member));
            let partition = &mut group.partitions[name.partition as usize];
            let assignment = Assignment { source: partition.sources.len(), reset_at: partition.reset_at };
            partition.sources.push(Source { stamp, offsets: None });
            partition.assignments.insert(self.member, assignment);
            partition.owner = Some(self.member);
        }
        Ok(())
    }

    fn on_partitions_revoked(&mut self, _: &mut RebalanceContext<'_>, names: &[TopicPartition]) -> ListenerResult {
        let mut group = self.group.lock();
        for name in names {
            self.model.lock().trace.log(format_args!("member {:x} gives up {name}", self.member));
            let partition = &mut group.partitions[name.partition as usize];
            partition.assignments.remove(&self.member);
            partition.owner.take_if(|owner| *owner == self.member);
        }
        Ok(())
    }
}

struct Member {
    group: SharedGroup,
    session: Option<Session>,
}

/// One consumer of a [`Member`].
struct Session {
    id: u64,
    consumer: Consumer,
    process: Process,
    group: SharedGroup,
    /// The records that its handlers have. `None` if it uses ordinary polls.
    handlers: Option<Vec<PendingRecord>>,
}

impl Actor for Member {
    fn step(&mut self, world: &World, rng: &mut Rng) -> Duration {
        self.session.take_if(|session| !session.process.is_alive() || (world.is_fault_phase() && rng.one_in(100)));
        let Some(session) = &mut self.session else {
            self.session = Session::open(world, rng, &self.group);
            return millis(10);
        };
        session.poll(world);
        session.end_handlers(world, rng);
        if world.is_fault_phase() && rng.one_in(4) {
            let result = session.consumer.commit();
            world.success(&session.process, format_args!("member {:x} commits", session.id), result);
        }
        millis(rng.between(1, if world.is_fault_phase() { 80 } else { 10 }))
    }

    fn has_recovered(&self, _: &World) -> bool {
        true
    }
}

impl Session {
    fn open(world: &World, rng: &mut Rng, group: &SharedGroup) -> Option<Self> {
        let process = world.random_process(rng)?;
        let id = rng.next_seed();
        let listener = Listener { member: id, group: Arc::clone(group), model: world.model.clone() };
        let builder = process.log.consumer(GROUP).subscribe([EVENTS]).rebalance_listener(listener);
        let builder = builder.session_timeout(MEMBER_SESSION_TIMEOUT).auto_commit(millis(rng.pick(&[20, 5_000])));
        let consumer = world.success(&process, format_args!("member {id:x} opens"), builder.open())?;
        let handlers = rng.one_in(2).then(Vec::new);
        Some(Self { id, consumer, process, group: Arc::clone(group), handlers })
    }

    fn poll(&mut self, world: &World) {
        let mut received = Vec::new();
        let result = match &mut self.handlers {
            Some(handlers) => self.consumer.poll_pending(Duration::ZERO).map(|records| {
                received.extend(records.iter().map(|record| (record.partition(), record.offset())));
                handlers.extend(records);
            }),
            None => self.consumer.try_poll().map(|records| {
                received.extend(records.iter().map(|record| (record.partition(), record.offset())));
            }),
        };
        if !self.process.is_alive() {
            return;
        }
        if result.is_err() {
            world.outcome(&self.process, format_args!("member {:x} polls", self.id), result);
        }
        received.sort_unstable();
        for (index, offset) in received {
            let owner = self.group.lock().partitions[index as usize].owner;
            assert!(owner == Some(self.id), "ownership: member {:x} reads {index}, owned by {owner:x?}", self.id);
            self.advance(world, index, offset);
            self.advance(world, index, Offset(offset.0 + 1));
        }
        if !world.is_fault_phase() {
            self.observe_idle_partitions(world);
        }
    }

    /// Records the positions that no record has shown, because they are at the end.
    fn observe_idle_partitions(&mut self, world: &World) {
        for name in self.consumer.assignment() {
            let group = self.group.lock();
            let partition = &group.partitions[name.partition as usize];
            let is_known = partition.sources[partition.assignments[&self.id].source].offsets.is_some();
            drop(group);
            if !is_known && let Ok(position) = self.consumer.position(&name) {
                self.advance(world, name.partition, position.offset);
            }
        }
    }

    fn advance(&self, world: &World, index: u32, offset: Offset) {
        let mut group = self.group.lock();
        let mut model = world.model.lock();
        model.check();
        group.partitions[index as usize].advance(self.id, offset, &model.partitions[&(EVENTS, index)].log);
    }

    /// Lets some handlers finish or fail. After the faults, all of them finish.
    fn end_handlers(&mut self, world: &World, rng: &mut Rng) {
        let Some(handlers) = &mut self.handlers else { return };
        for record in std::mem::take(handlers) {
            match if world.is_fault_phase() { rng.below(10) } else { 9 } {
                0 => drop(record),
                1..4 => handlers.push(record),
                _ => record.done(),
            }
        }
    }
}
