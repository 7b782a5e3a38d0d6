//! Tests for the placement and configuration of topics in a cluster.

use super::cluster::{Cluster, enable_cluster, registration};
use super::*;
use crate::util::collections::SortedSet;

/// Returns, for each node, the number of partitions that list it among their first `positions` replicas. Pass 1 to
/// count preferred leaders, or the replication factor to count all replicas.
fn load(cluster: &Cluster, positions: usize) -> Vec<usize> {
    let partitions = || cluster.image.topics().flat_map(|topic| &topic.partitions);
    let count = |id| partitions().filter(|partition| partition.state.replicas[..positions].contains(&id)).count();
    cluster.image.nodes().map(|node| count(node.registration.id)).collect()
}

/// Creates a cluster with one node per character of `racks`. The character is the node's rack.
fn with_racks(racks: &str) -> Cluster {
    let mut cluster = Cluster::new(0);
    for (node, rack) in (1..).zip(racks.chars()) {
        cluster.join(Registration { rack: Some(rack.to_string()), ..registration(node) });
    }
    cluster
}

#[test]
fn twenty_nodes_share_two_hundred_partitions_equally() {
    for mut cluster in [Cluster::new(20), with_racks("aaaaabbbbbcccccddddd")] {
        cluster.run(create("t", 1, TopicConfig::new().partitions(200))).unwrap();
        assert_eq!((load(&cluster, 1), load(&cluster, 3)), (vec![10; 20], vec![30; 20]));
        cluster.fence(&[1]);
        let moved = cluster.topic().partitions.iter().filter(|partition| partition.state.replicas[0] == NodeId(1));
        let successors: SortedSet<_> = moved.map(|partition| partition.state.leader).collect();
        assert!(successors.len() >= 8, "{successors:?}");
    }
}

#[test]
fn small_topics_and_added_partitions_are_balanced() {
    let mut cluster = Cluster::new(5);
    for topic in 1..=20 {
        cluster.run(create(&format!("t{topic}"), topic, TopicConfig::new())).unwrap();
    }
    assert_eq!(load(&cluster, 1), [4; 5]);
    let first = cluster.image.partition(id(1), 0).cloned();
    for total in 2..=6 {
        cluster.run(Command::AddPartitions { name: "t1".to_owned(), total, assignments: Vec::new() }).unwrap();
    }
    assert_eq!(cluster.image.partition(id(1), 0).cloned(), first);
    assert_eq!(load(&cluster, 1), [5; 5]);
    assert!(load(&cluster, 3).iter().all(|replicas| (14..=16).contains(replicas)));
}

#[test]
fn replicas_cover_as_many_racks_as_possible() {
    for (racks, expected) in [("aabbcc", 3), ("aaaabc", 3), ("aaab", 2), ("aaa", 1)] {
        let mut cluster = with_racks(racks);
        cluster.run(create("t", 1, TopicConfig::new().partitions(17))).unwrap();
        for PartitionImage { state, .. } in &cluster.topic().partitions {
            let used: SortedSet<_> = state.replicas.iter().map(|id| &cluster.node(id.0).registration.rack).collect();
            assert_eq!((state.replicas.len(), used.len()), (3, expected), "{racks}");
        }
    }
}

/// Returns the number of replicas that a plan copies, and the resulting counts of replicas and leaders per node.
fn evaluate(cluster: &Cluster, plan: &Targets) -> (usize, Vec<usize>, Vec<usize>) {
    let nodes = cluster.image.nodes().count();
    let mut copies = 0;
    let mut replicas = vec![0; nodes];
    let mut leaders = vec![0; nodes];
    for (index, PartitionImage { state, .. }) in (0..).zip(&cluster.topic().partitions) {
        let target = plan.get(&("t", index).into()).unwrap_or(&state.replicas);
        leaders[target[0].0 as usize - 1] += 1;
        for node in target {
            copies += usize::from(!state.replicas.contains(node));
            replicas[node.0 as usize - 1] += 1;
        }
    }
    (copies, replicas, leaders)
}

#[test]
fn rebalance_moves_only_the_replicas_that_new_nodes_need() {
    for (old, new) in [(3, 4), (3, 6), (5, 10), (15, 20)] {
        let mut cluster = Cluster::new(old);
        cluster.run(create("t", 1, TopicConfig::new().partitions(60))).unwrap();
        (old + 1..=new).for_each(|node| cluster.join(registration(node)));
        let old = old as usize;
        let new = new as usize;
        // The 60 partitions have 180 replicas.
        let expected = (180 / new * (new - old), vec![180 / new; new], vec![60 / new; new]);
        assert_eq!(evaluate(&cluster, &plan_rebalance(&cluster.image)), expected);
    }
}

#[test]
fn plans_spread_replicas_over_racks() {
    let mut cluster = with_racks("aaa");
    cluster.run(create("t", 1, TopicConfig::new().partitions(12))).unwrap();
    for (node, rack) in [(4, "b"), (5, "b"), (6, "c")] {
        cluster.join(Registration { rack: Some(rack.to_owned()), ..registration(node) });
    }
    assert_eq!(evaluate(&cluster, &plan_rebalance(&cluster.image)), (24, vec![4, 4, 4, 6, 6, 12], vec![2; 6]));

    let mut cluster = with_racks("aabbcc");
    cluster.run(create("t", 1, TopicConfig::new().partitions(12))).unwrap();
    let (copies, replicas, _) = evaluate(&cluster, &plan_drain(&cluster.image, NodeId(1)).unwrap());
    assert_eq!((copies, &replicas[..2]), (load(&cluster, 3)[0], &[0, 12][..]));
}

#[test]
fn cordoned_and_unregistered_nodes_get_no_replicas() {
    let mut cluster = Cluster::new(3);
    cluster.run(Command::CordonNode { node: NodeId(1), is_cordoned: true }).unwrap();
    cluster.replace_directory(1);
    cluster.shut_down(3);
    cluster.run(Command::UnregisterNode { node: NodeId(3) }).unwrap();
    cluster.run(create("t", 1, TopicConfig::new().partitions(4).replication_factor(1))).unwrap();
    assert_eq!(load(&cluster, 1), [0, 4]);
    assert!(plan_rebalance(&cluster.image).is_empty());
}

#[test]
fn defaults_depend_on_the_number_of_data_nodes() {
    // `expected` is (replication factor, minimum ISR size).
    for (nodes, expected) in [(1, (1, 1)), (2, (2, 1)), (3, (3, 2)), (5, (3, 2))] {
        let mut cluster = Cluster::new(nodes);
        cluster.join(Registration { client_only: true, ..registration(9) });
        let error = cluster.run(create("t", 1, TopicConfig::new().replication_factor(nodes + 1))).unwrap_err();
        assert!(matches!(
            error,
            Error::InvalidReplicationFactor { nodes: found, .. } if found == nodes
        ));
        cluster.run(create("t", 1, TopicConfig::new().partitions(9))).unwrap();
        assert_eq!((cluster.topic().replication_factor(), cluster.topic().min_insync_replicas()), expected);
        assert_eq!(load(&cluster, expected.0 as usize).last(), Some(&0));
    }
    let error = Cluster::new(0).run(create("t", 1, TopicConfig::new())).unwrap_err();
    assert!(matches!(error, Error::InvalidReplicationFactor { requested: 1, nodes: 0 }));
}

#[test]
fn fenced_nodes_get_replicas_only_if_needed() {
    for (nodes, expected) in [(3, vec![6, 6, 6]), (4, vec![0, 6, 6, 6])] {
        let mut cluster = Cluster::new(nodes);
        cluster.fence(&[1]);
        cluster.run(create("t", 1, TopicConfig::new().partitions(6))).unwrap();
        assert_eq!(load(&cluster, 3), expected);
        assert!(cluster.topic().partitions.iter().all(|partition| !partition.state.isr.contains(&NodeId(1))));
    }
}

#[test]
fn unset_replica_counts_keep_their_values() {
    let mut cluster = Cluster::with_topic(TopicConfig::new().replication_factor(2).min_insync_replicas(2));
    let reply = cluster.run(ensure("t", 2, TopicConfig::new())).unwrap();
    assert_eq!(reply, Reply::AlreadyExists { id: id(1), differences: Vec::new() });
    cluster.configure(TopicConfig::new().segment_bytes(1 << 20)).unwrap();
    assert_eq!((cluster.topic().replication_factor(), cluster.topic().min_insync_replicas()), (2, 2));
}

#[test]
fn unsupported_settings_are_rejected() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    for (name, config) in [
        ("replication_factor", TopicConfig::new().replication_factor(4)),
        ("min_insync_replicas", TopicConfig::new().min_insync_replicas(4)),
        ("max_message_bytes", TopicConfig::new().max_message_bytes((64 << 20) + 1)),
    ] {
        assert!(cluster.run(create("other", 2, config.clone())).is_err());
        assert!(matches!(cluster.configure(config), Err(Error::InvalidConfig { setting, .. }) if setting == name));
    }
}

#[test]
fn error_names_min_insync_replicas_if_it_exceeds_the_node_count() {
    let result = Cluster::new(3).run(create("t", 1, TopicConfig::new().min_insync_replicas(4)));
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "min_insync_replicas", .. })), "{result:?}");
}

#[test]
fn creation_and_deletion_can_be_retried() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    assert_eq!(cluster.run(create("t", 1, TopicConfig::new())).unwrap(), Reply::Created { id: id(1) });
    assert!(matches!(cluster.run(create("t", 2, TopicConfig::new())), Err(Error::TopicExists { .. })));
    cluster.run(Command::DeleteTopicById { id: id(1) }).unwrap();
    assert!(cluster.image.actions(cluster.now).is_empty());
    for revival in [create("t", 1, TopicConfig::new()), import("t", 3, 1)] {
        assert!(matches!(cluster.run(revival), Err(Error::UnknownTopic { .. })));
    }
    cluster.run(create("t", 2, TopicConfig::new())).unwrap();
    cluster.run(Command::DeleteTopicById { id: id(1) }).unwrap();
    assert_eq!(cluster.topic().id, id(2));
}

#[test]
fn standalone_topics_get_a_higher_leader_epoch_in_the_cluster() {
    let mut cluster = Cluster::default();
    cluster.run(create("t", 1, TopicConfig::new())).unwrap();
    cluster.run(enable_cluster(7)).unwrap();
    cluster.assert_leader_isr_elr(None, &[], &[1]);
    cluster.join(registration(1));
    cluster.run(enable_cluster(0)).unwrap();
    cluster.assert_leader_isr_elr(Some(1), &[1], &[]);
    assert!(cluster.partition().state.leader_epoch.0 > 7 && cluster.partition().unclean_leader_epoch.is_none());
}

#[test]
fn images_share_unchanged_topics() {
    let mut cluster = Cluster::with_topic(TopicConfig::new().replication_factor(2));
    let before = cluster.image.clone();
    cluster.fence(&[3]);
    assert!(std::ptr::eq(before.topic("t").unwrap(), cluster.topic()));
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn events_of_one_command_fit_in_one_metadata_log_entry() {
    let Cluster { mut image, now, .. } = Cluster::new(30);
    let largest = TopicConfig::new().partitions(100_000);
    let error = expect_rejected(&image, create("t", 1, largest.clone().replication_factor(30)));
    assert!(matches!(error, Error::InvalidConfig { setting: "partitions", .. }));
    let mut events = image.decide(now, create("t", 1, largest)).events;
    // The event is largest if all replicas are untrusted, suspect and offline.
    let Event::PartitionsChanged { partitions, .. } = &mut events[1] else { panic!("expected the new partitions") };
    for (_, partition) in partitions {
        partition.untrusted_replicas = std::mem::take(&mut partition.state.isr);
        partition.suspect_replicas.clone_from(&partition.state.replicas);
        partition.offline_replicas.clone_from(&partition.state.replicas);
    }
    assert_eq!(4 + encoded(&events[1]).len() as u64, entry_size::partitions_changed_bytes(100_000, 3));
    assert!(entry_size::partitions_changed_bytes(100_000, 3) < 8 << 20);
}

#[test]
fn most_compact_partitions_stay_within_the_memory_limit_of_decoding() {
    let Cluster { mut image, now, .. } = Cluster::new(1);
    for event in image.decide(now, create("t", 1, TopicConfig::new().partitions(20_000))).events {
        apply(&mut image, &MetadataImage::decode(&encoded(&event)).unwrap());
    }
    let restored = MetadataImage::restore(&image.snapshot()).unwrap();
    assert_eq!(restored.topic("t").unwrap().partitions.len(), 20_000);
}
