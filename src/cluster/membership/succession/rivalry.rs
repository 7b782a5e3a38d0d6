//! Handles two clusters that have the same cluster id and can reach each other.
//!
//! A node that has lost its disk and reaches no other node can format itself, and so create a second cluster. The nodes
//! of the other cluster are *rivals*. The controller keeps calling the registered or configured nodes that are not
//! active, so that rivals notice each other. A rival rejects the call, but answers with its cluster's [`Membership`]:
//! the voters, the nodes that the cluster has ever had, and those of them that are running.
//!
//! Each node then uses [`must_yield`] to decide whether its own cluster must stop, in which case that cluster is
//! [superseded](super). If neither cluster yields, both keep running and report an error.
//!
//! Only a node that has registered since it started takes part, because an unregistered node cannot acknowledge a
//! write. A node that starts on an old disk and finds no controller therefore cannot make a cluster stop.
//!
//! `src/guide/design/replica_trust.md` explains the design.

use crate::cluster::membership::connection::ControllerConnection;
use crate::cluster::rpc::router::{Membership, Roster, Router};
use crate::config::invalid_setting;
use crate::metadata::feed::MetadataFeed;
use crate::metadata::state_machine::MetadataImage;
use crate::protocol::FindControllerRequest;
use crate::runtime::background_errors::report_error;
use crate::runtime::executor::{BoxFuture, join_all};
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
        let executor = self.connection.executor();
        loop {
            let round_end = executor.now().after(self.connection.config().election_timeout);
            let rivals = self.router.other_clusters().rivals().recent(executor.now());
            let mut nodes = self.missing_nodes();
            // Call the rivals to get their membership, and this cluster's own nodes to learn which are running.
            if !rivals.is_empty() {
                nodes.extend(&rivals);
                nodes.extend(self.feed.image().nodes().map(|node| node.registration.id));
            }
            let joined = self.probe_nodes(&nodes).await;
            executor.sleep(round_end.since(executor.now())).await;

            // Only a rival needs this cluster's membership.
            let own = if rivals.is_empty() { None } else { self.own_membership(joined) };
            // The router sends this membership in its answers to the calls of rivals.
            self.router.other_clusters().rivals().own_membership.clone_from(&own);
            let answers = self.router.other_clusters().rivals().take_answers();
            let Some(own) = own else { continue };
            for (&rival, other) in &answers {
                if must_yield(&own, other) {
                    trace::error!(
                        self.connection.env(),
                        "node {rival} belongs to another cluster with the same id, which takes precedence over this one"
                    );
                    self.router.other_clusters().set_superseded(vec![own.roster.log_id]);
                    return;
                }
                if !must_yield(other, &own) {
                    self.report(rival);
                }
            }
        }
    }

    fn report(&self, rival: NodeId) {
        let reason = format!(
            "node {rival} belongs to another cluster with the same id, and both may acknowledge writes; stop the \
             cluster that you do not need, or correct the addresses that connect the two"
        );
        report_error!(self.connection.env(), &invalid_setting("cluster_id", reason), "refusing another cluster");
    }

    /// Returns this cluster's membership, given the `joined` nodes that have just responded. Returns `None` if this
    /// node does not know the id of its metadata log, or if no member has responded. Without a running member,
    /// [`must_yield`] could not recognize two separate deployments.
    fn own_membership(&self, joined: Vec<NodeId>) -> Option<Membership> {
        let members = self.members(&self.feed.image());
        let running: SortedSet<_> = joined.into_iter().filter(|node| members.contains(node)).collect();
        let log_id = self.connection.locator().log_id()?;
        if running.is_empty() {
            return None;
        }
        let voters: SortedSet<_> = self.connection.locator().voters().into_iter().collect();
        let roster = Roster { log_id, members, running, reserved: false };
        Some(Membership { roster, voters })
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

    /// Calls `nodes`, and returns those that respond within an election timeout and have joined this cluster.
    ///
    /// A rival rejects the call. The router then records that node as a recent rival, and keeps any membership with
    /// which it answers. [`Self::run`] reads both from the router.
    async fn probe_nodes(&self, nodes: &SortedSet<NodeId>) -> Vec<NodeId> {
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

    /// Returns the nodes that this cluster has or has had. Leaves out the client-only nodes that are not voters,
    /// because their ids may pass from one cluster to the other in either direction, and so do not show which cluster
    /// came first.
    fn members(&self, image: &MetadataImage) -> SortedSet<NodeId> {
        let data_nodes = image.nodes().filter(|node| !node.registration.client_only);
        let mut members: SortedSet<_> = data_nodes.map(|node| node.registration.id).collect();
        members.extend(image.unregistered_nodes().keys());
        members.extend(self.connection.locator().voters());
        members
    }
}

/// Returns `true` if the cluster of `own` must stop for that of `other`. This never holds in both directions.
fn must_yield(own: &Membership, other: &Membership) -> bool {
    // If a node id is in use on both sides, these are separate deployments with a wrong address between them.
    let are_separate = own.roster.running.iter().any(|node| other.roster.running.contains(node));
    !are_separate && seems_formatted_from(own, other) && !seems_formatted_from(other, own)
}

/// Returns `true` if `second` looks like the result of formatting some nodes of `first`: `first` has recorded all
/// voters of `second` as its own nodes, and also has a node that `second` never had.
///
/// For example, `first` has the nodes 1, 2 and 3. Node 1 loses its disk, and formats itself as the only voter of
/// `second`. Then `first` has had that voter, and `second` has never had the nodes 2 and 3.
fn seems_formatted_from(second: &Membership, first: &Membership) -> bool {
    let had_all_voters = second.voters.iter().all(|voter| first.roster.members.contains(voter));
    let has_other_nodes = first.roster.members.iter().any(|node| !second.roster.members.contains(node));
    had_all_voters && has_other_nodes
}
