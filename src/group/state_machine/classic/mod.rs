//! Kafka's classic group protocol, in which the members compute the assignment and the coordinator only relays it.
//!
//! ```text
//!  Empty ── join ──► PreparingRebalance ── all rejoined, or timeout ──► CompletingRebalance ── leader syncs ──► Stable
//!    ▲                   │   ▲                                                   │                                │
//!    └─── no members ────┘   └─────────────── a member joins, changes, leaves or expires ◄────────────────────────┘
//! ```
//!
//! The *generation* increases whenever `PreparingRebalance` ends. It fences heartbeats, syncs and offset commits.
//!
//! # Persistence
//!
//! As in Kafka, one record holds the whole group. It is written when the leader syncs, when a static member is
//! replaced, and when the group becomes empty. A rebalance in progress is not persisted, so a new coordinator resumes
//! from the last stable generation. Members that were ahead of it rejoin.
//!
//! # Delayed responses
//!
//! A join or sync that must wait for other members returns a [`Ticket`]. Once the ticket is no longer waiting, the
//! caller exchanges it for the response with [`ClassicRequest::Resume`]. That reply is released after the group's
//! record is committed, like any other, so no member uses an assignment that a new coordinator would not know.

mod group;
mod groups;
mod protocol;
mod record;

pub(super) use group::ClassicGroup;
pub(super) use groups::ClassicGroups;
#[cfg(test)]
pub(super) use protocol::JoinResponse;
pub(crate) use protocol::{
    ClassicReply, ClassicRequest, JoinRequest, MemberName, NameProblem, Protocol, SyncRequest, Ticket,
};
pub(crate) use record::{CONSUMER_PROTOCOL_TYPE, ClassicGroupRecord, ClassicMemberRecord};
