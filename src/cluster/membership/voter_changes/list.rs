//! Compares the voters in this node's configuration with those of the cluster.
//!
//! If the configuration of the active controller lists all current voters and further nodes, the controller adds those
//! nodes. The configuration may be outdated, for example after a deploy was rolled back. A voter is therefore never
//! removed for being unlisted, and a voter that an operator has removed is never added again for being listed. Every
//! node reports a difference that remains.

use std::sync::Arc;

use super::{invite, is_member};
use crate::cluster::membership::connection::{ControllerConnection, is_unavailable};
use crate::cluster::membership::quorum_host::QuorumHost;
use crate::config::invalid_setting;
use crate::error::Result;
use crate::metadata::feed::MetadataFeed;
use crate::metadata::quorum::VoterChange;
use crate::metadata::state_machine::MetadataImage;
use crate::protocol::QuorumState;
use crate::runtime::background_errors::report_error;
use crate::types::NodeId;
use crate::util::trace;

/// The number of election timeouts for which a difference is not reported, because a change may be under way.
const QUIET_TIMEOUTS: u32 = 10;

/// Adds the listed voters, and reports a list that differs from the cluster's voters. Never returns.
pub(in crate::cluster::membership) async fn reconcile(
    connection: Arc<ControllerConnection>,
    host: Arc<QuorumHost>,
    feed: Arc<MetadataFeed>,
) {
    let config = connection.config();
    let executor = connection.executor();
    let mut matched_at = executor.running_time();
    loop {
        executor.sleep(config.election_timeout).await;
        if let Err(error) = add_listed_voters(&connection, &host, &feed.image()).await
            && !is_unavailable(&error)
        {
            report_error!(connection.env(), &error, "failed to add a listed voter");
        }
        let now = executor.running_time();
        let quorum = connection.locator().quorum();
        match check_list(&config.voters, &quorum) {
            Ok(()) => matched_at = now,
            Err(_) if now.since(matched_at) < config.election_timeout.saturating_mul(QUIET_TIMEOUTS) => {}
            Err(error) => report_error!(connection.env(), &error, "the cluster does not have the listed voters"),
        }
    }
}

/// On the active controller, starts to add the voters that its list has in addition to the current ones.
async fn add_listed_voters(connection: &ControllerConnection, host: &QuorumHost, image: &MetadataImage) -> Result<()> {
    let is_new = |quorum: &QuorumState, node| !is_member(quorum, node) && !quorum.removed_voters.contains(&node);
    for node in voters_to_add(connection, host, image) {
        if !is_new(&host.leadership()?, node) {
            continue;
        }
        let key = invite(connection, image, node).await?;
        // An operator may have changed the voters in the meantime.
        if is_new(&host.leadership()?, node) {
            trace::info!(connection.env(), "adding node {node} to the voters, because the configuration lists it");
            host.change_voters(VoterChange::Add(key)).await?;
        }
    }
    Ok(())
}

/// On the active controller, returns the listed nodes that are about to become voters. Some may be learners already.
pub(in crate::cluster::membership) fn voters_to_add(
    connection: &ControllerConnection,
    host: &QuorumHost,
    image: &MetadataImage,
) -> Vec<NodeId> {
    let Ok(quorum) = host.leadership() else { return Vec::new() };
    let nodes = awaited_voters(&connection.config().voters, &quorum);
    // Add none until all are active. Growing from one voter to three would otherwise pause at two, and a quorum of two
    // stops if either voter fails.
    if nodes.iter().all(|node| image.active_node_epoch(*node).is_some()) { nodes } else { Vec::new() }
}

/// Returns the `listed` nodes that the controller adds to the voters once they are running.
pub(in crate::cluster::membership) fn awaited_voters(listed: &[NodeId], quorum: &QuorumState) -> Vec<NodeId> {
    // A list that lacks a voter is outdated, or only names a node through which to find the cluster.
    if !quorum.voters.iter().all(|voter| listed.contains(&voter.node_id)) {
        return Vec::new();
    }
    let mut nodes = listed.to_vec();
    nodes.retain(|node| quorum.voters.iter().all(|voter| voter.node_id != *node));
    nodes.retain(|node| !quorum.removed_voters.contains(node));
    nodes
}

/// Fails if this node has joined a cluster whose voters are not the `listed` ones. Succeeds while there is no
/// controller, because nothing can change the voters then, and the missing controller is the problem to report.
fn check_list(listed: &[NodeId], quorum: &QuorumState) -> Result<()> {
    if quorum.log_id.is_none() || !quorum.is_active {
        return Ok(());
    }
    let listed: Vec<_> = listed.iter().map(|node| node.0).collect();
    let voters: Vec<_> = quorum.voters.iter().map(|voter| voter.node_id.0).collect();
    let unlisted: Vec<_> = voters.iter().filter(|voter| !listed.contains(voter)).collect();
    let others = listed.iter().filter(|node| !voters.contains(node));
    let (removed, missing): (Vec<u32>, Vec<u32>) =
        others.partition(|node| quorum.removed_voters.contains(&NodeId(**node)));

    let mut remedies = Vec::new();
    if !unlisted.is_empty() {
        remedies.push(format!("add {unlisted:?} to the list, or call `Cluster::remove_voter` while they are running"));
    }
    if !removed.is_empty() {
        remedies.push(format!("drop {removed:?} from the list, or undo their removal with `Cluster::add_voter`"));
    }
    if !missing.is_empty() {
        remedies.push(format!("start the nodes {missing:?} and give every node the same list, to make them voters"));
    }
    if remedies.is_empty() {
        return Ok(());
    }
    let remedies = remedies.join("; ");
    Err(invalid_setting("voters", format!("this node lists {listed:?}, but the voters are {voters:?}; {remedies}")))
}
