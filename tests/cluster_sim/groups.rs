//! The members of a consumer group, with checks of partition ownership and committed offsets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use taffrail::consumer::{ListenerResult, PartitionRecords, RebalanceContext, RebalanceListener};
use taffrail::types::IsolationLevel::ReadCommitted;
use taffrail::{Consumer, Log, Offset, TopicPartition};

use crate::model::{Process, SharedModel, partition_of};
use crate::plan::{EVENT_PARTITIONS, EVENTS, PartitionId, millis};
use crate::rng::Rng;
use crate::world::{Actor, World};

pub(crate) const GROUP: &str = "consumers";

/// The expected owner and committed offsets of one partition.
#[derive(Default)]
struct GroupPartition {
    /// The member that was assigned the partition most recently, until the partition is revoked or lost.
    owner: Option<u64>,
    /// The offset of each commit, in the order in which the commits started.
    commits: Vec<Offset>,
    /// The index in `commits` of the latest acknowledged commit.
    acknowledged_index: Option<usize>,
    /// The value of `acknowledged_index` when the owner was assigned the partition.
    acknowledged_index_at_assignment: Option<usize>,
}

impl GroupPartition {
    /// Returns the committed offsets that the coordinator may report once the commit at `acknowledged_index` has
    /// succeeded: the offset of that commit or of any later one. For `None`, returns 0 and the offset of every commit.
    fn allowed_offsets(&self, acknowledged_index: Option<usize>) -> Vec<Offset> {
        match acknowledged_index {
            Some(index) => self.commits[index..].to_vec(),
            None => [&[Offset::ZERO], &self.commits[..]].concat(),
        }
    }
}

#[derive(Default)]
struct Group {
    partitions: [GroupPartition; EVENT_PARTITIONS.len()],
    /// The fetch positions by (member id, partition). An entry is added when a member first reads after an assignment.
    positions: BTreeMap<(u64, u32), Offset>,
}

#[derive(Clone, Default)]
pub(crate) struct SharedGroup(Arc<Mutex<Group>>);

impl SharedGroup {
    pub(crate) fn check_final_offsets(&self, world: &World) {
        for (id, offset) in final_offsets(world, GROUP) {
            let partition = &self.0.lock().partitions[id.1 as usize];
            let allowed = partition.allowed_offsets(partition.acknowledged_index);
            assert!(allowed.contains(&offset), "the committed offset of {id:?} is {offset}, not one of {allowed:?}");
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
            group.positions.remove(&(self.member, name.partition));
            let partition = &mut group.partitions[name.partition as usize];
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
            // Half of the sessions are closed explicitly. The others are only dropped.
            if rng.one_in(2) {
                let Session { id, consumer, process, .. } = ended;
                world.success(&process, format_args!("member {id:x} closes"), consumer.close());
            } else {
                drop(ended);
            }
        }
        match &mut self.session {
            Some(session) => {
                if rng.one_in(4) {
                    session.commit(world);
                } else {
                    while session.poll(world).is_some() {}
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
            let offset = partition.commits.last().copied().unwrap_or_default();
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
        let result = process.log.consumer(GROUP).subscribe([EVENTS]).rebalance_listener(listener).open();
        let consumer = world.success(&process, format_args!("member {id:x} opens"), result)?;
        Some(Self { id, consumer, process, group: group.clone() })
    }

    /// Returns `None` if the poll made no progress.
    fn poll(&mut self, world: &World) -> Option<()> {
        let records = match self.consumer.try_poll() {
            Ok(records) if records.is_empty() => return None,
            result => world.success(&self.process, format_args!("member {:x} polls", self.id), result)?,
        };
        for partition in records.partitions() {
            self.check_records(world, partition);
        }
        Some(())
    }

    fn check_records(&self, world: &World, records: &PartitionRecords) {
        let id = partition_of(records);
        let mut group = self.group.0.lock();
        let position = group.positions.insert((self.id, id.1), records.next_offset());
        let partition = &group.partitions[id.1 as usize];
        assert!(
            partition.owner == Some(self.id),
            "ownership: member {:x} reads {id:?}, owned by {:x?}",
            self.id,
            partition.owner
        );
        let position = position.unwrap_or_else(|| {
            let first = records.iter().next().unwrap().offset();
            let allowed = partition.allowed_offsets(partition.acknowledged_index_at_assignment);
            let start = allowed.iter().copied().filter(|offset| *offset <= first).max();
            start.unwrap_or_else(|| panic!("lost commit: {id:?} resumes at {first}, not at one of {allowed:?}"))
        });
        world.model.lock().check_poll(position, records, ReadCommitted);
    }

    fn commit(&mut self, world: &World) {
        for id in EVENT_PARTITIONS {
            let mut group = self.group.0.lock();
            let Some(&offset) = group.positions.get(&(self.id, id.1)) else { continue };
            let partition = &mut group.partitions[id.1 as usize];
            let index = partition.commits.len();
            let is_owner = partition.owner == Some(self.id);
            if is_owner {
                if partition.allowed_offsets(partition.acknowledged_index) == [offset] {
                    continue;
                }
                partition.commits.push(offset);
            }
            drop(group);
            let result = self.consumer.commit_offsets([(id, offset)]);
            let committed =
                world.success(&self.process, format_args!("member {:x} commits {offset} for {id:?}", self.id), result);
            if committed.is_some() {
                assert!(is_owner, "ownership: the fenced member {:x} commits {id:?}", self.id);
                world.count("offset commits");
                let partition = &mut self.group.0.lock().partitions[id.1 as usize];
                partition.acknowledged_index = partition.acknowledged_index.max(Some(index));
            }
        }
    }
}
