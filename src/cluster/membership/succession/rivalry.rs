//! Stops one of two clusters that have the same cluster id and can reach each other.
//!
//! A node that has lost its disk and reaches no other node can create a second cluster. The nodes of the other cluster
//! are *rivals*. The controller keeps calling the nodes that its cluster lacks, so that rivals notice each other. They
//! then exchange [`Roster`]s, and each applies [`must_yield`] to its own cluster. The cluster that yields is
//! [superseded](super).
//!
//! Only a node that has registered since it started takes part, because no other node can acknowledge a write. An old
//! disk that finds no controller therefore stops nothing.
//!
//! `src/guide/design/replica_trust.md` explains the design.

use crate::cluster::membership::connection::ControllerConnection;
use crate::cluster::rpc::router::{Roster, Router};
use crate::log::metadata::feed::MetadataFeed;
use crate::log::metadata::state_machine::MetadataImage;
use crate::log::runtime::executor::{BoxFuture, join_all};
use crate::protocol::FindControllerRequest;
use crate::types::NodeId;
use crate::util::collections::SortedSet;
use crate::util::trace;

/// Looks for rivals, in rounds of one election timeout.
pub(in crate::cluster::membership) struct Rivalry<'a> {
    pub(in crate::cluster::membership) connection: &'a ControllerConnection,
    pub(in crate::cluster::membership) router: &'a Router,
    pub(in crate::cluster::membership) feed: &'a MetadataFeed,
}

impl Rivalry<'_> {
    /// Returns once it has found that this node's cluster is superseded. Call this after the node has registered.
    pub(in crate::cluster::membership) async fn run(&self) {
        loop {
            let own = self.call_nodes().await;
            self.router.rivals().own_roster.clone_from(&own);
            let rosters = self.router.rivals().take_rosters();
            let Some(own) = own else { continue };
            let configured = self.connection.locator().configured_nodes();
            if let Some((rival, _)) = rosters.iter().find(|(_, other)| must_yield(&own, other, &configured)) {
                trace::error!(
                    self.connection.env(),
                    "node {rival} belongs to another cluster with the same id, which takes precedence over this one"
                );
                self.router.set_superseded(vec![own.log_id]);
                return;
            }
        }
    }

    /// Runs one round. Returns this cluster's roster if there is a rival.
    async fn call_nodes(&self) -> Option<Roster> {
        let executor = self.connection.executor();
        let round_end = executor.now().after(self.connection.config().election_timeout);
        let rivals = self.router.rivals().recent(executor.now());
        let mut nodes = self.missing_nodes();
        if !rivals.is_empty() {
            nodes.extend(&rivals);
            nodes.extend(self.feed.image().nodes().map(|node| node.registration.id));
        }
        let joined = self.find_joined(&nodes).await;
        executor.sleep(round_end.since(executor.now())).await;
        if rivals.is_empty() {
            return None;
        }
        let members = self.members(&self.feed.image());
        let running: SortedSet<_> = joined.into_iter().filter(|node| members.contains(node)).collect();
        let log_id = self.connection.locator().log_id()?;
        let has_one_voter = self.connection.locator().voters().len() == 1;
        if running.is_empty() { None } else { Some(Roster { log_id, members, running, has_one_voter }) }
    }

    /// On the controller, returns the registered or configured nodes that are not active.
    fn missing_nodes(&self) -> SortedSet<NodeId> {
        let mut nodes = SortedSet::new();
        if self.connection.locator().controller() != self.connection.env().node_id() {
            return nodes;
        }
        let image = self.feed.image();
        nodes.extend(image.nodes().map(|node| node.registration.id));
        nodes.extend(&self.connection.locator().configured_nodes());
        nodes.retain(|node| image.active_node_epoch(*node).is_none());
        nodes
    }

    /// Returns those of `nodes` that respond within an election timeout, and have joined this cluster.
    async fn find_joined(&self, nodes: &SortedSet<NodeId>) -> Vec<NodeId> {
        let request = FindControllerRequest::default();
        let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
        for &node in nodes {
            calls.push(Box::pin(self.connection.call_node(node, &request, self.connection.config().election_timeout)));
        }
        let mut joined = Vec::new();
        for (&node, response) in nodes.iter().zip(join_all(calls).await) {
            if response.is_ok_and(|response| response.quorum.log_id.is_some()) {
                joined.push(node);
            }
        }
        joined
    }

    /// Leaves out the client-only observers, whose ids may pass from one cluster to the other in either direction.
    fn members(&self, image: &MetadataImage) -> SortedSet<NodeId> {
        let data_nodes = image.nodes().filter(|node| !node.registration.client_only);
        let mut members: SortedSet<_> = data_nodes.map(|node| node.registration.id).collect();
        members.extend(image.unregistered_nodes().keys());
        members.extend(self.connection.locator().voters());
        members
    }
}

/// Returns `true` if the cluster of `own` must stop for that of `other`. This never holds in both directions.
/// `configured` has the nodes that this node's application lists as voters or peers.
fn must_yield(own: &Roster, other: &Roster, configured: &SortedSet<NodeId>) -> bool {
    // If a node id is in use on both sides, these are separate deployments with a wrong address between them.
    if overlap(&own.running, &other.running) {
        return false;
    }
    let has_node_moved = overlap(&own.running, &other.members) || overlap(&other.running, &own.members);
    if !has_node_moved {
        // Otherwise, one stray process with an old directory could stop a whole cluster that has never heard of it.
        let is_stranger = other.running.len() < own.running.len() && !overlap(&other.running, configured);
        return is_older(other, own) && !is_stranger;
    }
    // One lost or misplaced disk is enough to start a cluster with one voter, and its machine may have a wrong clock.
    match (own.has_one_voter, other.has_one_voter) {
        (false, false) => is_older(other, own),
        (true, false) => true,
        (false, true) => false,
        (true, true) => has_started_by_mistake(own, other),
    }
}

/// Judges two clusters that have a single voter each by the nodes that have moved between them.
fn has_started_by_mistake(own: &Roster, other: &Roster) -> bool {
    let own_took_nodes = overlap(&own.running, &other.members);
    let other_took_nodes = overlap(&other.running, &own.members);
    match (own_took_nodes, other_took_nodes) {
        // The direction of the move suggests the order of the clusters. However, the node may have returned to the
        // first cluster, from a second one that still has other nodes.
        (true, false) => !is_older_and_larger(own, other),
        (false, true) => is_older_and_larger(other, own),
        // Some nodes run on old or misplaced disks. Most are taken to be right.
        _ if own.running.len() != other.running.len() => own.running.len() < other.running.len(),
        _ => is_older(other, own),
    }
}

fn is_older_and_larger(first: &Roster, second: &Roster) -> bool {
    is_older(first, second) && first.running.len() > second.running.len()
}

/// Compares the times of creation, which come from different clocks. The ids break a tie.
fn is_older(first: &Roster, second: &Roster) -> bool {
    (first.log_id.creation_time(), first.log_id.0) < (second.log_id.creation_time(), second.log_id.0)
}

fn overlap(first: &SortedSet<NodeId>, second: &SortedSet<NodeId>) -> bool {
    first.iter().any(|node| second.contains(node))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::ids::MetadataLogId;
    use crate::types::Timestamp;

    /// Returns every roster of the nodes 0 to 2.
    fn rosters(created_at: i64) -> Vec<Roster> {
        let log_id = MetadataLogId::new(Timestamp(created_at), [0; 16]);
        let nodes = |bits: u32| (0..3).filter(|node| bits >> node & 1 == 1).map(NodeId).collect();
        let mut rosters = Vec::new();
        for members in 1..8 {
            for running in (1..8).filter(|running| running & members == *running) {
                for has_one_voter in [false, true] {
                    rosters.push(Roster { log_id, members: nodes(members), running: nodes(running), has_one_voter });
                }
            }
        }
        rosters
    }

    #[test]
    fn exactly_one_cluster_yields_unless_a_node_runs_in_both() {
        let all_nodes = (0..3).map(NodeId).collect();
        for first in rosters(1) {
            for second in rosters(2) {
                let yields = [must_yield(&first, &second, &all_nodes), must_yield(&second, &first, &all_nodes)];
                let count = yields.into_iter().filter(|yields| *yields).count();
                assert_eq!(count, usize::from(!overlap(&first.running, &second.running)), "{first:?} {second:?}");
            }
        }
    }

    #[test]
    fn older_cluster_with_several_voters_never_yields() {
        let all_nodes = (0..3).map(NodeId).collect();
        for older in rosters(1).iter().filter(|roster| !roster.has_one_voter) {
            for younger in rosters(2) {
                assert!(!must_yield(older, &younger, &all_nodes), "{older:?} {younger:?}");
            }
        }
    }
}
