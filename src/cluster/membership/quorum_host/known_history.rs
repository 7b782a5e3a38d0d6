//! Keeps the members of the quorum from exchanging messages with a copy of the cluster.
//!
//! Suppose that copies of two voters run as a staging cluster, and can reach the third voter of the original. They have
//! the right node ids, directory ids and log id, and they may have written other entries under the same indexes and
//! epochs. Raft would take these entries for the ones that the third voter has.
//!
//! Each message therefore carries the latest committed [`MetadataPosition`] that its sender knows. A position is a
//! metadata version together with the random id of the latest election of a controller, so it belongs to only one
//! history. The node that is further ahead checks that the other's position is part of its own history.
//!
//! For example, a sender at version 90 reaches a recipient at version 70. The recipient cannot check version 90, so it
//! responds with its own position. The sender checks that position, and sends the message again together with it.

use std::sync::Arc;

use crate::ids::IncarnationId;
use crate::metadata::feed::MetadataFeed;
use crate::metadata::state_machine::MetadataPosition;

/// The committed metadata that this node has seen, in this run or an earlier one.
#[derive(Clone)]
pub(crate) struct KnownHistory {
    pub(crate) feed: Arc<MetadataFeed>,
    /// The position of the last image that the node applied before it restarted.
    pub(crate) applied: MetadataPosition,
    /// The id with which this process registers.
    pub(crate) incarnation_id: IncarnationId,
}

/// How the history of another node relates to that of this node.
pub(super) enum Comparison {
    Same,
    Different,
    /// The other node is further ahead, and must check this position of this node.
    NeedsCheck(MetadataPosition),
}

impl KnownHistory {
    /// Returns the latest position that this node has ever seen.
    pub(crate) fn position(&self) -> MetadataPosition {
        let image = self.feed.image();
        // If the metadata log was upgraded from format 1, the nodes can disagree about the id in the latest position,
        // and `portable_position` returns an earlier one that all accept. The first recorded election ends that
        // disagreement. A controller records its election before it accepts a registration, so the latest position is
        // safe once this process has registered.
        let is_registered = image.nodes().any(|node| node.registration.incarnation_id == self.incarnation_id);
        let latest = if is_registered { image.position() } else { image.portable_position() };
        std::cmp::max_by_key(latest, self.applied, |position| position.version)
    }

    /// Compares this history with that of a node whose latest position is `other`. `checked` is a position of this node
    /// that the other node has already checked, without finding a conflict.
    pub(super) fn compare(&self, other: MetadataPosition, checked: Option<MetadataPosition>) -> Comparison {
        let image = self.feed.image();
        if other.version <= image.version() {
            return if image.includes(other) { Comparison::Same } else { Comparison::Different };
        }
        let own = self.position();
        // Positions with the same election id were written by one controller, and so belong to one history.
        if other.incarnation_id == own.incarnation_id || checked == Some(own) {
            Comparison::Same
        } else {
            Comparison::NeedsCheck(own)
        }
    }

    /// Returns `true` if `other` is known to belong to another history.
    pub(super) fn contradicts(&self, other: MetadataPosition) -> bool {
        self.feed.image().contradicts(other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeEpoch;
    use crate::metadata::feed::encode_entry;
    use crate::metadata::quorum::Entry;
    use crate::metadata::state_machine::{Event, Registration};
    use crate::protocol::Initial;
    use crate::types::{LeaderEpoch, NodeId, Offset};

    /// After a snapshot of commit c2674e2a, a node replays no election either.
    #[test]
    fn position_advances_without_an_election_once_this_process_has_registered() {
        let own_id = IncarnationId([2; 16]);
        let history =
            KnownHistory { feed: Arc::default(), applied: MetadataPosition::default(), incarnation_id: own_id };
        let register = |index, incarnation_id| {
            let registration = Registration { id: NodeId(1), incarnation_id, ..Initial::INITIAL };
            let payload = encode_entry(&[Event::NodeRegistered { registration, epoch: NodeEpoch(index + 1) }]);
            let entry = Entry { index: Offset(index), epoch: LeaderEpoch(1), payload, voter_set: None };
            history.feed.append(&[entry]).unwrap();
        };
        register(0, IncarnationId([1; 16]));
        assert_eq!(history.position().version, 0);
        register(1, own_id);
        assert_eq!(history.position().version, 2);
    }
}
