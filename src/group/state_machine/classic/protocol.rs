//! The requests and replies of the classic group protocol.

use std::time::Duration;

use bytes::Bytes;

use super::record::ClassicGroupRecord;
use crate::group::state_machine::{Epoch, GroupState, MemberIdentity};

/// A request that concerns one classic group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClassicRequest {
    /// Returns [`ClassicReply::Joined`], [`ClassicReply::MemberIdRequired`] or [`ClassicReply::Waiting`].
    Join(JoinRequest),
    /// Returns [`ClassicReply::Synced`] or [`ClassicReply::Waiting`].
    Sync(SyncRequest),
    /// Continues a join or sync that returned `Waiting` with this ticket. The possible replies are those of that
    /// request.
    Resume(Ticket),
    /// Renews a member's session. The identity's `epoch` field holds the group's generation id.
    Heartbeat(MemberIdentity),
    /// Returns [`ClassicReply::Left`].
    Leave(Vec<MemberName>),
    /// Returns [`ClassicReply::Description`].
    Describe,
}

/// Names a member by its member id, its instance id, or both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct MemberName {
    /// Empty if unknown.
    pub(crate) member_id: String,
    pub(crate) instance_id: Option<String>,
}

/// Kafka's `JoinGroupRequest`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct JoinRequest {
    pub(crate) name: MemberName,
    /// The id that the member gets if it has none. It must be unique.
    pub(crate) new_member_id: String,
    /// Whether a new dynamic member must join a second time, with its id (KIP-394).
    pub(crate) requires_member_id: bool,
    /// Whether a static leader can be told to keep the current assignment (KIP-814).
    pub(crate) can_skip_assignment: bool,
    pub(crate) client_id: String,
    pub(crate) client_host: String,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Duration,
    pub(crate) protocol_type: String,
    /// The most preferred protocol comes first.
    pub(crate) protocols: Vec<Protocol>,
}

/// A protocol that a member supports. For a consumer, `name` is an assignor and `metadata` is the subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Protocol {
    pub(crate) name: String,
    pub(crate) metadata: Bytes,
}

/// Kafka's `SyncGroupRequest`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SyncRequest {
    /// The sender. Its `epoch` field holds the group's generation id.
    pub(crate) member: MemberIdentity,
    /// If set, this field and `protocol` must match the group's values (KIP-559).
    pub(crate) protocol_type: Option<String>,
    pub(crate) protocol: Option<String>,
    /// The assignment of each member id. Ignored unless the leader sends it.
    pub(crate) assignments: Vec<(String, Bytes)>,
}

/// Identifies a join or sync that waits for other members. A later request of the same member invalidates it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub(super) member: MemberName,
    pub(super) number: u64,
    pub(super) request: WaitingRequest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitingRequest {
    Join,
    Sync { generation: Epoch },
}

/// The response to a successful [`ClassicRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ClassicReply {
    /// The member must join again with this id.
    MemberIdRequired(String),
    Waiting(Ticket),
    Joined(JoinResponse),
    Synced {
        protocol_type: String,
        protocol: String,
        assignment: Bytes,
    },
    /// The session was renewed.
    Alive,
    /// The result for each member in the request.
    Left(Vec<Result<(), NameProblem>>),
    Description(GroupState, ClassicGroupRecord),
}

/// The reason why a [`MemberName`] names no member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NameProblem {
    Unknown,
    /// Another member has the instance id.
    Fenced,
}

/// Kafka's `JoinGroupResponse`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct JoinResponse {
    pub(crate) generation: Epoch,
    pub(crate) protocol_type: String,
    pub(crate) protocol: String,
    pub(crate) leader: String,
    pub(crate) member_id: String,
    pub(crate) skip_assignment: bool,
    /// Each member with its metadata for `protocol`. Empty unless the response is for the leader.
    pub(crate) members: Vec<(MemberName, Bytes)>,
}
