//! A consumer's relationship with its group: subscription, membership and the identity it commits with.
//!
//! The [`Mode`] is fixed when the consumer opens: either the application assigns the partitions, or the group does. In
//! the second case, the [`JoinState`] changes as the consumer polls, unsubscribes and subscribes again.

use std::sync::Arc;
use std::time::Duration;

use super::fetcher::Fetcher;
use super::membership::MembershipManager;
use crate::config::invalid_setting;
use crate::config::settings::closest_name;
use crate::coordinator::keep_alive::KeepAlive;
use crate::error::{Error, MembershipProblem, Result};
use crate::group::state_machine::{
    Epoch, MemberConfig, MemberDetails, MemberIdentity, PartitionSet, Subscription, check_details, check_timeout,
};
use crate::metadata::state_machine::is_internal;
use crate::node::Node;
use crate::node::close_timer::CloseTimer;
use crate::types::TopicPartition;
use crate::util::trace;

/// The group that a consumer commits to, and its membership if it subscribes to topics.
pub(super) struct GroupSession {
    group: String,
    mode: Mode,
    /// Set while the consumer closes or unsubscribes. It then limits all waits for commits, including the listener's.
    pub(super) close_timer: Option<Arc<CloseTimer>>,
    _keep_alive: KeepAlive,
}

/// Who assigns a consumer's partitions.
enum Mode {
    /// The application does. The consumer commits offsets to the group, but never joins it.
    Manual,
    /// The group does, from the topics that the consumer subscribes to.
    Group(Box<Subscriber>),
}

enum JoinState {
    /// The application has unsubscribed, so polls do not join the group.
    Unsubscribed,
    /// The consumer has a subscription, and its next poll joins the group.
    NotJoined,
    /// The consumer has asked to join. The manager knows whether the group currently counts it as a member, and joins
    /// again if the group removes it.
    Joined(Arc<MembershipManager>),
}

/// The state of a consumer whose partitions the group assigns.
struct Subscriber {
    settings: MemberConfig,
    join_state: JoinState,
    /// The member id at the last assignment, or empty if nothing was assigned yet. Used in error messages.
    member_id: String,
    /// Partitions that the group has assigned, but that the consumer cannot take yet. See [`GroupSession::assign`].
    unresolved: PartitionSet,
    /// The topic metadata version at which `unresolved` was last checked.
    metadata_version: u64,
    /// Whether the current subscription has been checked for unknown topics.
    has_checked_topics: bool,
}

impl Subscriber {
    const fn membership(&self) -> Option<&Arc<MembershipManager>> {
        match &self.join_state {
            JoinState::Joined(membership) => Some(membership),
            JoinState::Unsubscribed | JoinState::NotJoined => None,
        }
    }

    /// Returns `None` if the consumer is not currently a member.
    fn identity(&self) -> Option<MemberIdentity> {
        self.membership()?.identity()
    }

    /// Warns once per subscription. An unknown topic is no error, because it may be created later.
    fn warn_about_unknown_topics(&mut self, node: &Node, group: &str) {
        if self.has_checked_topics || node.check_metadata_loaded().is_err() {
            return;
        }
        self.has_checked_topics = true;
        let known = node.local_topics().snapshot();
        let subscribed = &self.settings.details.subscription.topics;
        for topic in subscribed.iter().filter(|topic| !known.contains_key(topic.as_str())) {
            let names = known.keys().map(|name| &**name).filter(|name| !is_internal(name));
            let hint = closest_name(topic, names).map(|name| format!("; the closest name is {name:?}"));
            trace::warn!(
                node.env(),
                group = group,
                topic = topic,
                "group {group:?} waits for the unknown topic {topic:?}{}",
                hint.unwrap_or_default()
            );
        }
    }
}

impl GroupSession {
    /// Creates a session without joining the group. `settings` is `None` if partitions are assigned manually.
    pub(super) fn new(group: String, settings: Option<MemberConfig>, keep_alive: KeepAlive) -> Self {
        let mode = match settings {
            None => Mode::Manual,
            Some(settings) => Mode::Group(Box::new(Subscriber {
                settings,
                join_state: JoinState::NotJoined,
                member_id: String::new(),
                unresolved: PartitionSet::default(),
                metadata_version: 0,
                has_checked_topics: false,
            })),
        };
        Self { group, mode, close_timer: None, _keep_alive: keep_alive }
    }

    pub(super) fn group(&self) -> &str {
        &self.group
    }

    /// Returns `None` if partitions are assigned manually.
    pub(super) fn max_poll_interval(&self) -> Option<Duration> {
        let Mode::Group(subscriber) = &self.mode else { return None };
        Some(subscriber.settings.max_poll_interval)
    }

    /// Returns `None` unless the consumer has asked to join its group.
    pub(super) fn membership(&self) -> Option<&Arc<MembershipManager>> {
        let Mode::Group(subscriber) = &self.mode else { return None };
        subscriber.membership()
    }

    /// Returns the membership, joining the group on first use. Returns `None` if partitions are assigned manually or
    /// the consumer has unsubscribed.
    pub(super) fn ensure_joined(&mut self, fetcher: &mut Fetcher) -> Result<Option<Arc<MembershipManager>>> {
        let Mode::Group(subscriber) = &mut self.mode else { return Ok(None) };
        subscriber.warn_about_unknown_topics(fetcher.node(), &self.group);
        match &subscriber.join_state {
            JoinState::Unsubscribed => Ok(None),
            JoinState::Joined(membership) => Ok(Some(Arc::clone(membership))),
            JoinState::NotJoined => {
                let membership =
                    MembershipManager::join(fetcher.node(), subscriber.settings.clone(), fetcher.signal())?;
                fetcher.set_membership(Some(Arc::clone(&membership)));
                subscriber.join_state = JoinState::Joined(Arc::clone(&membership));
                Ok(Some(membership))
            }
        }
    }

    /// Returns the identity to commit with, or `None` if partitions are assigned manually.
    ///
    /// Fails if the consumer is not currently a member, or has not yet processed the loss of its partitions.
    pub(super) fn member_identity(&self) -> Result<Option<MemberIdentity>> {
        let Mode::Group(subscriber) = &self.mode else { return Ok(None) };
        match subscriber.identity() {
            Some(identity) => Ok(Some(identity)),
            None => Err(self.not_a_member_error()),
        }
    }

    /// Returns the identity for a transactional offset commit, or `None` if partitions are assigned manually. Where
    /// `member_identity` would fail, returns an identity with an empty member id, which the coordinator will reject.
    pub(super) fn identity_for_transaction(&self) -> Option<MemberIdentity> {
        let Mode::Group(subscriber) = &self.mode else { return None };
        if let Some(identity) = subscriber.identity() {
            return Some(identity);
        }
        let instance_id = subscriber.settings.details.instance_id.clone();
        Some(MemberIdentity { member_id: String::new(), instance_id, epoch: Epoch::default() })
    }

    /// Returns the membership's fatal error if there is one, otherwise `UnknownMemberId`.
    pub(super) fn not_a_member_error(&self) -> Error {
        if let Some(membership) = self.membership()
            && let Some(error) = membership.fatal_error()
        {
            return error;
        }
        let member_id = match &self.mode {
            Mode::Group(subscriber) => subscriber.member_id.clone(),
            Mode::Manual => String::new(),
        };
        self.unknown_member_error(member_id)
    }

    /// Returns `UnknownMemberId` with the cause that the membership has observed.
    pub(super) fn unknown_member_error(&self, member: String) -> Error {
        let reason = match self.membership() {
            Some(membership) => membership.diagnose(&member),
            None if self.is_manual() => MembershipProblem::NotSubscribed,
            None => MembershipProblem::NotJoined,
        };
        Error::UnknownMemberId { group: self.group.clone(), member, reason }
    }

    /// Validates `subscription` and replaces the current one with it.
    pub(super) fn subscribe(&mut self, subscription: Subscription) -> Result<()> {
        let Mode::Group(subscriber) = &mut self.mode else {
            let reason = "a consumer with manually assigned partitions cannot subscribe to topics".to_owned();
            return Err(Error::InvalidConfig { setting: "subscribe", reason });
        };
        let details = with_validated_subscription(&subscriber.settings.details, subscription)?;
        match &subscriber.join_state {
            JoinState::Joined(membership) => membership.subscribe(details.subscription.clone()),
            JoinState::Unsubscribed | JoinState::NotJoined => subscriber.join_state = JoinState::NotJoined,
        }
        subscriber.settings.details = details;
        subscriber.has_checked_topics = false;
        Ok(())
    }

    /// Makes the group revoke all partitions, by telling it that the consumer subscribes to no topics. A static member
    /// keeps its partitions instead, because the next consumer with its instance id takes them over.
    pub(super) fn give_up_partitions(&self) {
        let Mode::Group(subscriber) = &self.mode else { return };
        let is_static = subscriber.settings.details.instance_id.is_some();
        if !is_static && let Some(membership) = subscriber.membership() {
            membership.subscribe(Subscription::default());
        }
    }

    /// Returns `true` if partitions are assigned manually.
    pub(super) const fn is_manual(&self) -> bool {
        matches!(self.mode, Mode::Manual)
    }

    /// Clears the subscription and drops the membership, which must have left the group.
    pub(super) fn unsubscribe(&mut self, fetcher: &mut Fetcher) {
        if let Mode::Group(subscriber) = &mut self.mode {
            subscriber.settings.details.subscription = Subscription::default();
            subscriber.join_state = JoinState::Unsubscribed;
            subscriber.member_id.clear();
            fetcher.set_membership(None);
        }
    }

    /// Fails if the next poll will find that the consumer has lost its partitions.
    pub(super) fn check_assignment_not_lost(&self) -> Result<()> {
        let Some(membership) = self.membership() else { return Ok(()) };
        let has_lost_partitions = !membership.pending_changes().lost.is_empty();
        if has_lost_partitions || membership.identity().is_none() {
            return Err(self.not_a_member_error());
        }
        Ok(())
    }

    /// Returns whether the consumer has asked to join, and does not know all of its partitions yet.
    pub(super) fn is_joining(&self) -> bool {
        let Mode::Group(subscriber) = &self.mode else { return false };
        let Some(membership) = subscriber.membership() else { return false };
        membership.identity().is_none()
            || !membership.pending_changes().assigned.is_empty()
            || !subscriber.unresolved.is_empty()
    }

    /// Returns whether there are unresolved partitions and the metadata has changed since they were checked.
    pub(super) fn should_retry_unresolved(&self, fetcher: &Fetcher) -> bool {
        let version = fetcher.node().local_topics().version();
        let Mode::Group(subscriber) = &self.mode else { return false };
        !subscriber.unresolved.is_empty() && subscriber.metadata_version != version
    }

    /// Assigns `partitions` and retries the unresolved partitions. A partition is left unresolved if it is not in this
    /// node's topic metadata, or if the consumer has yet to revoke the same partition of a deleted topic with that
    /// name.
    ///
    /// Returns the newly assigned partitions in sorted order. Their positions are not initialized yet.
    pub(super) fn assign(&mut self, fetcher: &mut Fetcher, partitions: &PartitionSet) -> Vec<TopicPartition> {
        let Mode::Group(subscriber) = &mut self.mode else { return Vec::new() };
        if let Some(identity) = subscriber.identity() {
            subscriber.member_id = identity.member_id;
        }
        // Read the version before the topics, so that a concurrent change triggers another check.
        subscriber.metadata_version = fetcher.node().local_topics().version();
        let topics = fetcher.node().local_topics().snapshot();
        let mut assigned = Vec::new();
        let to_assign = subscriber.unresolved.union(partitions);
        subscriber.unresolved = PartitionSet::default();
        for (topic_id, indexes) in to_assign.topics() {
            let topic = topics.values().find(|topic| topic.id == topic_id);
            for &partition in indexes {
                let Some(topic) = topic else {
                    subscriber.unresolved.insert(topic_id, partition);
                    continue;
                };
                let result = fetcher.assignment_mut().assign_uninitialized(topic, partition);
                if let Ok(Some(topic_partition)) = result {
                    assigned.push(topic_partition);
                } else {
                    subscriber.unresolved.insert(topic_id, partition);
                }
            }
        }
        assigned.sort();
        assigned
    }

    /// Stops waiting for `partitions` to appear in this node's topic metadata.
    pub(super) fn remove_unresolved(&mut self, partitions: &PartitionSet) {
        if let Mode::Group(subscriber) = &mut self.mode {
            subscriber.unresolved = subscriber.unresolved.difference(partitions);
        }
    }

    pub(super) fn clear_unresolved(&mut self) {
        if let Mode::Group(subscriber) = &mut self.mode {
            subscriber.unresolved = PartitionSet::default();
        }
    }
}

/// Returns a validated copy of `details` with its subscription replaced.
pub(super) fn with_validated_subscription(
    details: &MemberDetails,
    subscription: Subscription,
) -> Result<MemberDetails> {
    if subscription.pattern.as_deref() == Some("") {
        let reason = "the pattern must not be empty".to_owned();
        return Err(Error::InvalidPattern { pattern: String::new(), reason });
    }
    if subscription == Subscription::default() {
        return Err(invalid_setting("subscribe", "subscribe to at least one topic or assign at least one partition"));
    }
    let details = MemberDetails { subscription, ..details.clone() };
    check_details(&details)?;
    if let Some(timeout) = details.session_timeout {
        check_timeout("session_timeout", timeout)?;
    }
    Ok(details)
}

/// Whether a call waits for the coordinator's reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    Block,
    /// A later call takes the reply.
    Never,
}
