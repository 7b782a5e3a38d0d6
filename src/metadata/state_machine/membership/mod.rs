//! Handles node registrations, heartbeats and fencing.
//!
//! ```text
//!           RegisterNode            Heartbeat, caught up            Heartbeat, shutting down
//!  (any) ───────────────► fenced ────────────────────────► active ──────────────────────────► shut down
//!                            ▲                                │
//!                            └─────── FenceExpiredNodes ──────┘
//! ```
//!
//! A node has caught up once it has applied the metadata that contains its own registration. Only active nodes lead
//! partitions or are members of ISRs. A node whose disk has failed asks in its heartbeats to be fenced.
//!
//! A client-only node outside the quorum holds nothing that the cluster needs. It is *forgotten* once it is neither
//! active nor has a session. If it is still running, its next heartbeat is rejected, and it registers again.
//!
//! A restarted node is *trusted* to still have all its records only if the process that made its latest registration
//! stopped cleanly (KIP-966). The controller decides this, because the node cannot tell whether it has lost data: a
//! volume can drop unsynced writes without a reboot, and a directory can be an old copy.

mod slow_disks;

use std::time::Duration;

use super::leadership::change_partitions;
use super::node::SessionOrigin;
use super::reassignment::grow_topics;
use super::{
    ControllerResult, DiskSpeed, DiskVerdict, Event, Heartbeat, MetadataImage, NodeImage, NodeStatus, PreviousRun,
    Registration, Reply,
};
use crate::clock::MonotonicTime;
use crate::config::invalid_setting;
use crate::error::{Error, OtherError, Result};
use crate::ids::NodeEpoch;
use crate::types::NodeId;
use crate::util::mutants;

/// The maximum number of registered nodes.
const MAX_NODES: usize = 10_000;
const MAX_RACK_BYTES: usize = 255;
const MAX_HOST_BYTES: usize = 255;
pub(crate) const MAX_PEER_ADDRESS_BYTES: usize = 512;
/// The longest session timeout that the metadata log can encode.
const MAX_SESSION_TIMEOUT: Duration = Duration::from_nanos(u64::MAX);

/// Registers a node that has started. It is fenced at first, so it leaves all ISRs. Its replicas stay eligible as
/// leaders only if the node is trusted.
pub(super) fn register(
    image: &mut MetadataImage,
    now: MonotonicTime,
    mut registration: Registration,
    previous_run: PreviousRun,
) -> ControllerResult {
    check_registration(image, &registration)?;
    registration.session_timeout = registration.session_timeout.min(MAX_SESSION_TIMEOUT);
    let node = registration.id;
    let previous = image.node(node);
    // An identical registration is a retry.
    if let Some(previous) = previous
        && previous.registration == registration
    {
        return Ok((Vec::new(), Reply::Registered { node_epoch: previous.epoch }));
    }
    let start = StartKind::of(previous, &registration, previous_run);
    // A directory is locked while in use, so a registration from the same directory proves that the previous process
    // has stopped. With another directory, two processes may be using the same node id.
    if start == StartKind::OtherDirectory {
        check_previous_process_stopped(image, node, now)?;
    }
    check_new_address_may_join(image, &registration, now)?;
    image.sessions.renew(&registration, now);

    // The node epoch is the version that the image has after the first event below.
    let node_epoch = NodeEpoch(image.version().saturating_add(1));
    let mut active_nodes = image.active_nodes();
    active_nodes.retain(|other| *other != node);
    let mut events = vec![Event::NodeRegistered { registration, epoch: node_epoch }];
    let partition_events = change_partitions(image, &active_nodes, &|topic, change| {
        change.mark_online(node);
        // The node repeats this warning until it knows that the controller has recorded it, so even a clean start can
        // carry it. It is harmless if the topic's committed records were always synced.
        let may_have_lost_records =
            previous_run.may_have_lost_unsynced_writes && !topic.sync_history.covers(change.current());
        // Both `distrust` and `mark_suspect` remove the replica from the ISR and the eligible leaders. `mark_suspect`
        // also records that there is a concrete sign of data loss, which matters if an election has to compare logs.
        match start {
            StartKind::Clean | StartKind::Unclean if may_have_lost_records => change.mark_suspect(node),
            StartKind::Clean => {}
            StartKind::Unclean => change.distrust(node),
            StartKind::OtherDirectory => change.mark_suspect(node),
        }
    });
    events.extend(partition_events);
    Ok((events, Reply::Registered { node_epoch }))
}

/// How a starting node relates to its previous registration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StartKind {
    /// The node is new, or its previous process stopped cleanly.
    Clean,
    /// The node has the same directory, but its previous process did not stop cleanly.
    Unclean,
    /// The directory is new, or was restored from an old copy.
    OtherDirectory,
}

impl StartKind {
    fn of(previous: Option<&NodeImage>, registration: &Registration, previous_run: PreviousRun) -> Self {
        let Some(previous) = previous else { return Self::Clean };
        if previous.registration.directory_id != registration.directory_id {
            return Self::OtherDirectory;
        }
        let mut stopped_cleanly = previous_run.clean_node_epoch == Some(previous.epoch);
        mutants::inject!(CLUSTER_TRUSTS_STALE_EPOCH, stopped_cleanly |= previous_run.clean_node_epoch.is_some());
        if stopped_cleanly {
            return Self::Clean;
        }
        // The node has earlier reported that its directory has the metadata up to the version `stored_epoch`. A
        // directory with older metadata must therefore be an old copy.
        let is_old_copy = previous_run.metadata_version < previous.stored_epoch.metadata_version();
        if is_old_copy { Self::OtherDirectory } else { Self::Unclean }
    }
}

/// Fails if the process that last registered as `node` still has a session.
fn check_previous_process_stopped(image: &MetadataImage, node: NodeId, now: MonotonicTime) -> Result<()> {
    match image.sessions.live_session_origin(node, now) {
        None => Ok(()),
        // A new controller presumes that every active node is running, but has not heard from the previous process.
        // Return an error that the new process retries. A persistent `DuplicateNodeId` would stop the new process.
        Some(SessionOrigin::Presumed) => Err(Error::Other(OtherError::NodeUnavailable { node })),
        Some(SessionOrigin::Contact) => Err(Error::DuplicateNodeId { node }),
    }
}

/// Rejects a node at a new address, with an error that it retries, until every other active node that has registered an
/// address has contacted this controller or has been fenced.
///
/// Suppose that this cluster has started from copies of another cluster's directories. Its metadata then still lists
/// the original's nodes as active, at the original's addresses, and a new controller presumes that they are running. A
/// node that registered now would connect to those addresses, and would direct its Kafka clients to them.
///
/// Peer addresses and client addresses are checked separately. A node that registers no address of one kind is treated
/// like a node with a new address of that kind.
fn check_new_address_may_join(image: &MetadataImage, registration: &Registration, now: MonotonicTime) -> Result<()> {
    let Registration { id, peer_address, client_address, .. } = registration;
    let previous = image.node(*id).map(|node| &node.registration);
    let is_peer_address_known = peer_address.is_some() && previous.is_some_and(|old| old.peer_address == *peer_address);
    let is_client_address_known =
        client_address.is_some() && previous.is_some_and(|old| old.client_address == *client_address);
    for other in image.nodes().filter(|other| other.is_active() && other.registration.id != *id) {
        let other = &other.registration;
        let may_mislead_node = !is_peer_address_known && other.peer_address.is_some();
        let may_mislead_clients = !is_client_address_known && other.client_address.is_some();
        let needs_contact = may_mislead_node || may_mislead_clients;
        let has_made_contact = image.sessions.live_session_origin(other.id, now) == Some(SessionOrigin::Contact);
        if needs_contact && !has_made_contact {
            return Err(Error::Other(OtherError::NodeUnavailable { node: other.id }));
        }
    }
    Ok(())
}

fn check_registration(image: &MetadataImage, registration: &Registration) -> Result<()> {
    let id = registration.id;
    if !image.is_cluster() {
        return Err(invalid_setting("cluster", "nodes cannot join a standalone log"));
    }
    if image.node(id).is_none() && image.nodes().count() >= MAX_NODES {
        return Err(invalid_setting("node_id", format!("the cluster already has the maximum of {MAX_NODES} nodes")));
    }
    if image.unregistered_nodes().get(&id) == Some(&registration.directory_id) {
        let reason = format!("node {id} was unregistered; give it a new directory to add it to the cluster again");
        return Err(Error::InvalidConfig { setting: "node_id", reason });
    }
    if registration.rack.as_ref().is_some_and(|rack| rack.len() > MAX_RACK_BYTES) {
        return Err(invalid_setting("rack", format!("must be at most {MAX_RACK_BYTES} bytes long")));
    }
    if registration.client_address.as_ref().is_some_and(|(host, _)| host.len() > MAX_HOST_BYTES) {
        let reason = format!("the host must be at most {MAX_HOST_BYTES} bytes long");
        return Err(Error::InvalidConfig { setting: "advertised_address", reason });
    }
    if registration.peer_address.as_ref().is_some_and(|address| address.len() > MAX_PEER_ADDRESS_BYTES) {
        let reason = format!("its address must be at most {MAX_PEER_ADDRESS_BYTES} bytes long");
        return Err(Error::InvalidConfig { setting: "transport", reason });
    }
    if registration.session_timeout.is_zero() {
        return Err(invalid_setting("session_timeout", "must not be zero"));
    }
    if registration.client_only && holds_replicas(image, id) {
        return Err(invalid_setting("client_only", format!("node {id} holds replicas")));
    }
    Ok(())
}

fn holds_replicas(image: &MetadataImage, node: NodeId) -> bool {
    image.count_partitions(&|partition| partition.state.replicas.contains(&node)) > 0
}

pub(super) fn heartbeat(image: &mut MetadataImage, now: MonotonicTime, heartbeat: &Heartbeat) -> ControllerResult {
    let id = heartbeat.node;
    let node = image.node_in_epoch(id, heartbeat.node_epoch)?.clone();
    let status = status_after_heartbeat(&node, heartbeat);
    if status == NodeStatus::ShutDown {
        image.sessions.end(id);
    } else {
        image.sessions.renew(&node.registration, now);
    }
    image.sessions.record_refusals(heartbeat);
    let disk = judge_and_record_disk(image, &node, heartbeat.disk);
    let mut events = if status != node.status {
        set_status(image, &[id], status)
    } else if disk == DiskVerdict::Slow && node.is_active() {
        // Remove the node from each ISR that is large enough without it.
        slow_disks::route_around(image, id, heartbeat.disk)
    } else {
        // Some topics need more replicas once more nodes have joined. Heartbeats serve as the periodic trigger for
        // adding those replicas.
        grow_topics(image)
    };
    let has_stored_registration = heartbeat.stored_version >= node.epoch.metadata_version();
    if has_stored_registration && node.stored_epoch != node.epoch {
        events.push(Event::RegistrationStored { node: id });
    }
    if let Some(quorum_members) = &heartbeat.quorum_members {
        events.extend(forget_departed_clients(image, quorum_members, now));
    }
    let metadata_version = image.version_after(&events);
    let slow_node = image.sessions.slow_node();
    Ok((events, Reply::Heartbeat { is_fenced: status != NodeStatus::Active, metadata_version, disk, slow_node }))
}

/// Decides whether the node's disk is slow compared with those of the other nodes, and stores its speed in the node's
/// session for later comparisons. At most one node of a cluster counts as slow.
fn judge_and_record_disk(image: &mut MetadataImage, node: &NodeImage, reported: DiskSpeed) -> DiskVerdict {
    let Registration { id, client_only, .. } = node.registration;
    let verdict = if client_only { DiskVerdict::Normal } else { slow_disks::judge(image, id, reported) };
    let speed = match (verdict, reported) {
        (DiskVerdict::Slow, _) => DiskSpeed::Slow,
        // A node reports `Slow` once any controller has declared its disk slow. This controller disagrees, so the node
        // must not count as the cluster's slow node.
        (_, DiskSpeed::Slow) => DiskSpeed::Unknown,
        _ => reported,
    };
    image.sessions.set_disk_speed(id, speed);
    verdict
}

/// Returns the events that forget the client-only nodes that have shut down or fallen silent.
fn forget_departed_clients(image: &MetadataImage, quorum_members: &[NodeId], now: MonotonicTime) -> Vec<Event> {
    let mut events = Vec::new();
    for node in image.nodes() {
        let id = node.registration.id;
        let is_needed = !node.registration.client_only || quorum_members.contains(&id);
        let is_present = node.is_active() || image.sessions.live_session_origin(id, now).is_some();
        if !is_needed && !is_present {
            events.push(Event::NodeUnregistered { node: id, directory_id: None });
        }
    }
    events
}

fn status_after_heartbeat(node: &NodeImage, heartbeat: &Heartbeat) -> NodeStatus {
    if heartbeat.shutting_down || node.status == NodeStatus::ShutDown {
        return NodeStatus::ShutDown;
    }
    if heartbeat.wants_fence {
        return NodeStatus::Fenced;
    }
    let has_caught_up = heartbeat.metadata_version >= node.epoch.metadata_version();
    if has_caught_up { NodeStatus::Active } else { node.status }
}

/// Fences all expired nodes in one step, so that none of them is elected to replace another.
pub(super) fn fence_expired(image: &mut MetadataImage, now: MonotonicTime) -> Vec<Event> {
    let mut expired = image.active_nodes();
    expired.retain(|node| image.sessions.must_fence(*node, now));
    image.sessions.end_expired(now);
    if expired.is_empty() { Vec::new() } else { set_status(image, &expired, NodeStatus::Fenced) }
}

/// Returns the events that give `nodes` the new status, and that update the ISRs and leaders to match.
fn set_status(image: &MetadataImage, nodes: &[NodeId], status: NodeStatus) -> Vec<Event> {
    let mut active_nodes = image.active_nodes();
    active_nodes.retain(|node| !nodes.contains(node));
    if status == NodeStatus::Active {
        active_nodes.extend(nodes);
        active_nodes.sort();
    }
    let mut events = Vec::new();
    for &node in nodes {
        events.push(Event::NodeStatusChanged { node, status });
    }
    // `change_partitions` itself adapts the ISRs and leaders to `active_nodes`.
    events.extend(change_partitions(image, &active_nodes, &|_, change| {
        if status == NodeStatus::ShutDown {
            for &node in nodes {
                change.shut_down(node);
            }
        }
    }));
    events
}
