//! Requests to the group coordinator: offset commits and fetches, heartbeats, admin calls and transaction markers.
//!
//! Each request is routed to the shard that owns the group. The caller either blocks until the reply is committed, or
//! receives a handle to poll. Background work is in the `group_coordinator` module.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::Node;
use super::completion::Completion;
use super::group_coordinator::GroupContext;
use super::lifecycle::SEED_STRIDE;
use super::runtime::shard_index;
use super::shard_driver::{Input, Responder};
use super::txn_markers::{MarkerResponder, TxnMarkerEntry};
use crate::clock::{ClockReading, MonotonicTime};
use crate::error::{Error, Result};
use crate::group::{
    Command, GroupSummary, HeartbeatRequest, MemberIdentity, OFFSETS_TOPIC, OffsetAndMetadata, OffsetCommit, Reply,
};
use crate::mutants;
use crate::partition::Partition;
use crate::state_machine::ProducerIdentity;
use crate::sync::Mutex;
use crate::types::{Offset, TopicId, TopicPartition};

/// Client requests.
impl Node {
    /// Sends a command to the group's shard and waits until the reply is committed.
    pub(crate) fn call_group(&self, group: &str, command: Command) -> Result<Reply> {
        self.call_group_shard(self.context_for(group)?, command, &[])
    }

    /// Like [`Self::call_group`], but returns `None` instead of creating `__consumer_offsets`.
    fn call_group_if_initialized(&self, group: &str, command: Command) -> Result<Option<Reply>> {
        self.check_open()?;
        match self.topic(OFFSETS_TOPIC) {
            Ok(_) => self.call_group(group, command).map(Some),
            Err(Error::UnknownTopic { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Commits offsets and waits for the result. `topic_ids` holds the expected topic id for each offset.
    pub(crate) fn commit_offsets(
        &self,
        group: &str,
        member: Option<MemberIdentity>,
        (offsets, topic_ids): (Vec<(TopicPartition, OffsetAndMetadata)>, &[TopicId]),
        producer: Option<ProducerIdentity>,
    ) -> Result<()> {
        let command = Command::CommitOffsets { group: group.to_owned(), member, offsets, producer };
        self.call_group_shard(self.context_for(group)?, command, topic_ids).map(drop)
    }

    /// Starts an offset commit without waiting for it. `topic_ids` holds the expected topic id for each offset.
    pub(crate) fn commit_offsets_async(
        self: &Arc<Self>,
        group: &str,
        member: Option<MemberIdentity>,
        (offsets, topic_ids): (Vec<(TopicPartition, OffsetAndMetadata)>, &[TopicId]),
    ) -> Result<PendingOffsetCommit> {
        let command = Command::CommitOffsets { group: group.to_owned(), member, offsets, producer: None };
        let responder = self.call_group_shard_async(self.context_for(group)?, command, topic_ids)?;
        Ok(PendingOffsetCommit { node: Arc::clone(self), group: group.to_owned(), responder })
    }

    /// Returns the group's committed offsets for `partitions`, or all of them for `None`.
    pub(crate) fn fetch_offsets(
        &self,
        group: &str,
        partitions: Option<Vec<TopicPartition>>,
        require_stable: bool,
    ) -> Result<Vec<(TopicPartition, OffsetCommit)>> {
        let fetch = Command::FetchOffsets { group: group.to_owned(), partitions, require_stable };
        match self.call_group_if_initialized(group, fetch)? {
            Some(Reply::Offsets(offsets)) => Ok(offsets),
            _ => Ok(Vec::new()),
        }
    }

    /// Returns all committed offsets of a group, with their leader epochs and metadata.
    pub(crate) fn committed_offsets_with_metadata(
        &self,
        group: &str,
    ) -> Result<BTreeMap<TopicPartition, OffsetAndMetadata>> {
        let offsets = self.fetch_offsets(group, None, false)?;
        Ok(offsets.into_iter().map(|(partition, committed)| (partition, committed.value)).collect())
    }

    /// Returns all committed offsets of a group.
    pub(crate) fn committed_offsets(&self, group: &str) -> Result<BTreeMap<TopicPartition, Offset>> {
        let offsets = self.committed_offsets_with_metadata(group)?;
        Ok(offsets.into_iter().map(|(partition, committed)| (partition, committed.offset)).collect())
    }

    /// Like [`Self::call_group`], but returns [`Error::UnknownGroup`] instead of creating `__consumer_offsets`.
    pub(crate) fn call_existing_group(&self, group: &str, command: Command) -> Result<Reply> {
        let unknown = || Error::UnknownGroup { group: group.to_owned() };
        self.call_group_if_initialized(group, command)?.ok_or_else(unknown)
    }

    /// Returns all groups, sorted by name.
    pub(crate) fn list_groups(&self) -> Result<Vec<GroupSummary>> {
        self.check_open()?;
        let mut groups = Vec::new();
        for context in self.group_coordinator.runtime.contexts() {
            let is_used = {
                let guard = context.lock();
                guard.inner.driver.generation().is_some() || guard.inner.driver.needs_load()
            };
            if !is_used {
                continue;
            }
            if let Reply::Groups(listings) = self.call_group_shard(context, Command::List, &[])? {
                groups.extend(listings);
            }
        }
        groups.sort_by(|left, right| left.group.cmp(&right.group));
        Ok(groups)
    }

    /// Returns the corruption that was skipped while loading the shards.
    pub(crate) fn group_load_errors(&self) -> Vec<Error> {
        let contexts = self.group_coordinator.runtime.contexts().iter();
        contexts.flat_map(|context| context.lock().inner.driver.load_errors().to_vec()).collect()
    }

    /// Creates `__consumer_offsets` unless it exists.
    pub(crate) fn ensure_offsets_topic(&self) -> Result<()> {
        self.ensure_contexts::<GroupContext>().map(drop)
    }

    /// Returns the `__consumer_offsets` partition that stores a group, creating the topic if necessary.
    pub(crate) fn offsets_partition_for(&self, group: &str) -> Result<(TopicId, TopicPartition, Partition)> {
        let topic = self.ensure_state_topic::<GroupContext>()?;
        let index = shard_index(group, topic.partitions.len());
        let name = TopicPartition { topic: OFFSETS_TOPIC.to_owned(), partition: index };
        Ok((topic.id, name, topic.partition(index)?.clone()))
    }

    /// Returns the seed for a new member's ids.
    ///
    /// Earlier members have written records, so mixing in the log end offset keeps ids unique even if the log is
    /// reopened with the same seed.
    pub(super) fn member_seed(&self, group: &str) -> u64 {
        let end = self
            .group_coordinator
            .runtime
            .context_for(group)
            .map(|context| context.lock().inner.driver.partition().log_end_offset());
        self.next_seed() ^ end.map_or(0, |end| end.0.wrapping_mul(SEED_STRIDE))
    }

    /// Submits a command, and returns its responder and the context's next deadline.
    ///
    /// Offset records contain no topic ids, so `topic_ids` is checked under the context lock. Recreating a topic
    /// deletes its old offsets under the same lock. A commit for the old topic is therefore either rejected or deleted.
    fn submit_to_group_shard(
        &self,
        context: &Mutex<GroupContext>,
        command: Command,
        topic_ids: &[TopicId],
    ) -> Result<(Responder<Reply>, Option<MonotonicTime>)> {
        let (responder, now) = (Responder::new(Completion::new()), self.now());
        let mut validation = Ok(());
        let deadline = self.with_group_context(context, now, |context| {
            validation = self.check_topic_ids(&command, topic_ids);
            if validation.is_ok() {
                context.step(self, now, Input::Command(command, Arc::clone(&responder)));
            }
        });
        validation.map(|()| (responder, deadline))
    }

    fn check_topic_ids(&self, command: &Command, topic_ids: &[TopicId]) -> Result<()> {
        let Command::CommitOffsets { offsets, .. } = command else { return Ok(()) };
        let image = self.image.load();
        let is_deleted = |name: &str, id| image.topic(name).is_none_or(|topic| topic.id != id);
        let mut expected = offsets.iter().map(|(partition, _)| &partition.topic).zip(topic_ids);
        let deleted = expected.find(|(name, id)| is_deleted(name, **id));
        deleted.map_or(Ok(()), |(name, _)| Err(Error::UnknownTopic { name: name.clone() }))
    }

    fn call_group_shard(
        &self,
        context: &Mutex<GroupContext>,
        command: Command,
        topic_ids: &[TopicId],
    ) -> Result<Reply> {
        let (responder, _) = self.submit_to_group_shard(context, command, topic_ids)?;
        self.drive_and_schedule(context, &responder);
        responder.wait()
    }

    /// Submits a command and leaves its completion to the scheduler.
    fn call_group_shard_async(
        &self,
        context: &Mutex<GroupContext>,
        command: Command,
        topic_ids: &[TopicId],
    ) -> Result<Responder<Reply>> {
        let (responder, deadline) = self.submit_to_group_shard(context, command, topic_ids)?;
        self.schedule_runtime::<GroupContext>(deadline);
        Ok(responder)
    }

    /// Submits a heartbeat without waiting for the response. Also works during shutdown.
    pub(super) fn send_heartbeat(&self, heartbeat: HeartbeatRequest) -> Result<Responder<Reply>> {
        let context = self
            .group_coordinator
            .runtime
            .context_for(&heartbeat.group)
            .ok_or(Error::Internal("the group coordinator has not started"))?;
        self.call_group_shard_async(context, Command::Heartbeat(Box::new(heartbeat)), &[])
    }

    /// Durably deletes all committed offsets for a deleted topic.
    ///
    /// This must finish before the name is reused. Offset records contain no topic ids, so a reload would attribute
    /// them to the new topic.
    pub(super) fn delete_offsets_for_topic(&self, topic: &str) -> Result<()> {
        for context in self.group_coordinator.runtime.contexts() {
            let skip_deletion = mutants::is_enabled(mutants::OFFSETS_OUTLIVE_TOPIC);
            let mut has_offsets = !skip_deletion && context.lock().may_have_offsets_for(topic);
            while has_offsets {
                self.call_group_shard(context, Command::DeleteTopicOffsets { topic: topic.to_owned() }, &[])?;
                has_offsets = context.lock().has_offsets_for(topic);
            }
        }
        Ok(())
    }

    /// Drives the group's shard until `completion` has a value.
    pub(super) fn wait_for_group_reply<T>(&self, group: &str, completion: &Completion<T>) {
        if let Some(context) = self.group_coordinator.runtime.context_for(group) {
            self.drive_and_schedule(context, completion);
        }
    }
}

/// An offset commit that is in flight.
#[derive(Debug)]
pub(crate) struct PendingOffsetCommit {
    node: Arc<Node>,
    group: String,
    responder: Responder<Reply>,
}

impl PendingOffsetCommit {
    /// Takes the result if the commit has finished. The result is returned only once.
    pub(crate) fn try_take(&self) -> Option<Result<()>> {
        self.responder.try_take().map(|reply| reply.map(drop))
    }

    /// Blocks until the commit has finished.
    pub(crate) fn wait(self) -> Result<()> {
        self.node.wait_for_group_reply(&self.group, &self.responder);
        self.responder.wait().map(drop)
    }
}

/// Transaction markers for `__consumer_offsets`.
impl Node {
    /// Submits a marker to the group shard that owns the partition. Returns `None` if no group shard owns it.
    pub(super) fn submit_offsets_marker(
        &self,
        name: &TopicPartition,
        marker: TxnMarkerEntry,
        now: ClockReading,
    ) -> Option<MarkerResponder> {
        if name.topic != OFFSETS_TOPIC {
            return None;
        }
        let context = self.existing_contexts::<GroupContext>().get(name.partition as usize)?;
        let responder = Arc::new(Completion::new());
        // The caller holds a transaction context lock, so members are notified of any changes later.
        context.lock().step(self, now, Input::Marker(marker, Arc::clone(&responder)));
        self.schedule_context(context);
        Some(responder)
    }

    /// Waits for the result of [`Self::submit_offsets_marker`].
    pub(super) fn wait_for_offsets_marker(&self, name: &TopicPartition, responder: &MarkerResponder) {
        if let Some(context) = self.group_coordinator.runtime.contexts().get(name.partition as usize) {
            self.drive_and_schedule(context, responder);
        }
    }
}

#[cfg(all(test, not(loom)))]
mod tests;
