//! Consumer state that is separate from the rebalance listener, so that listener callbacks can borrow it mutably.

use std::sync::Arc;

use super::commit_manager::CommitManager;
use super::fetcher::Fetcher;
use super::position::Position;
use super::position_initializer::PositionInitializer;
use super::subscription_state::TopicPartitionState;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::group::{Epoch, MemberConfig, MemberIdentity, PartitionSet};
use crate::node::MembershipManager;
use crate::types::TopicPartition;

/// The fetch, commit and group membership state of a consumer.
pub(super) struct ConsumerCore {
    pub(super) fetcher: Fetcher,
    pub(super) group: String,
    /// `None` if partitions are assigned manually.
    pub(super) subscription: Option<GroupSubscription>,
    pub(super) commits: CommitManager,
    pub(super) initializer: PositionInitializer,
}

/// A consumer's group settings and, from the first poll on, its membership.
pub(super) struct GroupSubscription {
    pub(super) settings: MemberConfig,
    membership: Option<Arc<MembershipManager>>,
    /// The member id at the last assignment, or empty if there was none.
    member_id: String,
    /// Assigned partitions that are not open on this node yet.
    unresolved: PartitionSet,
    /// The topic metadata version at which `unresolved` was last checked.
    metadata_version: u64,
}

impl GroupSubscription {
    pub(super) fn new(settings: MemberConfig) -> Self {
        Self {
            settings,
            membership: None,
            member_id: String::new(),
            unresolved: PartitionSet::default(),
            metadata_version: 0,
        }
    }

    pub(super) fn membership(&self) -> Option<&Arc<MembershipManager>> {
        self.membership.as_ref()
    }
}

impl ConsumerCore {
    pub(super) fn now(&self) -> MonotonicTime {
        self.fetcher.now()
    }

    /// Returns the membership, joining the group on first use. Returns `None` if partitions are assigned manually.
    pub(super) fn ensure_joined(&mut self) -> Result<Option<Arc<MembershipManager>>> {
        let Some(subscription) = &mut self.subscription else { return Ok(None) };
        if let Some(membership) = &subscription.membership {
            return Ok(Some(Arc::clone(membership)));
        }
        let membership =
            MembershipManager::join(self.fetcher.node(), subscription.settings.clone(), self.fetcher.signal())?;
        self.fetcher.set_membership(Arc::clone(&membership));
        subscription.membership = Some(Arc::clone(&membership));
        Ok(Some(membership))
    }

    /// Returns the identity to commit with, or `None` if partitions are assigned manually.
    ///
    /// Fails if the consumer is not currently a member, or has not yet processed the loss of its partitions.
    pub(super) fn member_identity(&self) -> Result<Option<MemberIdentity>> {
        let Some(subscription) = &self.subscription else { return Ok(None) };
        let identity = subscription.membership().and_then(|membership| membership.identity());
        identity.map(Some).ok_or_else(|| self.not_a_member_error())
    }

    /// Returns the member identity, or one that the coordinator will reject if the consumer may not commit.
    pub(super) fn identity_for_transaction(&self) -> Option<MemberIdentity> {
        let invalid_identity = |subscription: &GroupSubscription| {
            let instance_id = subscription.settings.details.instance_id.clone();
            MemberIdentity { member_id: String::new(), instance_id, epoch: Epoch::default() }
        };
        self.member_identity().unwrap_or_else(|_| self.subscription.as_ref().map(invalid_identity))
    }

    /// Returns the membership's fatal error if there is one, otherwise `UnknownMemberId`.
    pub(super) fn not_a_member_error(&self) -> Error {
        let subscription = self.subscription.as_ref();
        let failure =
            subscription.and_then(GroupSubscription::membership).and_then(|membership| membership.fatal_error());
        failure.unwrap_or_else(|| {
            let member = subscription.map(|subscription| subscription.member_id.clone()).unwrap_or_default();
            Error::UnknownMemberId { group: self.group.clone(), member }
        })
    }

    /// Returns the fetch position, initializing it from the committed offset if necessary.
    pub(super) fn position(&mut self, topic: &str, partition: u32) -> Result<Position> {
        if let Some(position) = self.fetcher.position(topic, partition)? {
            return Ok(position);
        }
        self.initialize_positions()?;
        self.fetcher.position(topic, partition)?.ok_or_else(|| {
            let partition = TopicPartition { topic: topic.to_owned(), partition };
            Error::UnstableOffsetCommit { group: self.group.clone(), partition }
        })
    }

    /// Returns whether there are unresolved partitions and the metadata has changed since they were checked.
    pub(super) fn should_retry_unresolved(&self) -> bool {
        let version = self.fetcher.node().topics_version();
        self.subscription
            .as_ref()
            .is_some_and(|subscription| !subscription.unresolved.is_empty() && subscription.metadata_version != version)
    }

    pub(super) fn unassign(&mut self, partitions: &PartitionSet) {
        self.track_revoked_before_commit(|state| state.is_in(partitions));
        if let Some(subscription) = self.subscription.as_mut().filter(|_| !partitions.is_empty()) {
            subscription.unresolved = subscription.unresolved.difference(partitions);
            self.commits.cancel_retries(&self.fetcher.assigned_among(partitions));
            self.fetcher.assignment_mut().remove(partitions);
        }
    }

    pub(super) fn unassign_all(&mut self) {
        self.track_revoked_before_commit(|_| true);
        if let Some(subscription) = &mut self.subscription {
            subscription.unresolved = PartitionSet::default();
        }
        self.commits.cancel_retries(
            &self.fetcher.assignment().states().iter().map(TopicPartitionState::topic_partition).collect::<Vec<_>>(),
        );
        self.fetcher.assignment_mut().clear();
    }

    /// Assigns those of `partitions` and of the unresolved partitions that are open on this node.
    ///
    /// Returns the newly assigned partitions in sorted order. Their positions are not initialized yet.
    pub(super) fn assign(&mut self, partitions: &PartitionSet) -> Vec<TopicPartition> {
        let Some(subscription) = &mut self.subscription else { return Vec::new() };
        let identity = subscription.membership.as_ref().and_then(|membership| membership.identity());
        subscription.member_id =
            identity.map_or_else(|| std::mem::take(&mut subscription.member_id), |identity| identity.member_id);
        // Read the version before the topics, so that a concurrent change triggers another check.
        subscription.metadata_version = self.fetcher.node().topics_version();
        let topics = self.fetcher.node().topics();
        let mut assigned = Vec::new();
        for (topic_id, indexes) in std::mem::take(&mut subscription.unresolved).union(partitions).topics() {
            let topic = topics.values().find(|topic| topic.id == topic_id);
            for &partition in indexes {
                match topic.map(|topic| self.fetcher.assignment_mut().assign_uninitialized(topic, partition)) {
                    Some(Ok(topic_partition)) => assigned.push(topic_partition),
                    Some(Err(_)) | None => drop(subscription.unresolved.insert(topic_id, partition)),
                }
            }
        }
        assigned.sort();
        assigned
    }
}
