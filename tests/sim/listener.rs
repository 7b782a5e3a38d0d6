//! Queues a group member's rebalance and asynchronous commit callbacks, so that the simulator can process them
//! afterwards.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use taffrail::consumer::{ListenerResult, RebalanceContext, RebalanceListener};
use taffrail::{Error, Result, TopicPartition};

/// A callback that a member received.
#[derive(Debug)]
pub(super) enum MemberEvent {
    /// The newly assigned partitions with their initial positions.
    Assigned(Positions),
    /// The revoked partitions, the processed positions of all assigned partitions, and the result of the callback's
    /// commit, if any.
    Revoked(Vec<TopicPartition>, Positions, Option<Result<()>>),
    /// The lost partitions, and the result of the commit that the callback attempted.
    Lost(Vec<TopicPartition>, Result<()>),
    /// The id and result of an asynchronous commit.
    Committed(u64, Result<()>),
}

/// Partitions with their fetch positions, if known.
pub(super) type Positions = Vec<(TopicPartition, Option<u64>)>;

/// A rebalance listener that queues events. Clones share the queue.
#[derive(Clone, Debug)]
pub(super) struct RecordingListener {
    events: Arc<Mutex<Vec<MemberEvent>>>,
    assigned: BTreeSet<TopicPartition>,
    commit_on_revoke: bool,
}

impl RecordingListener {
    pub(super) fn new(commit_on_revoke: bool) -> Self {
        Self { events: Arc::default(), assigned: BTreeSet::new(), commit_on_revoke }
    }

    pub(super) fn take_events(&self) -> Vec<MemberEvent> {
        std::mem::take(&mut self.lock())
    }

    pub(super) fn push(&self, event: MemberEvent) {
        self.lock().push(event);
    }

    /// Returns whether the queue contains a [`MemberEvent::Lost`].
    pub(super) fn has_lost_partitions(&self) -> bool {
        self.lock().iter().any(|event| matches!(event, MemberEvent::Lost(..)))
    }

    /// Returns the partitions that the queued events report as newly assigned.
    pub(super) fn assigned_partitions(&self) -> Vec<TopicPartition> {
        let mut assigned = Vec::new();
        for event in self.lock().iter() {
            if let MemberEvent::Assigned(positions) = event {
                assigned.extend(positions.iter().map(|(topic_partition, _)| topic_partition.clone()));
            }
        }
        assigned
    }

    fn lock(&self) -> MutexGuard<'_, Vec<MemberEvent>> {
        self.events.lock().unwrap()
    }
}

impl RebalanceListener for RecordingListener {
    fn on_partitions_assigned(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        self.assigned.extend(partitions.iter().cloned());
        let mut positions = fetch_positions(context, partitions.iter());
        // A lookup that succeeds also initializes the partitions whose lookups had failed. The model must learn those
        // positions now, while it can still compare them with the ends of the partitions.
        let succeeded_after_failure = positions.windows(2).any(|pair| matches!(pair, [(_, None), (_, Some(_))]));
        if succeeded_after_failure {
            positions = fetch_positions(context, partitions.iter());
        }
        self.push(MemberEvent::Assigned(positions));
        Ok(())
    }

    fn on_partitions_revoked(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        let positions = fetch_positions(context, self.assigned.iter());
        let commit_result = if self.commit_on_revoke { Some(context.commit()) } else { None };
        self.assigned.retain(|topic_partition| !partitions.contains(topic_partition));
        self.push(MemberEvent::Revoked(partitions.to_vec(), positions, commit_result));
        Ok(())
    }

    fn on_partitions_lost(
        &mut self,
        context: &mut RebalanceContext<'_>,
        partitions: &[TopicPartition],
    ) -> ListenerResult {
        let commit_result = context.commit();
        self.assigned.retain(|topic_partition| !partitions.contains(topic_partition));
        self.push(MemberEvent::Lost(partitions.to_vec(), commit_result));
        Ok(())
    }
}

fn fetch_positions<'a>(
    context: &mut RebalanceContext<'_>,
    partitions: impl Iterator<Item = &'a TopicPartition>,
) -> Positions {
    let mut position_of = |topic_partition: &TopicPartition| match context.position(topic_partition) {
        Ok(position) => Some(position.offset.0),
        Err(Error::NotAssigned { .. }) => {
            panic!("{topic_partition} should be assigned during the callback")
        }
        Err(_) => None,
    };
    partitions.map(|topic_partition| (topic_partition.clone(), position_of(topic_partition))).collect()
}
