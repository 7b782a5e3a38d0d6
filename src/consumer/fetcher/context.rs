//! Lends the parts of a fetcher to the steps of one fetch.
//!
//! An `index` is a partition's place in the assignment.

use super::assigned_partitions::AssignedPartitions;
use super::bound::BoundTracker;
use super::options::PollSettings;
use super::poll_errors::PollErrors;
use crate::consumer::membership::MembershipManager;
use crate::consumer::subscription_state::{SubscriptionState, TopicPartitionState};
use crate::node::fetch::prefetcher::Prefetcher;
use crate::types::Offset;
use crate::util::sync::{self, Signal};

/// What the steps of a fetch share. The fields are those of the [`Fetcher`](super::Fetcher).
pub(super) struct FetchContext<'a> {
    pub(super) partitions: &'a mut AssignedPartitions,
    pub(super) settings: &'a PollSettings,
    pub(super) signal: &'a sync::Arc<Signal>,
    pub(super) prefetcher: &'a mut Option<Box<dyn Prefetcher>>,
    pub(super) membership: Option<&'a MembershipManager>,
    pub(super) errors: &'a mut PollErrors,
    pub(super) bound: &'a mut BoundTracker,
}

impl FetchContext<'_> {
    pub(super) const fn assignment(&self) -> &SubscriptionState {
        &self.partitions.assignment
    }

    pub(super) const fn assignment_mut(&mut self) -> &mut SubscriptionState {
        &mut self.partitions.assignment
    }

    pub(super) fn state(&self, index: usize) -> &TopicPartitionState {
        &self.assignment().states()[index]
    }

    pub(super) fn state_mut(&mut self, index: usize) -> &mut TopicPartitionState {
        self.assignment_mut().state_mut(index)
    }

    /// Returns the offset at which this fetch must stop reading a partition, if it has a bound.
    pub(super) fn bound_end(&self, index: usize) -> Option<Offset> {
        self.bound.end_of(self.state(index))
    }

    /// Returns `false` if the group could have reassigned the partitions to another member by now.
    pub(super) fn has_valid_lease(&self) -> bool {
        self.membership.is_none_or(MembershipManager::can_fetch)
    }

    /// Records that a partition has caused the error that the poll will return.
    pub(super) fn set_error_partition(&mut self, index: usize) {
        let partition = self.state(index).topic_partition();
        self.errors.set_partition(partition);
    }

    /// Tells the prefetcher that a partition's position or buffered result has changed.
    pub(super) fn update_prefetcher(&mut self, index: usize) {
        if let Some(prefetcher) = self.prefetcher {
            prefetcher.update(&self.partitions.assignment, index);
        }
    }
}
