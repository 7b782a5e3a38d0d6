//! Tests for ISR changes, eligible leader replicas and elections.

use super::cluster::{Cluster, raw_ids, registration};
use super::*;
use crate::config::Durability;
use crate::types::LeaderEpoch;

#[test]
fn leadership_fails_over_and_returns_to_the_preferred_replica() {
    let mut cluster = Cluster::with_topic(TopicConfig::new().partitions(3));
    // Returns (leader, leader epoch, ISR) for each partition.
    let layout = |cluster: &Cluster| -> Vec<_> {
        let states = cluster.topic().partitions.iter().map(|partition| &partition.state);
        states.map(|state| (state.leader.unwrap().0, state.leader_epoch.0, raw_ids(&state.isr))).collect()
    };
    assert_eq!(layout(&cluster), [(1, 0, vec![1, 2, 3]), (2, 0, vec![2, 3, 1]), (3, 0, vec![3, 1, 2])]);
    cluster.fence(&[1]);
    assert_eq!(layout(&cluster), [(2, 1, vec![2, 3]), (2, 0, vec![2, 3]), (3, 0, vec![3, 2])]);
    cluster.restart(1);
    assert_eq!(
        cluster.run(Command::ElectPreferredLeaders { partitions: None }).unwrap(),
        Reply::LeadersElected { count: 0 }
    );
    cluster.set_isr(&[2, 3, 1]);
    cluster.assert_leader_isr_elr(Some(2), &[1, 2, 3], &[]);
    assert_eq!(
        cluster.run(Command::ElectPreferredLeaders { partitions: None }).unwrap(),
        Reply::LeadersElected { count: 1 }
    );
    assert_eq!(layout(&cluster)[0], (1, 2, vec![1, 2, 3]));
}

#[test]
fn invalid_isr_changes_are_rejected() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.join(registration(4));
    cluster.fence(&[1]);
    let valid = || cluster.proposal(&[2]);
    // Each case is (sender, change, expected rejection).
    let cases = [
        (2, IsrChange { topic_id: id(2), ..valid() }, IsrRejection::UnknownPartition),
        (2, IsrChange { partition: 1, ..valid() }, IsrRejection::UnknownPartition),
        (
            1,
            IsrChange { leader_epoch: LeaderEpoch(0), ..valid() },
            IsrRejection::FencedLeaderEpoch { current: LeaderEpoch(1) },
        ),
        (
            2,
            IsrChange { leader_epoch: LeaderEpoch(2), ..valid() },
            IsrRejection::UnknownLeaderEpoch { current: LeaderEpoch(1) },
        ),
        (2, IsrChange { partition_epoch: 0, ..cluster.proposal(&[1, 2]) }, IsrRejection::InvalidUpdateVersion),
        (2, IsrChange { partition_epoch: 2, ..valid() }, IsrRejection::InvalidUpdateVersion),
        (3, cluster.proposal(&[2, 3]), IsrRejection::InvalidRequest),
        (2, cluster.proposal(&[3]), IsrRejection::InvalidRequest),
        (2, cluster.proposal(&[2, 2]), IsrRejection::InvalidRequest),
        (2, cluster.proposal(&[2, 4]), IsrRejection::InvalidRequest),
        (2, cluster.proposal(&[1, 2]), IsrRejection::IneligibleReplica(NodeId(1))),
    ];
    for (sender, change, rejection) in cases {
        assert_eq!(cluster.alter(sender, change), Err(rejection));
    }
}

#[test]
fn batched_changes_are_decided_in_order() {
    let mut cluster = Cluster::with_topic(TopicConfig::new().partitions(4));
    let shrink = cluster.proposal(&[1]);
    // The first change keeps the ISR but still bumps the partition epoch, so the second change is stale.
    let changes = vec![cluster.proposal(&[1, 2, 3]), shrink.clone(), IsrChange { partition: 3, ..shrink }];
    let reply = cluster.run(Command::AlterPartition { node: NodeId(1), node_epoch: cluster.node(1).epoch, changes });
    let state = |index: usize| Ok(cluster.topic().partitions[index].state.clone());
    let results = vec![state(0), Err(IsrRejection::InvalidUpdateVersion), state(3)];
    assert_eq!(reply.unwrap(), Reply::PartitionsAltered { results });
}

#[test]
fn delayed_isr_change_cannot_add_a_replica_that_lost_data() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.set_isr(&[1, 2]);
    let mut delayed = cluster.proposal(&[1, 2, 3]);
    cluster.restart_after_power_loss(3);
    assert_eq!(cluster.alter(1, delayed.clone()), Err(IsrRejection::IneligibleReplica(NodeId(3))));
    delayed.isr[2].1 = None; // Omit the node epoch of node 3.
    assert_eq!(cluster.alter(1, delayed), Err(IsrRejection::IneligibleReplica(NodeId(3))));

    let delayed = cluster.proposal(&[1, 2, 3]);
    cluster.report(3, ReplicaCondition::Incomplete);
    assert_eq!(cluster.alter(1, delayed), Err(IsrRejection::FencedLeaderEpoch { current: LeaderEpoch(1) }));
}

/// Returns a cluster whose partition has no leader, because nodes 3, 2 and 1 were fenced in that order.
fn offline_partition() -> Cluster {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.fence(&[3]);
    cluster.assert_leader_isr_elr(Some(1), &[1, 2], &[3]);
    cluster.confirm_removal();
    cluster.assert_leader_isr_elr(Some(1), &[1, 2], &[]);
    cluster.fence(&[2]);
    cluster.assert_leader_isr_elr(Some(1), &[1], &[2]);
    cluster.fence(&[1]);
    cluster.assert_leader_isr_elr(None, &[], &[1, 2]);
    cluster
}

#[test]
fn eligible_replica_is_elected_when_the_last_leader_lost_data() {
    let mut cluster = offline_partition();
    cluster.restart(3);
    cluster.restart_after_power_loss(1);
    cluster.assert_leader_isr_elr(None, &[], &[2]);
    cluster.restart(2);
    cluster.assert_leader_isr_elr(Some(2), &[2], &[]);
    assert_eq!(cluster.partition().unclean_leader_epoch, None);
}

#[test]
fn replicas_stay_eligible_until_the_isr_reaches_its_minimum() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.fence(&[1, 2, 3]);
    cluster.assert_leader_isr_elr(None, &[], &[1, 2, 3]);
    cluster.heartbeat(3);
    cluster.heartbeat(2);
    cluster.assert_leader_isr_elr(Some(3), &[3], &[1, 2]);
    cluster.set_isr(&[2, 3]);
    cluster.assert_leader_isr_elr(Some(3), &[2, 3], &[]);
}

#[test]
fn only_a_clean_shutdown_of_the_latest_registration_is_trusted() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    let old_copy = cluster.clean_run(1);
    cluster.fence(&[1, 2, 3]);
    cluster.restart(1);
    cluster.assert_leader_isr_elr(Some(1), &[1], &[2, 3]);
    cluster.fence(&[1]);
    cluster.register_again(1, old_copy);
    cluster.restart_after_crash(2);
    cluster.assert_leader_isr_elr(None, &[], &[3]);
    assert_eq!(raw_ids(&cluster.partition().untrusted_replicas), [1, 2]);
    assert_eq!(raw_ids(&cluster.partition().suspect_replicas), [1]);
}

#[test]
fn election_waits_for_min_isr_candidates_and_ranks_by_epoch_before_offset() {
    let mut cluster = offline_partition();
    cluster.restart(3);
    cluster.restart_after_crash(1);
    // Node 3 is no candidate, because the ISR had its minimum size without it.
    cluster.compare_logs(&[(1, 0, 9), (3, 0, 9)]);
    cluster.assert_leader_isr_elr(None, &[], &[2]);
    cluster.restart_after_crash(2);
    cluster.compare_logs(&[(1, 0, 9), (2, 1, 5), (3, 0, 9)]);
    cluster.assert_leader_isr_elr(Some(2), &[2], &[]);
    assert_eq!(cluster.partition().unclean_leader_epoch, None);
    assert_eq!(raw_ids(&cluster.partition().untrusted_replicas), [1]);
    cluster.set_isr(&[2, 3]);
    assert_eq!(cluster.partition().untrusted_replicas, []);
}

#[test]
fn election_is_unclean_once_every_candidate_shows_signs_of_loss() {
    let mut cluster = Cluster::with_topic(TopicConfig::new().durability(Durability::Auto));
    cluster.fence(&[1, 2, 3]);
    cluster.restart_after_power_loss(1);
    cluster.restart_after_power_loss(2);
    cluster.compare_logs(&[(1, 0, 4), (2, 0, 5)]);
    cluster.assert_leader_isr_elr(None, &[], &[3]);
    cluster.restart_after_power_loss(3);
    cluster.compare_logs(&[(1, 0, 4), (2, 0, 5), (3, 0, 3)]);
    cluster.assert_leader_isr_elr(Some(2), &[2], &[]);
    assert_eq!(cluster.partition().unclean_leader_epoch, Some(cluster.partition().state.leader_epoch));
}

#[test]
fn empty_directory_is_not_elected_over_replicas_with_data() {
    let mut cluster = offline_partition();
    cluster.replace_directory(1);
    cluster.replace_directory(2);
    cluster.compare_logs(&[(1, -1, 0), (2, -1, 0)]);
    cluster.assert_leader_isr_elr(None, &[], &[]);
    cluster.restart(3);
    cluster.compare_logs(&[(1, -1, 0), (2, -1, 0), (3, 0, 1)]);
    cluster.assert_leader_isr_elr(Some(3), &[3], &[]);
    assert!(cluster.partition().unclean_leader_epoch.is_some());
}

#[test]
fn power_loss_is_no_sign_of_loss_if_the_topic_always_synced() {
    let synced = TopicConfig::new().durability(Durability::Sync);
    let mut cluster = Cluster::with_topic(synced.clone());
    cluster.fence(&[1, 2, 3]);
    cluster.restart_after_power_loss(2);
    cluster.assert_leader_isr_elr(None, &[], &[1, 3]);
    assert_eq!(cluster.partition().suspect_replicas, []);
    cluster.replace_directory(3);
    cluster.configure(TopicConfig::new().durability(Durability::Auto)).unwrap();
    cluster.configure(synced).unwrap();
    cluster.restart_after_power_loss(1);
    assert_eq!(raw_ids(&cluster.partition().suspect_replicas), [1, 3]);
}

#[test]
fn lower_min_isr_clears_eligible_leaders_once_records_can_commit() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.set_isr(&[1]);
    cluster.assert_leader_isr_elr(Some(1), &[1], &[2, 3]);
    cluster.configure(TopicConfig::new().min_insync_replicas(1)).unwrap();
    cluster.confirm_removal();
    cluster.assert_leader_isr_elr(Some(1), &[1], &[]);

    let mut cluster = offline_partition();
    cluster.configure(TopicConfig::new().min_insync_replicas(1)).unwrap();
    cluster.assert_leader_isr_elr(None, &[], &[1, 2]);
    cluster.heartbeat(2);
    cluster.confirm_removal();
    cluster.assert_leader_isr_elr(Some(2), &[2], &[]);
}

#[test]
fn leader_cannot_shrink_the_isr_before_it_sees_a_higher_min_isr() {
    let mut cluster = Cluster::with_topic(TopicConfig::new().min_insync_replicas(1));
    let shrink = cluster.proposal(&[1]);
    cluster.configure(TopicConfig::new().min_insync_replicas(2)).unwrap();
    assert_eq!(cluster.alter(1, shrink), Err(IsrRejection::InvalidUpdateVersion));
}

#[test]
fn failed_replica_resigns_and_rejoins_once_it_is_online() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.set_isr(&[1]);
    cluster.report(2, ReplicaCondition::Offline);
    cluster.assert_leader_isr_elr(Some(1), &[1], &[3]);
    cluster.report(1, ReplicaCondition::Offline);
    cluster.assert_leader_isr_elr(Some(3), &[3], &[]);
    assert_eq!(cluster.alter(3, cluster.proposal(&[1, 3])), Err(IsrRejection::IneligibleReplica(NodeId(1))));
    cluster.report(1, ReplicaCondition::Incomplete);
    cluster.restart(2);
    cluster.set_isr(&[1, 2, 3]);
    assert_eq!(cluster.partition().unclean_leader_epoch, None);
}

#[test]
fn sole_replica_leads_again_after_a_failure() {
    let mut cluster = Cluster::with_topic(TopicConfig::new().replication_factor(1));
    cluster.report(2, ReplicaCondition::Offline); // Not a replica.
    cluster.report(1, ReplicaCondition::Offline);
    cluster.assert_leader_isr_elr(None, &[], &[]);
    for epoch in [2, 3] {
        cluster.report(1, ReplicaCondition::Incomplete);
        cluster.assert_leader_isr_elr(Some(1), &[1], &[]);
        assert_eq!(cluster.partition().unclean_leader_epoch, Some(LeaderEpoch(epoch)));
    }
}
