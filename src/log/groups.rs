//! Consumer group administration: listing, describing and deleting groups, and resetting their offsets.

use crate::consumer::{CommittedOffset, PartitionSelector};
use crate::error::{Error, Result};
use crate::group::{
    Assignor, Command, GroupSnapshot, GroupState, MemberDescription, OffsetCommit, PartitionSet, ReconciliationPhase,
    Reply, Subscription,
};
use crate::log::Log;
use crate::node::TopicNames;
use crate::partition::Partition;
use crate::types::{Offset, Timestamp, TopicPartition};

/// A summary of a consumer group, returned by [`Log::list_groups`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupListing {
    /// The group id.
    pub name: String,
    /// The current state.
    pub state: GroupState,
}

/// The members and committed offsets of a consumer group, returned by [`Log::describe_group`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The group id.
    pub name: String,
    /// The current state.
    pub state: GroupState,
    /// The group epoch (KIP-848). It increases whenever the members, their subscriptions or the subscribed topics
    /// change.
    pub epoch: u32,
    /// The group epoch for which the target assignment was computed.
    pub assignment_epoch: u32,
    /// The assignor that computes the target assignment.
    pub assignor: Assignor,
    /// The members, sorted by id. Includes static members that left temporarily.
    pub members: Vec<GroupMember>,
    /// The committed offsets, sorted by topic and partition.
    pub offsets: Vec<GroupOffset>,
}

/// A member of a consumer group.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupMember {
    /// The member id, which is never reused.
    pub id: String,
    /// The `group.instance.id` of a static member (KIP-345), which keeps its partitions when it leaves temporarily.
    pub instance_id: Option<String>,
    /// The member's `client.rack`.
    pub rack: Option<String>,
    /// The member's `client.id`.
    pub client_id: String,
    /// The subscribed topic names.
    pub topics: Vec<String>,
    /// The subscribed topic pattern, if any.
    pub pattern: Option<String>,
    /// The member epoch, or `None` for a static member that left temporarily.
    pub epoch: Option<u32>,
    /// The member's progress towards its target assignment.
    pub state: MemberState,
    /// The partitions currently assigned to the member.
    pub assigned: Vec<TopicPartition>,
    /// The partitions that the member must revoke before it receives new ones.
    pub revoking: Vec<TopicPartition>,
    /// The target assignment.
    pub target: Vec<TopicPartition>,
}

/// A member's progress towards its target assignment (KIP-848).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum MemberState {
    /// The member has its target assignment.
    Stable,
    /// The member must revoke some partitions, which it does in its next poll.
    UnrevokedPartitions,
    /// The member is waiting for other members to release partitions.
    UnreleasedPartitions,
    /// Another member joined with the same instance id. This member's partitions are released once it has been
    /// notified.
    Fenced,
    /// The static member has left. It is removed unless it rejoins within the session timeout.
    TemporarilyLeft,
}

/// A group's committed offset for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupOffset {
    /// The partition.
    pub partition: TopicPartition,
    /// The offset and its metadata.
    pub committed: CommittedOffset,
    /// The commit time, in milliseconds since the Unix epoch.
    pub timestamp: Timestamp,
}

/// The offset that [`Log::reset_group_offsets`] moves a group to.
///
/// # Examples
///
/// ```
/// use taffrail::admin::OffsetResetTarget;
/// use taffrail::{Offset, Timestamp};
/// let by_time = OffsetResetTarget::Time(Timestamp(1_700_000_000_000));
/// let rewind = OffsetResetTarget::Shift(-100);
/// let absolute = OffsetResetTarget::Offset(Offset(4_000));
/// # let _ = (by_time, rewind, absolute);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum OffsetResetTarget {
    /// The log start offset.
    Earliest,
    /// The last stable offset, which is the end of the log for read-committed consumers.
    Latest,
    /// The first offset whose timestamp is at or after this one (milliseconds since the Unix epoch), or
    /// [`Latest`](Self::Latest) if every record is older.
    Time(Timestamp),
    /// The committed offset plus this amount, clamped between the log start offset and the last stable offset.
    Shift(i64),
    /// This offset, clamped between the log start offset and the last stable offset.
    Offset(Offset),
}

impl Log {
    /// Returns all groups that have members or unexpired committed offsets, sorted by name.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the log is closed, or a storage error if `__consumer_offsets` cannot be loaded.
    #[doc(alias = "listGroups")]
    pub fn list_groups(&self) -> Result<Vec<GroupListing>> {
        let listings = self.node().list_groups()?.into_iter();
        Ok(listings.map(|listing| GroupListing { name: listing.group, state: listing.state }).collect())
    }

    /// Returns a group's state, members and committed offsets.
    ///
    /// # Examples
    ///
    /// ```
    /// use std::time::Duration;
    /// use taffrail::{Log, Record, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new().partitions(4))?;
    /// # log.producer().open()?.send("orders", Record::new("placed").partition(2))?.wait()?;
    /// let mut consumer = log.consumer("billing").subscribe(["orders"]).open()?;
    /// consumer.poll(Duration::from_secs(1))?;
    /// consumer.commit()?;
    /// let group = log.describe_group("billing")?;
    /// assert_eq!(group.members[0].assigned.len(), 4);
    /// let entry = group.offsets.iter().find(|entry| entry.partition.partition == 2);
    /// assert_eq!(entry.map(|entry| entry.committed.offset.0), Some(1));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`Error::UnknownGroup`] if the group does not exist, [`Error::Closed`] if the log is closed, or a
    /// storage error if `__consumer_offsets` cannot be loaded.
    #[doc(alias = "describeConsumerGroups")]
    pub fn describe_group(&self, name: &str) -> Result<GroupDescription> {
        let describe = Command::Describe { group: name.to_owned() };
        let Reply::Description(description) = self.node().call_existing_group(name, describe)? else {
            return Err(Error::UnknownGroup { group: name.to_owned() });
        };
        let offsets = self.node().fetch_offsets(name, None, false)?.into_iter();
        let to_group_offset = |(partition, committed)| {
            let OffsetCommit { value, commit_timestamp: timestamp, .. } = committed;
            GroupOffset { partition, committed: value.into(), timestamp }
        };
        let topics = self.node().topics();
        Ok(group_description(*description, &TopicNames::new(&topics), offsets.map(to_group_offset).collect()))
    }

    /// Resets the committed offsets of a group that has no members, and returns the new offsets.
    ///
    /// `selector` is a topic (`"orders"`), one partition (`("orders", 2)`), or [`PartitionSelector::All`] for every
    /// partition with a committed offset. Selecting a topic or partition creates the group if it does not exist.
    ///
    /// # Examples
    ///
    /// ```
    /// use taffrail::admin::OffsetResetTarget;
    /// use taffrail::consumer::PartitionSelector;
    /// use taffrail::{Log, Offset, Record, TopicConfig};
    /// # let directory = tempfile::tempdir()?;
    /// # let log = Log::open(directory.path().join("data"))?;
    /// # log.ensure_topic("orders", TopicConfig::new())?;
    /// # let producer = log.producer().open()?;
    /// # for _ in 0..10 { producer.send("orders", Record::new("placed"))?.wait()?; }
    /// log.reset_group_offsets("billing", "orders", OffsetResetTarget::Latest)?;
    /// let offsets = log.reset_group_offsets("billing", PartitionSelector::All, OffsetResetTarget::Shift(-4))?;
    /// assert_eq!(offsets[0].1, Offset(6));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    ///
    /// No offset is changed after these errors:
    ///
    /// - [`Error::GroupNotEmpty`] if the group has members. Close its consumers first.
    /// - [`Error::NoCommittedOffset`] if the target is a shift and a partition has no committed offset.
    /// - [`Error::UnknownGroup`] if the selector is `All` and the group does not exist.
    /// - [`Error::UnknownTopic`] or [`Error::UnknownPartition`] if a selected partition does not exist.
    /// - [`Error::InvalidName`] if the group id is invalid.
    /// - Any error from [`Partition::offset_for_timestamp`].
    ///
    /// Also fails if the log is closed or `__consumer_offsets` cannot be written.
    #[doc(alias = "kafka-consumer-groups --reset-offsets")]
    pub fn reset_group_offsets<'a>(
        &self,
        name: &str,
        selector: impl Into<PartitionSelector<'a>>,
        target: OffsetResetTarget,
    ) -> Result<Vec<(TopicPartition, Offset)>> {
        let mut new_offsets = Vec::new();
        let current_offsets = self.node().committed_offsets(name)?;
        let selected = match selector.into() {
            PartitionSelector::All => {
                // A group without offsets may not exist at all, which is an error.
                if current_offsets.is_empty() {
                    self.node().call_existing_group(name, Command::Describe { group: name.to_owned() })?;
                }
                current_offsets.keys().cloned().collect()
            }
            PartitionSelector::Topic(topic) => {
                let count = self.node().topic(topic)?.partitions.len();
                (0..).take(count).map(|partition| TopicPartition { topic: topic.to_owned(), partition }).collect()
            }
            PartitionSelector::Partition(topic, partition) => {
                vec![TopicPartition { topic: topic.to_owned(), partition }]
            }
        };
        for partition in selected {
            let topic = self.node().topic(&partition.topic)?;
            let handle = topic.partition(partition.partition)?;
            let offset = target.resolve(handle, || {
                let no_offset = || Error::NoCommittedOffset { group: name.to_owned(), partition: partition.clone() };
                current_offsets.get(&partition).copied().ok_or_else(no_offset)
            })?;
            new_offsets.push((partition, offset));
        }
        let to_commit =
            |(partition, offset): &(TopicPartition, Offset)| (partition.clone(), CommittedOffset::from(*offset).into());
        let reset =
            Command::ResetOffsets { group: name.to_owned(), offsets: new_offsets.iter().map(to_commit).collect() };
        self.node().call_group(name, reset)?;
        Ok(new_offsets)
    }

    /// Deletes a group's committed offsets for `partitions` (KIP-496). Partitions without one are ignored.
    ///
    /// # Errors
    ///
    /// No offset is deleted after these errors:
    ///
    /// - [`Error::UnknownGroup`] if the group does not exist.
    /// - [`Error::GroupSubscribedToTopic`] if a member subscribes to one of the topics.
    /// - [`Error::UnstableOffsetCommit`] if a transactional offset commit is pending.
    ///
    /// Also fails if the log is closed or `__consumer_offsets` cannot be written.
    #[doc(alias = "deleteConsumerGroupOffsets")]
    pub fn delete_group_offsets(
        &self,
        name: &str,
        partitions: impl IntoIterator<Item = (impl Into<String>, u32)>,
    ) -> Result<()> {
        let partitions = partitions.into_iter();
        let partitions =
            partitions.map(|(topic, partition)| TopicPartition { topic: topic.into(), partition }).collect();
        let delete = Command::DeleteOffsets { group: name.to_owned(), partitions };
        self.node().call_existing_group(name, delete).map(drop)
    }

    /// Deletes a group and its committed offsets.
    ///
    /// # Errors
    ///
    /// The group is unchanged after these errors:
    ///
    /// - [`Error::UnknownGroup`] if the group does not exist.
    /// - [`Error::GroupNotEmpty`] if it has members.
    /// - [`Error::UnstableOffsetCommit`] if a transactional offset commit is pending.
    ///
    /// Also fails if the log is closed or `__consumer_offsets` cannot be written.
    #[doc(alias = "deleteConsumerGroups")]
    pub fn delete_group(&self, name: &str) -> Result<()> {
        self.node().call_existing_group(name, Command::DeleteGroup { group: name.to_owned() }).map(drop)
    }

    /// Returns an error for each corrupt record or range that was skipped while loading `__consumer_offsets`.
    ///
    /// A group that lost a commit this way resumes from an earlier commit, or from its configured start offset. If the
    /// skipped record was the tombstone for an offset in a deleted topic, a new topic with the same name inherits that
    /// offset.
    ///
    /// Records truncated during recovery are reported by [`Log::recovery_problems`] instead.
    #[must_use]
    pub fn group_load_errors(&self) -> Vec<Error> {
        self.node().group_load_errors()
    }
}

impl OffsetResetTarget {
    /// Returns the offset in `partition` that this target refers to.
    fn resolve(self, partition: &Partition, current_offset: impl FnOnce() -> Result<Offset>) -> Result<Offset> {
        let (start, end) =
            (partition.log_start_offset(), partition.last_stable_offset().max(partition.log_start_offset()));
        Ok(match self {
            Self::Earliest => start,
            Self::Latest => end,
            Self::Time(timestamp) => partition.offset_for_timestamp(timestamp)?.map_or(end, |found| found.offset),
            Self::Shift(delta) => Offset(current_offset()?.0.saturating_add_signed(delta)).clamp(start, end),
            Self::Offset(offset) => offset.clamp(start, end),
        })
    }
}

fn group_description(
    description: GroupSnapshot,
    names: &TopicNames<'_>,
    offsets: Vec<GroupOffset>,
) -> GroupDescription {
    let GroupSnapshot { group, state, epoch, target_epoch, assignor, members } = description;
    GroupDescription {
        name: group,
        state,
        epoch: epoch.0,
        assignment_epoch: target_epoch.0,
        assignor,
        members: members.into_iter().map(|member| group_member(member, names)).collect(),
        offsets,
    }
}

fn group_member(description: MemberDescription, names: &TopicNames<'_>) -> GroupMember {
    let MemberDescription { member_id, details, epoch, phase, is_replaced, assigned, revoking, target } = description;
    let details = details.unwrap_or_default();
    let Subscription { topics: subscribed, pattern } = details.subscription;
    let state = match phase {
        _ if is_replaced => MemberState::Fenced,
        _ if epoch.is_none() => MemberState::TemporarilyLeft,
        ReconciliationPhase::Stable => MemberState::Stable,
        ReconciliationPhase::Unrevoked => MemberState::UnrevokedPartitions,
        ReconciliationPhase::Unreleased => MemberState::UnreleasedPartitions,
    };
    let partitions = |assignment: &PartitionSet| names.resolve(assignment.iter()).into_iter().collect();
    GroupMember {
        id: member_id,
        instance_id: details.instance_id,
        rack: details.rack,
        client_id: details.client_id,
        topics: subscribed.into_iter().collect(),
        pattern,
        epoch: epoch.map(|epoch| epoch.0),
        state,
        assigned: partitions(&assigned),
        revoking: partitions(&revoking),
        target: partitions(&target),
    }
}
