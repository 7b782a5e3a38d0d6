//! Learns the directory ids of the initial voters. A voter is identified by its node id and the random id of its log
//! directory, but the configuration lists only node ids.
//!
//! One initial voter, the *founder*, asks all the others for their directory ids and writes the first voter set. If a
//! voter has entries from a single-node quorum, it is the founder. Otherwise the voter with the lowest node id is. A
//! node responds only while its log is empty, so existing metadata is never overwritten.
//!
//! The founder waits for all voters. A majority would not be enough: in an existing quorum, a reformatted voter and a
//! voter that has not received any entries yet both have empty logs, so together they could create a second quorum. The
//! founder also asks in two rounds. Identical responses in both prove that all the logs were empty at the same time.

use std::time::Duration;

use super::message::{DiscoveryRequest, require};
use crate::clock::MonotonicTime;
use crate::metadata::quorum::{QuorumContext, ReplicaKey, VoterSet};
use crate::types::NodeId;
use crate::util::collections::SortedMap;

/// The state of an initial voter whose log does not belong to a quorum yet.
pub(super) struct Discovery {
    local: ReplicaKey,
    voters: Vec<NodeId>,
    request: DiscoveryRequest,
    next_request_at: MonotonicTime,
    responses: SortedMap<NodeId, ReplicaKey>,
    previous_responses: SortedMap<NodeId, ReplicaKey>,
}

impl Discovery {
    /// Returns `None` if the node already belongs to a quorum. Also returns `None` for a node that has an empty log and
    /// is not an initial voter, because such a node must wait for a leader to add it.
    pub(super) fn new(context: &QuorumContext<'_>) -> Option<Self> {
        let has_entries = context.log.last_entry_id().is_some();
        let is_initial_voter = context.initial_voters.contains(&context.local.node_id);
        if context.log.hard_state().quorum_id.is_some() || !(is_initial_voter || has_entries) {
            return None;
        }
        let mut voters = if is_initial_voter { context.initial_voters.to_vec() } else { vec![context.local.node_id] };
        voters.sort_unstable();
        voters.dedup();
        let encoded: Vec<_> = voters.iter().flat_map(|node| node.0.to_be_bytes()).collect();
        Some(Self {
            local: context.local,
            voters,
            request: DiscoveryRequest {
                round: context.seed,
                voters_checksum: crc32fast::hash(&encoded).into(),
                has_entries,
            },
            next_request_at: MonotonicTime::default(),
            responses: SortedMap::new(),
            previous_responses: SortedMap::new(),
        })
    }

    pub(super) fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// Returns the time of the next requests, or `None` if this node cannot be the founder.
    pub(super) fn deadline(&self) -> Option<MonotonicTime> {
        if self.can_be_founder() { Some(self.next_request_at) } else { None }
    }

    fn can_be_founder(&self) -> bool {
        let has_lowest_node_id = self.voters.first() == Some(&self.local.node_id);
        self.request.has_entries || has_lowest_node_id
    }

    /// Returns the requests that are due, and schedules their repetition.
    pub(super) fn requests(&mut self, now: MonotonicTime, interval: Duration) -> Vec<(NodeId, DiscoveryRequest)> {
        if !self.can_be_founder() || now < self.next_request_at {
            return Vec::new();
        }
        self.next_request_at = now.after(interval);
        self.awaited_voters().map(|node| (node, self.request)).collect()
    }

    /// Returns `true` if this node agrees that the sender of `request` is the founder. Fails if the two nodes list
    /// different initial voters, or if both have entries.
    pub(super) fn accepts(&self, request: DiscoveryRequest) -> Result<bool, String> {
        require(
            request.voters_checksum == self.request.voters_checksum,
            "the sender has a different list of initial voters; configure the same list on every node",
        )?;
        require(
            !(request.has_entries && self.request.has_entries),
            "both nodes already hold metadata, which cannot be merged; all initial voters but one must start empty",
        )?;
        Ok(!self.request.has_entries)
    }

    pub(super) fn on_response(&mut self, from: ReplicaKey, round: u64) {
        if round != self.request.round || !self.can_be_founder() || !self.voters.contains(&from.node_id) {
            return;
        }
        self.responses.insert(from.node_id, from);
        // Start another round if this one is complete but does not repeat the previous round's result.
        let is_round_complete = self.awaited_voters().next().is_none();
        if is_round_complete && self.responses != self.previous_responses {
            self.previous_responses = std::mem::take(&mut self.responses);
            self.request.round = round.wrapping_add(1);
            self.next_request_at = MonotonicTime::default();
        }
    }

    /// Returns the first voter set, once two consecutive rounds have had the same result.
    pub(super) fn voter_set(&self) -> Option<VoterSet> {
        let mut voters = Vec::new();
        for node in &self.voters {
            if *node == self.local.node_id {
                voters.push(self.local);
            } else {
                let response = self.responses.get(node)?;
                voters.push(*response);
            }
        }
        Some(VoterSet::new(voters))
    }

    fn awaited_voters(&self) -> impl Iterator<Item = NodeId> {
        self.voters.iter().copied().filter(|node| *node != self.local.node_id && !self.responses.contains_key(node))
    }
}
