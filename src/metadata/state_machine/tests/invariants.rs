//! Checks a cluster's metadata under random commands and corrupt input.

use super::cluster::{Cluster, raw_ids, registration};
use super::*;
use crate::storage::checkpoint::framed;
use crate::types::PartitionState;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::random::Random;

const NODES: u32 = 4;

/// A model of one partition whose replicas may act on arbitrarily stale metadata.
struct Model {
    cluster: Cluster,
    random: Random,
    /// The partition and the minimum ISR size that each node last saw.
    views: SortedMap<u32, (PartitionImage, u32)>,
    /// The replicas that have every committed record.
    complete_replicas: SortedSet<u32>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut cluster = Cluster::new(NODES);
        // In this model, a power loss can take committed records.
        cluster
            .run(create(
                "t",
                1,
                TopicConfig::new().durability(crate::config::Durability::Auto).replication_factor(NODES),
            ))
            .unwrap();
        Self {
            cluster,
            random: Random::seeded(seed),
            views: SortedMap::new(),
            complete_replicas: (1..=NODES).collect(),
        }
    }

    /// Performs one random action. The width of each range is the action's weight.
    fn step(&mut self) {
        let node = u32::try_from(self.random.below(NODES.into())).unwrap() + 1;
        let leader = self.cluster.partition().last_known_leader.0;
        let view = (self.cluster.partition().clone(), self.cluster.topic().min_insync_replicas());
        match self.random.below(36) {
            0 => self.cluster.fence(&[node]),
            1 => self.cluster.shut_down(node),
            2 | 3 => self.cluster.restart(node),
            4 => self.lose_data(node),
            5 => self.cluster.reload(),
            6 => {
                self.cluster.run(Command::ElectPreferredLeaders { partitions: None }).unwrap();
            }
            7 | 8 => {
                // The random node id doubles as a random minimum ISR size.
                let result = self.cluster.configure(TopicConfig::new().min_insync_replicas(node));
                let partition = self.cluster.partition();
                assert_eq!(
                    result.is_ok(),
                    node as usize <= partition.assigned_replicas().len().min(partition.target_replicas().len())
                );
            }
            9..=11 => self.cluster.heartbeat(node),
            12..=16 => {
                self.views.insert(leader, view);
            }
            24..=27 => self.reassign(),
            28 => {
                self.views.remove(&node);
                self.cluster.restart_after_crash(node);
            }
            29..=31 => self.compare_logs(),
            32.. => self.cluster.confirm_removal(),
            _ => self.change_isr(leader, node),
        }
    }

    /// Requests an election, in which the replicas that have every committed record report the longest logs.
    fn compare_logs(&mut self) {
        let describe = |node: u32| (node, 0, 1 + u64::from(self.complete_replicas.contains(&node)));
        let logs: Vec<_> = (1..=NODES).map(describe).collect();
        self.cluster.compare_logs(&logs);
    }

    /// Requests a random target, or a cancellation. The controller may reject either.
    fn reassign(&mut self) {
        let mut target = Vec::new();
        for node in (1..=NODES).rev() {
            if !self.random.one_in(3) {
                target.push(NodeId(node));
            }
        }
        let request = if self.random.one_in(3) { None } else { Some(target) };
        // A rejection changes nothing, so the model does not depend on the result.
        let _ = self.cluster.reassign(request);
    }

    /// Makes `node` lose records, and tells the controller through a new registration or a replica report.
    fn lose_data(&mut self, node: u32) {
        self.complete_replicas.remove(&node);
        self.views.remove(&node);
        match self.random.below(3) {
            0 => self.cluster.restart_after_power_loss(node),
            1 => self.cluster.replace_directory(node),
            _ => {
                let condition =
                    if self.random.one_in(2) { ReplicaCondition::Offline } else { ReplicaCondition::Incomplete };
                self.cluster.report(node, condition);
            }
        }
    }

    /// Asks to remove `follower` from the ISR if the leader's view has it as a member, and otherwise to add it. The
    /// reply updates the leader's view of the partition state, but not of the minimum ISR size.
    fn change_isr(&mut self, leader: u32, follower: u32) {
        let Some((view, _)) = self.views.get_mut(&leader) else { return };
        let isr: Vec<_> =
            (1..=NODES).filter(|node| view.state.isr.contains(&NodeId(*node)) != (*node == follower)).collect();
        let PartitionState { leader_epoch, partition_epoch, .. } = view.state;
        let change = IsrChange { leader_epoch, partition_epoch, ..self.cluster.proposal(&isr) };
        let result = self.cluster.alter(leader, change);
        if result.is_ok() {
            *view = self.cluster.partition().clone();
            self.complete_replicas.insert(follower);
            // The ISR now fetches from this leader, so former leaders can no longer commit records. Forget their views.
            self.views.retain(|node, _| *node == leader);
        }
    }

    /// Lets every node that considers itself the leader commit a record. Only the members of the ISR in that node's
    /// view receive the record.
    fn commit(&mut self) {
        for (node, (partition, min_isr)) in &self.views {
            let view = &partition.state;
            let has_other_candidates = partition.candidates() != view.isr;
            if view.leader == Some(NodeId(*node)) && !has_other_candidates && view.isr.len() >= *min_isr as usize {
                self.complete_replicas.retain(|replica| view.isr.contains(&NodeId(*replica)));
            }
        }
    }
}

#[test]
fn clean_elections_never_lose_committed_records() {
    for seed in (0..100).step_by(crate::util::fault_stride()) {
        let mut model = Model::new(seed);
        for _ in 0..200 {
            let before = model.cluster.partition().clone();
            model.step();
            let after = model.cluster.partition().clone();
            let old = &before.state;
            let new = &after.state;
            if after.unclean_leader_epoch != before.unclean_leader_epoch {
                assert!(old.isr.len() + old.eligible_leaders.len() <= 1, "seed {seed}: {before:?}");
                model.complete_replicas = SortedSet::from([after.last_known_leader.0]);
                model.views.clear();
            }
            model.complete_replicas.retain(|node| new.replicas.contains(&NodeId(*node)));
            model.commit();
            let electable = [raw_ids(&new.isr), raw_ids(&new.eligible_leaders)].concat();
            let is_active = |node: &NodeId| model.cluster.node(node.0).is_active();
            let invariants = [
                electable.iter().all(|node| model.complete_replicas.contains(node)),
                new.isr.iter().all(is_active),
                new.leader.is_some() || !new.eligible_leaders.iter().any(is_active),
                (new.leader == old.leader && new.replicas == old.replicas) || new.leader_epoch > old.leader_epoch,
                after == before || new.partition_epoch > old.partition_epoch,
            ];
            assert_eq!(invariants, [true; 5], "seed {seed}: {before:?} became {after:?}");
        }
    }
}

#[test]
fn corrupt_cluster_metadata_never_panics() {
    let mut cluster = Cluster::with_topic(TopicConfig::new());
    cluster.join(Registration {
        rack: Some("a".to_owned()),
        client_address: Some(("host".to_owned(), 9092)),
        peer_address: Some("host:7400".to_owned()),
        ..registration(4)
    });
    cluster.reassign(Some([4, 2, 3].map(NodeId).to_vec())).unwrap();
    cluster.report(2, ReplicaCondition::Offline);
    cluster.shut_down(1);
    let corruptions = |bytes: &[u8], index: usize| {
        [0x01, 0x02, 0x80].map(|bit| [&bytes[..index], &[bytes[index] ^ bit], &bytes[index + 1..]].concat())
    };
    for bytes in cluster.events.iter().map(encoded) {
        for index in 0..bytes.len() {
            assert!(MetadataImage::decode(&bytes[..index]).is_err());
            for event in corruptions(&bytes, index).iter().flat_map(|bytes| MetadataImage::decode(bytes)) {
                apply(&mut cluster.image.clone(), &event);
                assert_eq!(MetadataImage::decode(&encoded(&event)), Ok(event));
            }
        }
    }
    let content = cluster.image.snapshot().split_off(FRAME_HEADER_BYTES);
    let restore = |content: &[u8]| MetadataImage::restore(&framed::frame(4, content));
    for index in 0..content.len() {
        assert!(restore(&content[..index]).is_err());
        for image in corruptions(&content, index).iter().flat_map(|content| restore(content)) {
            assert_eq!(MetadataImage::restore(&image.snapshot()), Ok(image));
        }
    }
}
