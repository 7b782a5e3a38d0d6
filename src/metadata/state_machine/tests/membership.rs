//! Tests for registration, heartbeats and fencing.

use super::cluster::{Cluster, SESSION_TIMEOUT, registration};
use super::*;
use crate::error::OtherError;
use crate::ids::{DirectoryId, IncarnationId, NodeEpoch};
use crate::types::LeaderEpoch;

#[test]
fn node_is_fenced_until_it_has_caught_up() {
    let mut cluster = Cluster::new(0);
    assert_eq!(cluster.register(registration(1)).unwrap(), Reply::Registered { node_epoch: NodeEpoch(2) });
    // The node has caught up once its metadata version (the second argument) reaches its node epoch.
    assert_eq!(
        cluster.send_heartbeat(1, 1, /* shutting_down */ false),
        Reply::Heartbeat { is_fenced: true, metadata_version: 2, disk: DiskVerdict::Normal, slow_node: None }
    );
    assert_eq!(
        cluster.send_heartbeat(1, 2, /* shutting_down */ false),
        Reply::Heartbeat { is_fenced: false, metadata_version: 4, disk: DiskVerdict::Normal, slow_node: None }
    );
    // Delayed duplicates change nothing.
    assert_eq!(cluster.register(registration(1)).unwrap(), Reply::Registered { node_epoch: NodeEpoch(2) });
    assert_eq!(
        cluster.send_heartbeat(1, 1, /* shutting_down */ false),
        Reply::Heartbeat { is_fenced: false, metadata_version: 4, disk: DiskVerdict::Normal, slow_node: None }
    );
}

#[test]
fn duplicate_node_id_is_rejected_while_the_session_is_live() {
    let mut cluster = Cluster::new(1);
    let other =
        Registration { incarnation_id: IncarnationId([9; 16]), directory_id: DirectoryId([9; 16]), ..registration(1) };
    assert!(matches!(cluster.register(other.clone()), Err(Error::DuplicateNodeId { node: NodeId(1) })));
    cluster.reload();
    // A new controller does not know whether the registered node is still running, so the error is retriable.
    assert_eq!(cluster.register(other.clone()).unwrap_err().kind(), crate::error::ErrorKind::Retriable);
    cluster.send_heartbeat(1, 2, /* shutting_down */ false);
    assert!(matches!(cluster.register(other.clone()), Err(Error::DuplicateNodeId { .. })));
    cluster.advance(SESSION_TIMEOUT);
    cluster.register(other).unwrap();
}

#[test]
fn restart_triggers_an_election_before_the_session_expires() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.restart(1);
    cluster.assert_leader_isr_elr(Some(2), &[2, 3], &[1]);
    assert_eq!(cluster.partition().state.leader_epoch, LeaderEpoch(1));

    let mut cluster = Cluster::with_topic(TopicConfig::new().replication_factor(1));
    cluster.restart(1);
    cluster.assert_leader_isr_elr(Some(1), &[1], &[]);
    assert_eq!(cluster.partition().state.leader_epoch, LeaderEpoch(2));
}

#[test]
fn stale_and_future_node_epochs_are_rejected() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    let stale = cluster.node(1).epoch;
    cluster.restart(1);
    for (node, node_epoch) in [(NodeId(1), stale), (NodeId(1), NodeEpoch(u64::MAX)), (NodeId(9), stale)] {
        for command in [
            Command::Heartbeat(Heartbeat { node, node_epoch, shutting_down: true, ..Heartbeat::default() }),
            Command::AlterPartition { node, node_epoch, changes: vec![cluster.proposal(&[1])] },
            Command::ReportReplicas { node, node_epoch, reports: Vec::new() },
        ] {
            assert!(matches!(cluster.run(command), Err(Error::Other(OtherError::StaleNodeEpoch { .. }))));
        }
    }
}

#[test]
fn sessions_restart_on_load_and_expire_at_the_deadline() {
    let mut cluster = Cluster::new(1);
    cluster.advance(SESSION_TIMEOUT * 10);
    cluster.reload();
    assert_eq!(cluster.image.deadline(), Some(cluster.now.monotonic.after(SESSION_TIMEOUT)));
    for status in [NodeStatus::Active, NodeStatus::Fenced] {
        cluster.advance(SESSION_TIMEOUT / 2);
        cluster.run(Command::FenceExpiredNodes).unwrap();
        assert_eq!(cluster.node(1).status, status);
    }
    assert_eq!(cluster.image.deadline(), None);
    cluster.heartbeat(1);
    assert!(cluster.node(1).is_active());
}

#[test]
fn shutdown_moves_leaderships_and_is_not_undone_by_a_delayed_heartbeat() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.shut_down(1);
    cluster.assert_leader_isr_elr(Some(2), &[2, 3], &[]);
    cluster.heartbeat(1);
    assert_eq!(cluster.node(1).status, NodeStatus::ShutDown);
    // Another directory can take over the node id without waiting for the session to expire.
    cluster.join(Registration {
        incarnation_id: IncarnationId([9; 16]),
        directory_id: DirectoryId([9; 16]),
        ..registration(1)
    });
    assert!(cluster.node(1).is_active());
}

#[test]
fn invalid_registrations_are_rejected() {
    assert!(matches!(Cluster::default().register(registration(1)), Err(Error::InvalidConfig { .. })));
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    for (name, invalid) in [
        ("client_only", Registration { client_only: true, ..registration(1) }),
        ("rack", Registration { rack: Some("r".repeat(256)), ..registration(4) }),
        ("session_timeout", Registration { session_timeout: std::time::Duration::ZERO, ..registration(4) }),
    ] {
        assert!(matches!(cluster.register(invalid), Err(Error::InvalidConfig { setting, .. }) if setting == name));
    }
}

#[test]
fn node_at_a_new_address_waits_until_no_node_is_only_presumed_to_run() {
    let with_peer_address =
        |node, host: &str| Registration { peer_address: Some(host.to_owned()), ..registration(node) };
    let with_client_address =
        |node, host: &str| Registration { client_address: Some((host.to_owned(), 9092)), ..registration(node) };
    for at in [with_peer_address, with_client_address] {
        let mut cluster = Cluster::new(0);
        for node in 1..=3 {
            cluster.join(at(node, "production"));
        }
        cluster.reload();
        for node in [1, 4] {
            let result = cluster.register(at(node, "staging"));
            assert!(matches!(result, Err(Error::Other(OtherError::NodeUnavailable { .. }))), "{result:?}");
        }
        // A node that keeps its address does not wait.
        cluster.restart(2);
        cluster.fence(&[3]);
        cluster.register(at(1, "staging")).unwrap();
    }
}
