//! Adds, removes and replaces voters (KIP-853).
//!
//! The caller repeats its request until the controller reports that the change is complete, so a change continues
//! after a failover. To add a node, the controller first asks it to create a metadata log and return its identity.
//!
//! A member's *identity* is its node id together with the directory id of its metadata log. A node that has lost that
//! log gets a new identity, and is listed twice for a while: as a voter with the old identity, and as a learner (a
//! member that does not vote yet) with the new one.
//!
//! [`request`] runs on the caller's node, and [`handle`] on the active controller.

pub(super) mod list;

use super::connection::{ControllerConnection, is_unavailable};
use super::quorum_host::QuorumHost;
use crate::clock::MonotonicTime;
use crate::error::{Error, Result};
use crate::ids::DirectoryId;
use crate::metadata::quorum::{ReplicaKey, VoterChange};
use crate::metadata::state_machine::MetadataImage;
use crate::protocol::{ChangeVotersRequest, ChangeVotersResponse, JoinQuorumRequest, QuorumReplica, QuorumState};
use crate::runtime::environment::Environment;
use crate::runtime::executor::{BoxFuture, join_all};
use crate::types::NodeId;
use crate::util::trace;

/// Sends `request` to the controller until the change is committed.
pub(super) async fn request(
    connection: &ControllerConnection,
    request: &ChangeVotersRequest,
    deadline: MonotonicTime,
) -> Result<()> {
    loop {
        let ChangeVotersResponse { is_complete, quorum } = connection.call(request, deadline).await?;
        connection.locator().observe(quorum.controller, quorum);
        if is_complete {
            return Ok(());
        }
        // Stop if the next attempt might not finish before the deadline. A timeout of that attempt would be reported as
        // an unavailable controller, although the change is only slow.
        if connection.executor().now().after(connection.config().election_timeout) >= deadline {
            let node = request.node_id;
            let action = if request.is_removal { "leave" } else { "catch up and join" };
            let condition = format!("node {node} to {action} the quorum; check the lag of the voters");
            return Err(Error::wait_timed_out(condition));
        }
    }
}

/// Rejoins the quorum whenever this node is a member but has lost its metadata log. The sign of such a loss is that the
/// quorum lists the node only under the directory id of the lost log.
pub(super) async fn replace_lost_identity(env: &Environment, connection: &ControllerConnection, host: &QuorumHost) {
    let node_id = env.node_id();
    let is_lost = |quorum: &QuorumState| {
        let is_current = |member| host.directory_id().is_some_and(|id| has_directory(member, id));
        quorum.is_active && is_member(quorum, node_id) && !identities(quorum, node_id).any(is_current)
    };
    loop {
        connection.locator().until(&is_lost).await;
        trace::info!(env, "this voter has lost its metadata log, and rejoins the quorum as a learner");
        let change = ChangeVotersRequest { node_id, is_removal: false, only_if_member: true };
        if let Err(error) = request(connection, &change, connection.request_deadline()).await {
            trace::warn!(env, error = &error, "failed to rejoin the quorum, will retry");
        }
        connection.executor().sleep(connection.config().election_timeout).await;
    }
}

/// Starts a change on the active controller, and waits briefly for it to complete.
pub(super) async fn handle(
    connection: &ControllerConnection,
    host: &QuorumHost,
    image: &MetadataImage,
    ChangeVotersRequest { node_id, is_removal, only_if_member }: ChangeVotersRequest,
) -> Result<ChangeVotersResponse> {
    let quorum = host.leadership()?;
    // A node that is down cannot be asked for its directory id. If it is already a voter, treat it as added.
    let is_down = image.active_node_epoch(node_id).is_none();
    let is_voter = quorum.voters.iter().any(|voter| voter.node_id == node_id);
    if !is_removal && is_down && is_voter {
        return Ok(ChangeVotersResponse { is_complete: true, quorum });
    }
    let goal = if is_removal {
        check_remaining_voters(connection, &quorum, node_id).await?;
        Goal::Removed(node_id)
    } else {
        let key = invite(connection, image, node_id).await?;
        // Suppose that the node responds with identity A, loses its log, and joins as B before this code continues.
        // Adding A would create a learner that never catches up. If the node's identities in the quorum have changed,
        // therefore let the caller ask again.
        let latest = host.leadership()?;
        if directory_ids(&latest, node_id) != directory_ids(&quorum, node_id) {
            return Ok(ChangeVotersResponse { is_complete: false, quorum: latest });
        }
        if only_if_member { Goal::VoterUnlessRemoved(key) } else { Goal::Voter(key) }
    };
    let is_complete = |quorum: &QuorumState| goal.is_reached(quorum);
    if !is_complete(&host.leadership()?) {
        host.change_voters(goal.change()).await?;
        let deadline = connection.executor().now().after(connection.config().election_timeout / 5);
        connection.executor().timeout_at(deadline, host.leadership_until(is_complete)).await;
    }
    let quorum = host.leadership()?;
    Ok(ChangeVotersResponse { is_complete: is_complete(&quorum), quorum })
}

/// The state in which a request wants a node to end up.
#[derive(Clone, Copy)]
enum Goal {
    Voter(ReplicaKey),
    /// A member replaces its lost identity. If it has been removed meanwhile, it must not be added again.
    VoterUnlessRemoved(ReplicaKey),
    Removed(NodeId),
}

impl Goal {
    const fn change(self) -> VoterChange {
        match self {
            Self::Voter(key) | Self::VoterUnlessRemoved(key) => VoterChange::Add(key),
            Self::Removed(node_id) => VoterChange::Remove(node_id),
        }
    }

    fn is_reached(self, quorum: &QuorumState) -> bool {
        let is_voter = |key: ReplicaKey| {
            quorum.voters.iter().any(|voter| voter.node_id == key.node_id && has_directory(voter, key.directory_id))
        };
        match self {
            Self::Voter(key) => is_voter(key),
            Self::VoterUnlessRemoved(key) => is_voter(key) || !is_member(quorum, key.node_id),
            Self::Removed(node_id) => !is_member(quorum, node_id),
        }
    }
}

/// Fails unless a majority of the voters other than `removed` responds now, each with the directory id that the quorum
/// lists for it. The quorum's own check is not enough, because it counts a failed voter as reachable for one more
/// election timeout.
async fn check_remaining_voters(
    connection: &ControllerConnection,
    quorum: &QuorumState,
    removed: NodeId,
) -> Result<()> {
    let remaining: Vec<_> = quorum.voters.iter().filter(|voter| voter.node_id != removed).collect();
    // The quorum itself refuses to remove the last voter, and removing a node that is not a voter is always safe.
    if remaining.is_empty() || remaining.len() == quorum.voters.len() {
        return Ok(());
    }
    // This request is sent only for its response, which contains the voter's directory id.
    let request = JoinQuorumRequest::default();
    let timeout = connection.config().election_timeout;
    let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
    for voter in &remaining {
        calls.push(Box::pin(connection.call_node(voter.node_id, &request, timeout)));
    }
    let responses = join_all(calls).await;
    let mut silent = Vec::new();
    for (voter, response) in remaining.iter().zip(responses) {
        if !response.is_ok_and(|response| has_directory(voter, response.directory_id)) {
            silent.push(voter.node_id.0);
        }
    }
    let has_majority = 2 * silent.len() < remaining.len();
    if has_majority {
        return Ok(());
    }
    let reason =
        format!("the quorum would lose its majority: voters {silent:?} are unreachable; restart or remove them first");
    Err(Error::InvalidVoterChange { node: removed, reason })
}

/// Asks a node to create a metadata log, and returns its identity in the quorum: its node id and directory id.
async fn invite(connection: &ControllerConnection, image: &MetadataImage, node_id: NodeId) -> Result<ReplicaKey> {
    let reject = |reason| Error::InvalidVoterChange { node: node_id, reason };
    if image.active_node_epoch(node_id).is_none() {
        return Err(reject("it is not an active node of the cluster; start it first".to_owned()));
    }
    let timeout = connection.config().disk_request_timeout();
    match connection.call_node(node_id, &JoinQuorumRequest::default(), timeout).await {
        Ok(response) => Ok(ReplicaKey { node_id, directory_id: response.directory_id }),
        Err(error) if is_unavailable(&error) => Err(error),
        Err(error) => Err(reject(error.to_string())),
    }
}

/// Returns `true` if `node_id` is a voter or a learner.
pub(super) fn is_member(quorum: &QuorumState, node_id: NodeId) -> bool {
    identities(quorum, node_id).next().is_some()
}

/// Returns `true` if `node_id`, which runs `host`, belongs to the quorum but has to copy the metadata log before it
/// votes.
pub(super) fn is_joining(quorum: &QuorumState, node_id: NodeId, host: &QuorumHost) -> bool {
    let Some(directory_id) = host.directory_id() else {
        // The node has no metadata log.
        return is_member(quorum, node_id);
    };
    let is_learner = quorum.learners.iter().any(|learner| learner.node_id == node_id);
    let is_listed_with_lost_log = identities(quorum, node_id).any(|member| !has_directory(member, directory_id));
    is_learner || is_listed_with_lost_log
}

/// Returns the voter and the learner with the id `node_id`, if they exist.
fn identities(quorum: &QuorumState, node_id: NodeId) -> impl Iterator<Item = &QuorumReplica> {
    quorum.voters.iter().chain(&quorum.learners).filter(move |member| member.node_id == node_id)
}

fn directory_ids(quorum: &QuorumState, node_id: NodeId) -> Vec<Option<DirectoryId>> {
    identities(quorum, node_id).map(|member| member.directory_id).collect()
}

/// Returns `true` if `member` has `directory_id`, or if the quorum records no directory id for it.
fn has_directory(member: &QuorumReplica, directory_id: DirectoryId) -> bool {
    member.directory_id.is_none_or(|id| id == directory_id)
}
