//! Moves the leadership of partitions back to their preferred replicas.
//!
//! In Kafka, the controller does this. Here each node asks the controller for the leadership of the partitions whose
//! preferred replica it holds, because only that node knows whether the replica is corrupt or cannot be written. Such a
//! replica may be in the ISR, but has given up the leadership on purpose.

use std::sync::Arc;
use std::time::Duration;

use super::ClusterMember;
use crate::controller::client::Membership as _;
use crate::directory::local_topics::LocalTopics;
use crate::metadata::state_machine::Command;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::trace;

/// Kafka's limit. It bounds the size of the metadata change, and the number of partitions that pause at once.
const MAX_ELECTIONS_PER_ROUND: usize = 1000;

pub(super) struct LeaderBalancer {
    pub(super) member: Arc<ClusterMember>,
    pub(super) topics: Arc<LocalTopics>,
    pub(super) interval: Duration,
}

impl LeaderBalancer {
    pub(super) async fn run(self) {
        let member = &self.member;
        loop {
            member.scheduler.executor().sleep(self.interval).await;
            let partitions = self.partitions_to_lead();
            if partitions.is_empty() {
                continue;
            }
            let command = Command::ElectPreferredLeaders { partitions: Some(partitions) };
            if let Err(error) = member.execute(command, member.env.request_deadline()).await {
                trace::warn!(member.env, error = &error, "failed to elect the preferred leaders");
            }
        }
    }

    fn partitions_to_lead(&self) -> SortedMap<String, SortedSet<u32>> {
        let node = self.member.env.node_id();
        let image = self.member.publisher.image();
        let mut selected: SortedMap<String, SortedSet<u32>> = SortedMap::new();
        if image.is_cordoned(node) {
            return selected;
        }
        let mut count = 0;
        for topic in image.topics() {
            let Ok(local_topic) = self.topics.get_by_id(topic.id) else { continue };
            for (index, partition) in (0..).zip(&topic.partitions) {
                let state = &partition.state;
                // A node that is fenced or shutting down is in no ISR.
                let is_preferred = state.replicas.first() == Some(&node) && state.isr.contains(&node);
                // Below the minimum ISR size, a new leader could not advance its high watermark to the current one's.
                let can_commit = state.isr.len() >= topic.min_insync_replicas() as usize;
                if !is_preferred || !can_commit || partition.reassignment.is_some() {
                    continue;
                }
                if let Ok(replica) = local_topic.replica(index)
                    && let Some(replica) = replica.cluster()
                    && replica.as_follower().is_fit_to_lead()
                {
                    selected.entry(topic.name.clone()).or_default().insert(index);
                    count += 1;
                }
                if count == MAX_ELECTIONS_PER_ROUND {
                    return selected;
                }
            }
        }
        selected
    }
}
