//! Handles commands that commit, fetch, reset and delete offsets, and that create and delete groups.
//!
//! Each handler validates its command, and returns the events to write to `__consumer_offsets` and the reply.
//!
//! An offset is *pending* while the transaction that commits it is open. A partition without one is *stable*.

use std::cmp::Ordering;

use super::heartbeat::{fenced_epoch_error, unfenced_member, unknown_member_error};
use super::offsets::{OffsetAndMetadata, OffsetCommit, OffsetSource, OffsetUsage, ResetId};
use super::partition_set::PartitionSet;
use super::protocol::{Epoch, MemberIdentity};
use super::reconcile::CurrentAssignment;
use super::state::{GroupCoordinatorShard, GroupEntry, TopicIds};
use super::topics::TopicsSnapshot;
use super::validation::check_group_id;
use super::{CommandResult, Event, MAX_OFFSET_METADATA_BYTES, Reply};
use crate::clock::ClockReading;
use crate::error::{Error, MembershipProblem, OtherError, Result};
use crate::ids::PartitionId;
use crate::types::{Offset, ProducerId, TopicPartition, check_topic_name};
use crate::util::collections::SortedSet;
use crate::util::mutants;

/// Maximum size of one commit. Its records must fit in a batch together with other records.
const MAX_COMMIT_BYTES: usize = 512 * 1024;
/// Upper bound on the size of an offset record, excluding its strings.
const RECORD_OVERHEAD_BYTES: usize = 64;

#[cfg(test)]
thread_local! {
    /// Makes this thread's coordinators reject every commit at an earlier epoch, as those of the previous release do.
    pub(crate) static REQUIRES_CURRENT_EPOCH: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

pub(super) fn commit(
    state: &mut GroupCoordinatorShard,
    now: ClockReading,
    group: &str,
    member: Option<&MemberIdentity>,
    producer: Option<ProducerId>,
    offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
) -> CommandResult {
    check_group_id(group)?;
    match state.transient.classic.get_mut(group) {
        Some(classic) => classic.check_commit(member, producer.is_some(), state.transient.clock.elapsed())?,
        None => match member {
            Some(member) => check_member_commit(state, group, member, &offsets)?,
            None => check_non_member_commit(group, state.group(group))?,
        },
    }
    check_offsets(group, &offsets)?;
    let partitions = state.reset_conflicts(group, member, producer, &offsets)?;
    if !partitions.is_empty() {
        return Err(Error::OffsetsReset { group: group.to_owned(), partitions: partitions.into_iter().collect() });
    }
    let origin = if member.is_some() { Origin::MemberProgress } else { Origin::Progress };
    Ok((commit_events(state, now, group, offsets, origin), Reply::Done))
}

impl GroupCoordinatorShard {
    /// Returns the partitions in which a commit of `offsets` would store progress from before a reset. For a
    /// transactional commit, that includes the offsets that `producer` has already added to its transaction.
    pub(crate) fn reset_conflicts(
        &self,
        group: &str,
        member: Option<&MemberIdentity>,
        producer: Option<ProducerId>,
        offsets: &[(TopicPartition, OffsetAndMetadata)],
    ) -> Result<SortedSet<TopicPartition>> {
        let mut conflicts = SortedSet::new();
        mutants::inject!(CLUSTER_COMMIT_UNDOES_RESET, return Ok(conflicts));
        let Some(entry) = self.group(group) else { return Ok(conflicts) };
        let current = member.and_then(|member| entry.consumer_group.member(&member.member_id)?.current.as_ref());
        for (name, offset) in offsets {
            let last_reset = entry.offsets.last_reset(name, self.current_topic_id(&name.topic));
            let has_missed_reset = offset.known_reset.is_some_and(|known| known < last_reset);
            let awaits_release = match current {
                Some(current) if !current.reset.is_empty() => {
                    let topic_id = known_topics(self, group)?.id(&name.topic);
                    topic_id.is_some_and(|id| current.reset.contains(id, name.partition))
                }
                _ => false,
            };
            if has_missed_reset || awaits_release {
                conflicts.insert(name.clone());
            }
        }
        if let Some(producer) = producer {
            conflicts.extend(entry.offsets.reset_while_pending(producer).cloned());
        }
        Ok(conflicts)
    }

    /// Returns the offset to which a partition was reset, if nothing has been committed there since.
    #[cfg(feature = "wire")]
    pub(crate) fn offset_of_reset(&self, group: &str, partition: &TopicPartition) -> Option<Offset> {
        let committed = self.group(group)?.offsets.get(partition)?;
        let is_current = committed.applies_to(self.current_topic_id(&partition.topic)?);
        (committed.is_reset && is_current).then_some(committed.value.offset)
    }

    /// Returns an id that comes before those of all later resets.
    pub(crate) const fn reset_horizon(&self) -> ResetId {
        ResetId(self.changes_end().0)
    }
}

/// Returns the topic metadata. Fails if the coordinator has not received any since it was loaded.
fn known_topics<'a>(state: &'a GroupCoordinatorShard, group: &str) -> Result<&'a TopicsSnapshot> {
    match &state.transient.resolver {
        Some(resolver) => Ok(resolver.topics()),
        None => Err(Error::Other(OtherError::CoordinatorLoading { group: group.to_owned() })),
    }
}

pub(super) fn create_group(
    state: &GroupCoordinatorShard,
    now: ClockReading,
    group: &str,
    offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
) -> CommandResult {
    check_group_id(group)?;
    if state.group(group).is_some() || state.has_members(group) {
        return Ok((Vec::new(), Reply::Done));
    }
    // The offsets must take effect together however many there are, so the size limit of a commit does not apply.
    for offset in offsets.chunks(1) {
        check_offsets(group, offset)?;
    }
    // This record keeps the group in existence even if its topics do not exist yet, or are deleted.
    let mut events = vec![Event::GroupEpoch { group: group.to_owned(), epoch: Some(Epoch::default().next()) }];
    events.extend(commit_events(state, now, group, offsets, Origin::Progress));
    Ok((events, Reply::Done))
}

/// Stores the offsets of those partitions that have none. This needs no member identity, because it cannot overwrite
/// anything that a member has committed.
pub(super) fn initialize_offsets(
    state: &GroupCoordinatorShard,
    now: ClockReading,
    group: &str,
    mut offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
) -> CommandResult {
    check_group_id(group)?;
    // As for a new group, the size limit of a commit does not apply.
    for offset in offsets.chunks(1) {
        check_offsets(group, offset)?;
    }
    if let Some(entry) = state.group(group) {
        offsets.retain(|(partition, _)| !has_offset(state, entry, partition));
    }
    Ok((commit_events(state, now, group, offsets, Origin::Progress), Reply::Done))
}

/// Returns whether the group has a pending offset for `partition`, or a committed one at which a consumer would start.
fn has_offset(state: &GroupCoordinatorShard, entry: &GroupEntry, partition: &TopicPartition) -> bool {
    if entry.offsets.is_pending(partition) {
        return true;
    }
    let Some(committed) = entry.offsets.get(partition) else { return false };
    let is_of_current_topic = state.current_topic_id(&partition.topic).is_none_or(|id| committed.applies_to(id));
    // A Kafka client can commit a negative offset, at which no consumer can start.
    let is_negative = committed.value.negative_offset.is_some();
    is_of_current_topic && !is_negative
}

pub(super) fn reset(
    state: &GroupCoordinatorShard,
    now: ClockReading,
    group: &str,
    offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
) -> CommandResult {
    check_group_id(group)?;
    check_empty(state, group)?;
    check_offsets(group, &offsets)?;
    Ok((commit_events(state, now, group, offsets, Origin::Reset), Reply::Done))
}

/// Overwrites the offsets of a group that may have members, and makes the members revoke the affected partitions. The
/// next owner of each partition then starts at the new offset.
pub(super) fn reset_running(
    state: &GroupCoordinatorShard,
    now: ClockReading,
    group: &str,
    offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
) -> CommandResult {
    let consumer_group = state.group(group).map(|entry| &entry.consumer_group);
    // Only a member of the consumer protocol (KIP-848) can be made to revoke a partition. Any other group gets an
    // ordinary reset, which fails if the group has members of the classic protocol.
    let Some(consumer_group) = consumer_group.filter(|consumer_group| consumer_group.has_members()) else {
        return reset(state, now, group, offsets);
    };
    check_offsets(group, &offsets)?;
    let topics = known_topics(state, group)?;
    let mut partitions = PartitionSet::default();
    for (name, _) in &offsets {
        if let Some(id) = topics.id(&name.topic) {
            partitions.insert(id, name.partition);
        }
    }
    let mut events = vec![Event::GroupEpoch { group: group.to_owned(), epoch: Some(consumer_group.next_epoch()) }];
    for (member_id, member) in consumer_group.members() {
        let Some(next) = member.current.as_ref().and_then(|current| current.after_reset(&partitions)) else { continue };
        let member_id = member_id.clone();
        events.push(Event::CurrentAssignment { group: group.to_owned(), member_id, current: Some(next) });
    }
    events.extend(commit_events(state, now, group, offsets, Origin::Reset));
    Ok((events, Reply::Done))
}

pub(super) fn fetch(
    state: &GroupCoordinatorShard,
    group: &str,
    partitions: Option<Vec<TopicPartition>>,
    require_stable: bool,
) -> CommandResult {
    let Some(entry) = state.group(group) else { return Ok((Vec::new(), Reply::Offsets(Vec::new()))) };
    let offsets = &entry.offsets;
    let starts = state.added_partitions(group).map_or_default(|added| added.starts());
    let partitions = partitions.unwrap_or_else(|| {
        let all: SortedSet<_> = offsets.partitions().chain(starts.keys()).collect();
        all.into_iter().cloned().collect()
    });
    if require_stable {
        check_stable(group, entry, &partitions)?;
    }
    let mut fetched = Vec::new();
    for partition in partitions {
        let Some(committed) = starts.get(&partition).or_else(|| offsets.get(&partition)) else { continue };
        let topic_id = match state.transient.topic_ids {
            // In a standalone log, deleting a topic also deletes its offsets, so no check is needed.
            TopicIds::Omitted | TopicIds::Stored => None,
            // In a cluster, the coordinator may have missed the deletion of the topic.
            TopicIds::Checked => match state.current_topic_id(&partition.topic) {
                Some(id) if committed.applies_to(id) => Some(id),
                // The topic has been deleted or recreated.
                _ => continue,
            },
        };
        fetched.push((partition, OffsetCommit { topic_id, ..committed.clone() }));
    }
    Ok((Vec::new(), Reply::Offsets(fetched)))
}

/// Checks the id and epoch of the member that fetches offsets. As in Kafka, the check applies only to a group that uses
/// the consumer protocol (KIP-848). Only such a group has records in `consumer_group`.
pub(super) fn check_fetcher(state: &GroupCoordinatorShard, group: &str, member: &MemberIdentity) -> CommandResult {
    if let Some(entry) = state.group(group)
        && !entry.consumer_group.has_no_records()
    {
        check_member_epoch(group, Some(entry), member, |_| false)?;
    }
    Ok((Vec::new(), Reply::Done))
}

pub(super) fn delete_offsets(
    state: &mut GroupCoordinatorShard,
    group: &str,
    partitions: &[TopicPartition],
) -> CommandResult {
    let classic = state.transient.classic.get(group);
    let entry = match state.group(group) {
        Some(entry) => entry.clone(),
        // A classic group has no record until its first rebalance ends.
        None if classic.is_some() => GroupEntry::default(),
        None => return Err(Error::UnknownGroup { group: group.to_owned() }),
    };
    // If the subscriptions of a classic group's members are unknown, any offset may be in use, so reject the command.
    let subscribed = match classic {
        Some(classic) => classic.subscribed_topics().ok_or_else(|| Error::GroupNotEmpty { group: group.to_owned() })?,
        None => entry.consumer_group.subscribed_topics(state.transient.resolver.as_mut()),
    };
    if let Some(partition) = partitions.iter().find(|partition| subscribed.contains(&partition.topic)) {
        return Err(Error::GroupSubscribedToTopic { group: group.to_owned(), topic: partition.topic.clone() });
    }
    check_stable(group, &entry, partitions)?;
    let distinct: SortedSet<_> = partitions.iter().collect();
    let mut events = Vec::new();
    for (partition, committed) in
        state.added_partitions(group).map_or_default(|added| added.rewrites_for_deletion(partitions))
    {
        // A later record would override the offset of an open transaction.
        check_stable(group, &entry, std::slice::from_ref(&partition))?;
        events.push(Event::OffsetCommit { group: group.to_owned(), partition, committed: Some(committed) });
    }
    for partition in distinct {
        if entry.offsets.get(partition).is_some() {
            events.push(offset_tombstone(group, partition));
        }
    }
    Ok((events, Reply::Done))
}

pub(super) fn delete_group(state: &GroupCoordinatorShard, group: &str) -> CommandResult {
    check_empty(state, group)?;
    let Some(entry) = state.group(group) else { return Err(Error::UnknownGroup { group: group.to_owned() }) };
    let partitions: Vec<_> = entry.offsets.partitions().cloned().collect();
    check_stable(group, entry, &partitions)?;
    let mut events = Vec::new();
    for partition in &partitions {
        events.push(offset_tombstone(group, partition));
    }
    events.extend(entry.tombstones(group));
    Ok((events, Reply::Done))
}

pub(super) fn offset_tombstone(group: &str, partition: &TopicPartition) -> Event {
    Event::OffsetCommit { group: group.to_owned(), partition: partition.clone(), committed: None }
}

/// Why offsets are stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    MemberProgress,
    /// The sender is not a member. Kafka's tools also reset a group in this way.
    Progress,
    Reset,
}

fn commit_events(
    state: &GroupCoordinatorShard,
    now: ClockReading,
    group: &str,
    offsets: Vec<(TopicPartition, OffsetAndMetadata)>,
    origin: Origin,
) -> Vec<Event> {
    // If offsets can expire, store the commit as a use of the offset, from which its retention period counts.
    let usage = match state.transient.config.offsets_retention {
        Some(_) => OffsetUsage::renewed_at(now.wall),
        None => OffsetUsage::default(),
    };
    let added_partitions = state.added_partitions(group);
    let mut events = Vec::with_capacity(offsets.len());
    for (partition, offset) in offsets {
        // A negative leader epoch decodes as `None`. Store `None` now, so that the state is the same after a replay.
        let leader_epoch = offset.leader_epoch.filter(|epoch| epoch.0 >= 0);
        let offset = OffsetAndMetadata { leader_epoch, known_reset: None, ..offset };
        let current_id = state.current_topic_id(&partition.topic);
        let previous_reset =
            state.group(group).map_or_default(|entry| entry.offsets.last_reset(&partition, current_id));
        let last_reset = match origin {
            Origin::MemberProgress | Origin::Progress => previous_reset,
            Origin::Reset => previous_reset.max(state.reset_horizon()).next(),
        };
        let topic_id = state.stored_topic_id(&partition.topic);
        let initial_partitions = added_partitions.as_ref().and_then(|added| added.initial_partitions(&partition));
        // A transactional commit gets its source from its batch, when it is applied.
        let source = match state.group(group).and_then(|entry| entry.offsets.get(&partition)) {
            Some(previous) if origin != Origin::MemberProgress || previous.value.offset == offset.offset => {
                previous.source
            }
            _ => OffsetSource::Commit,
        };
        let committed = OffsetCommit {
            usage,
            last_reset,
            is_reset: origin == Origin::Reset,
            source,
            initial_partitions,
            ..OffsetCommit::new(offset, now.wall, topic_id)
        };
        events.push(Event::OffsetCommit { group: group.to_owned(), partition, committed: Some(committed) });
    }
    events
}

/// A commit without a member identity is accepted only if the group has no members.
fn check_non_member_commit(group: &str, entry: Option<&GroupEntry>) -> Result<()> {
    if entry.is_some_and(|entry| entry.consumer_group.has_members()) {
        return Err(Error::UnknownMemberId {
            group: group.to_owned(),
            member: String::new(),
            reason: MembershipProblem::NotSubscribed,
        });
    }
    Ok(())
}

/// Checks that `identity` is that of a member that may commit `offsets`.
///
/// A member learns its new epoch only from a heartbeat, so a commit that crosses one has the earlier epoch. That commit
/// is valid if the member has had each of its partitions ever since (KIP-1251).
fn check_member_commit(
    state: &GroupCoordinatorShard,
    group: &str,
    identity: &MemberIdentity,
    offsets: &[(TopicPartition, OffsetAndMetadata)],
) -> Result<()> {
    let has_kept_partitions = |current: &CurrentAssignment| {
        #[cfg(test)]
        if REQUIRES_CURRENT_EPOCH.get() {
            return false;
        }
        offsets.iter().all(|(name, _)| {
            let Some(topic_id) = state.current_topic_id(&name.topic) else { return false };
            let assigned_at = current.assignment_epoch(PartitionId::new(topic_id, name.partition));
            assigned_at.is_some_and(|epoch| epoch <= identity.epoch)
        })
    };
    check_member_epoch(group, state.group(group), identity, has_kept_partitions)
}

/// Checks that `identity` is that of a member at its current epoch, or at an earlier one that `accepts_earlier` allows.
fn check_member_epoch(
    group: &str,
    entry: Option<&GroupEntry>,
    identity: &MemberIdentity,
    accepts_earlier: impl FnOnce(&CurrentAssignment) -> bool,
) -> Result<()> {
    let MemberIdentity { member_id, instance_id, epoch } = identity;
    let Some(entry) = entry else { return Err(unknown_member_error(group, member_id)) };
    mutants::inject!(FENCED_MEMBER_COMMITS, return Ok(()));
    let member = unfenced_member(group, member_id, instance_id.as_deref(), &entry.consumer_group)?;
    let Some(current) = &member.current else { return Err(unknown_member_error(group, member_id)) };
    let Some(current_epoch) = current.epoch() else { return Err(unknown_member_error(group, member_id)) };
    match epoch.cmp(&current_epoch) {
        Ordering::Equal => Ok(()),
        Ordering::Less if accepts_earlier(current) => Ok(()),
        Ordering::Less => {
            Err(Error::StaleMemberEpoch { group: group.to_owned(), member: member_id.clone(), epoch: epoch.0 })
        }
        Ordering::Greater => Err(fenced_epoch_error(group, member_id, *epoch)),
    }
}

/// Checks that each entry of `offsets` is valid, and that all of them fit in one batch.
pub(crate) fn check_offsets(group: &str, offsets: &[(TopicPartition, OffsetAndMetadata)]) -> Result<()> {
    let mut bytes = 0_usize;
    for (partition, offset) in offsets {
        let TopicPartition { topic, partition: index } = partition;
        check_topic_name(topic).map_err(|reason| Error::InvalidName { name: topic.clone(), reason })?;
        let size = offset.metadata.len();
        if size > MAX_OFFSET_METADATA_BYTES {
            let partition = partition.clone();
            return Err(Error::OffsetMetadataTooLarge { partition, size, limit: MAX_OFFSET_METADATA_BYTES });
        }
        if offset.offset > Offset::MAX || i32::try_from(*index).is_err() {
            return Err(Error::invalid_record("offset must be below 2^63 and partition index below 2^31"));
        }
        bytes += group.len() + topic.len() + size + RECORD_OVERHEAD_BYTES;
    }
    if bytes > MAX_COMMIT_BYTES {
        return Err(Error::RecordTooLarge {
            size: bytes as u64,
            limit: MAX_COMMIT_BYTES as u64,
            container: "an offset commit",
        });
    }
    Ok(())
}

fn check_empty(state: &GroupCoordinatorShard, group: &str) -> Result<()> {
    if state.has_members(group) { Err(Error::GroupNotEmpty { group: group.to_owned() }) } else { Ok(()) }
}

/// Fails if any of `partitions` has a pending transactional offset.
fn check_stable(group: &str, entry: &GroupEntry, partitions: &[TopicPartition]) -> Result<()> {
    for partition in partitions {
        if entry.offsets.is_pending(partition) {
            return Err(Error::UnstableOffsetCommit { group: group.to_owned(), partition: partition.clone() });
        }
    }
    Ok(())
}
