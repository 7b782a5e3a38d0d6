//! Stores where a new group starts.
//!
//! This concerns `StartOffset::Latest` and `StartOffset::Offset`. Suppose that a partition is added, and receives 10
//! records before the group assigns it. If `Latest` applied to every partition without a committed offset, the group
//! would skip those records. The first consumer therefore creates the group with an offset for each partition that
//! exists. Any partition that has no offset later is read from the beginning.

use crate::clock::MonotonicTime;
use crate::config::invalid_setting;
use crate::consumer::committed_offset::CommittedOffset;
use crate::error::{Error, Result};
use crate::group::coordinator::GroupRequest;
use crate::group::state_machine::{Command, Subscription, compile_pattern};
use crate::metadata::state_machine::is_internal;
use crate::node::Node;
use crate::node::fetch::read_service::{OffsetSpec, PartitionQuery};
use crate::types::{IsolationLevel, Offset, TopicId, TopicPartition};
use crate::util::collections::SortedSet;

/// The settings of a consumer that determine where its group starts.
pub(in crate::consumer) struct GroupStart<'a> {
    pub(in crate::consumer) node: &'a Node,
    pub(in crate::consumer) group: &'a str,
    pub(in crate::consumer) subscription: &'a Subscription,
    pub(in crate::consumer) manual_assignment: &'a SortedSet<(String, u32)>,
    pub(in crate::consumer) isolation: IsolationLevel,
    /// `None` stands for the end of each partition.
    pub(in crate::consumer) offset: Option<Offset>,
}

impl GroupStart<'_> {
    /// Creates the group with its start offsets, unless it exists.
    pub(in crate::consumer) async fn store(&self, deadline: MonotonicTime) -> Result<()> {
        match self.node.groups().describe_async(self.group, deadline).await {
            Ok(_) => return Ok(()),
            Err(Error::UnknownGroup { .. }) => {}
            Err(error) => return Err(error),
        }
        // A partition that this node does not know yet would be read from the beginning.
        self.node.controller().sync_metadata(deadline).await?;
        let partitions = self.partitions()?;
        let ends = self.end_offsets(&partitions, deadline).await?;
        let mut topic_ids = Vec::new();
        let mut offsets = Vec::new();
        for ((topic_id, partition), end) in partitions.into_iter().zip(ends) {
            let start = self.offset.unwrap_or(end);
            // The group would keep a mistyped offset, and skip the records that are written up to it.
            if start > end {
                return Err(invalid_setting("start_offset", format!("is {start}, but {partition} ends at {end}")));
            }
            topic_ids.push(topic_id);
            offsets.push((partition, CommittedOffset::from(start).into()));
        }
        let create = Command::CreateGroup { group: self.group.to_owned(), offsets };
        self.node.groups().send(GroupRequest { topic_ids, ..create.into() }, deadline).await?;
        Ok(())
    }

    fn partitions(&self) -> Result<Vec<(TopicId, TopicPartition)>> {
        let pattern = self.subscription.pattern.as_deref().map(compile_pattern).transpose()?;
        let mut partitions = Vec::new();
        for topic in self.node.local_topics().snapshot().values() {
            let name = &*topic.name;
            let matches_pattern = !is_internal(name) && pattern.as_ref().is_some_and(|pattern| pattern.is_match(name));
            let is_subscribed = matches_pattern || self.subscription.topics.contains(name);
            // Other consumers may assign the topic's other partitions manually, and will find that the group exists. So
            // `Latest` is stored for the whole topic. An explicit offset applies only to the assigned partitions.
            let starts_whole_topic =
                self.offset.is_none() && self.manual_assignment.iter().any(|(other, _)| other == name);
            for index in 0..topic.partition_count() {
                if is_subscribed || starts_whole_topic || self.manual_assignment.contains(&(name.to_owned(), index)) {
                    partitions.push((topic.id, TopicPartition::from((name, index))));
                }
            }
        }
        Ok(partitions)
    }

    async fn end_offsets(
        &self,
        partitions: &[(TopicId, TopicPartition)],
        deadline: MonotonicTime,
    ) -> Result<Vec<Offset>> {
        let mut queries = Vec::new();
        for (topic_id, name) in partitions {
            queries.push(PartitionQuery::new(*topic_id, name.partition, OffsetSpec::Latest));
        }
        let lookup = self.node.partitions().list_offsets(&queries, self.isolation, deadline);
        let Some(results) = self.node.scheduler().executor().timeout_at(deadline, lookup).await else {
            let condition = format!("the leaders of the partitions that the new group {:?} reads", self.group);
            return Err(Error::wait_timed_out(condition));
        };
        results.into_iter().collect()
    }
}
