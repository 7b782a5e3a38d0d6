//! Registered nodes and their heartbeat sessions.
//!
//! Each heartbeat renews a node's session, and the controller fences the node when the session expires. If a majority
//! of the voters report that the node refuses their connections, its process has probably died. The controller then
//! fences it early, after a third of the session timeout.

use std::time::Duration;

use super::{DiskSpeed, Heartbeat, Registration};
use crate::clock::MonotonicTime;
use crate::ids::NodeEpoch;
use crate::protocol::{stored_enum, stored_struct};
use crate::types::NodeId;
use crate::util::collections::{SortedMap, SortedSet};

stored_struct! {
    /// The metadata of a registered node.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(crate) struct NodeImage {
        pub(crate) registration: Registration,
        /// The version of the first image that contains this registration (Kafka's broker epoch).
        pub(crate) epoch: NodeEpoch,
        /// The epoch of the latest registration that the node has stored in its directory, or 0 if there is none.
        pub(super) stored_epoch: NodeEpoch,
        pub(crate) status: NodeStatus,
    }
}

impl NodeImage {
    /// Returns `true` if the node may lead partitions and be a member of ISRs.
    pub(crate) fn is_active(&self) -> bool {
        self.status == NodeStatus::Active
    }

    /// Returns `true` if the node is active, or has ever stored a registration in its directory. This is `false` for a
    /// node that has not completed its first start.
    pub(crate) fn has_joined(&self) -> bool {
        self.is_active() || self.stored_epoch > NodeEpoch(0)
    }
}

stored_enum! {
    /// The status of a registration.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum NodeStatus {
        /// The node has not yet applied the metadata that contains its registration, or its session expired.
        Fenced = 0,
        Active = 1,
        /// The node announced its shutdown. This is final, so that a delayed heartbeat cannot unfence it.
        ShutDown = 2,
    }
}

/// The nodes' sessions, which exist only in the memory of the active controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Sessions(SortedMap<NodeId, Session>);

/// What the controller has learned about a node since its latest heartbeat.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Session {
    timeout: Duration,
    deadline: MonotonicTime,
    /// The time at which the node is fenced if it is [`Liveness::Refusing`]. The session still lasts until `deadline`,
    /// because refused connections do not prove that another process may take the node's id.
    early_deadline: MonotonicTime,
    origin: SessionOrigin,
    /// The voters whose connections the node refuses.
    refused_voters: SortedSet<NodeId>,
    liveness: Liveness,
    disk: DiskSpeed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionOrigin {
    /// The node has sent a registration or a heartbeat to this controller.
    Contact,
    /// A new controller presumes that every active node is running.
    Presumed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Liveness {
    Reachable,
    /// The node refuses the connections of a majority of the voters.
    Refusing,
    /// The node was fenced at its early deadline. Only the end of its session is still to come.
    FencedEarly,
}

impl Sessions {
    pub(super) fn renew(&mut self, registration: &Registration, now: MonotonicTime) {
        self.0.insert(registration.id, Session::new(registration, now));
    }

    /// Starts a session for a node that is presumed to be running, although it has not contacted this controller yet.
    pub(super) fn presume(&mut self, registration: &Registration, now: MonotonicTime) {
        self.0.insert(registration.id, Session { origin: SessionOrigin::Presumed, ..Session::new(registration, now) });
    }

    /// Shortens a session that has just started, because the node has already been unresponsive for `silence`.
    ///
    /// With a timeout of 9 s, a new session lasts 9 s, and its early deadline is in 3 s. A silence of 2 s changes these
    /// to 7 s and 1 s. A silence of 8 s changes them to 3 s, which is the minimum, and 0 s.
    pub(super) fn shorten(&mut self, node: NodeId, silence: Duration, now: MonotonicTime) {
        let Some(session) = self.0.get_mut(&node) else { return };
        // A running node needs time to find the new controller.
        let min_remaining = session.timeout / 3;
        let remaining = session.timeout.saturating_sub(silence).max(min_remaining);
        session.deadline = now.after(remaining);
        let until_early_deadline = session.early_deadline.since(now).saturating_sub(silence);
        session.early_deadline = now.after(until_early_deadline);
    }

    /// Records which nodes refuse the connections of the heartbeat's sender, in place of its earlier report, and
    /// updates their [`Liveness`]. Only the reports of voters count.
    pub(super) fn record_refusals(&mut self, heartbeat: &Heartbeat) {
        let Heartbeat { node: sender, refusing_nodes, voters, .. } = heartbeat;
        if !voters.contains(sender) {
            return;
        }
        for (node, session) in &mut self.0 {
            if session.liveness == Liveness::FencedEarly {
                continue;
            }
            if refusing_nodes.contains(node) {
                session.refused_voters.insert(*sender);
            } else {
                session.refused_voters.remove(sender);
            }
            let count = voters.iter().filter(|voter| session.refused_voters.contains(*voter)).count();
            session.liveness = if count > voters.len() / 2 { Liveness::Refusing } else { Liveness::Reachable };
        }
    }

    pub(super) fn set_disk_speed(&mut self, node: NodeId, speed: DiskSpeed) {
        if let Some(session) = self.0.get_mut(&node) {
            session.disk = speed;
        }
    }

    pub(super) fn disk_speed(&self, node: NodeId) -> DiskSpeed {
        self.0.get(&node).map_or(DiskSpeed::Unknown, |session| session.disk)
    }

    pub(super) fn slow_node(&self) -> Option<NodeId> {
        let (node, _) = self.0.iter().find(|(_, session)| session.disk == DiskSpeed::Slow)?;
        Some(*node)
    }

    pub(super) fn end(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    /// Removes the expired sessions, and marks the refusing nodes whose early deadline has passed, so that neither
    /// deadline fires again. The caller fences those nodes.
    pub(super) fn end_expired(&mut self, now: MonotonicTime) {
        self.0.retain(|_, session| now < session.deadline);
        for session in self.0.values_mut() {
            if session.liveness == Liveness::Refusing && session.early_deadline <= now {
                session.liveness = Liveness::FencedEarly;
            }
        }
    }

    /// Returns `None` if the node has no session, or if it has expired.
    pub(super) fn live_session_origin(&self, node: NodeId, now: MonotonicTime) -> Option<SessionOrigin> {
        let session = self.0.get(&node)?;
        if now < session.deadline { Some(session.origin) } else { None }
    }

    /// Returns `true` if the node has no session, if its session has expired, or if it refuses connections and its
    /// early deadline has passed.
    pub(super) fn must_fence(&self, node: NodeId, now: MonotonicTime) -> bool {
        self.0.get(&node).is_none_or(|session| session.next_deadline() <= now)
    }

    pub(super) fn next_deadline(&self) -> Option<MonotonicTime> {
        self.0.values().map(Session::next_deadline).min()
    }
}

impl Session {
    fn new(registration: &Registration, now: MonotonicTime) -> Self {
        let timeout = registration.session_timeout;
        Self {
            timeout,
            deadline: now.after(timeout),
            early_deadline: now.after(timeout / 3),
            origin: SessionOrigin::Contact,
            refused_voters: SortedSet::new(),
            liveness: Liveness::Reachable,
            disk: DiskSpeed::Unknown,
        }
    }

    const fn next_deadline(&self) -> MonotonicTime {
        match self.liveness {
            Liveness::Refusing => self.early_deadline,
            Liveness::Reachable | Liveness::FencedEarly => self.deadline,
        }
    }
}
