//! Reports changes of the cluster metadata as metrics and tracing events.
//!
//! Every node reports status changes of any node, partitions that go offline, and records that an unclean election may
//! have lost. Above the level `debug`, only a partition's leader reports its elections, reassignments and ISR changes.
//! Changes that cancel out between two applied images are not reported.
//!
//! A partition that lacks only replicas whose nodes were closed is reported at the level `info`, so that a clean deploy
//! logs no warning.

use crate::metadata::state_machine::{MetadataImage, NodeStatus, PartitionImage, TopicImage};
use crate::runtime::environment::Environment;
use crate::types::NodeId;
use crate::util::metrics::{self, Metric};
use crate::util::trace::{self, Subject as _};

/// Reports the state of `image`, and its differences from the `previous` image that this node applied.
pub(super) fn report_changes(env: &Environment, previous: &MetadataImage, image: &MetadataImage) {
    let reporter = Reporter { env, node_label: env.node_id().to_string() };
    reporter.report_nodes(previous, image);
    reporter.report_cordons_and_removals(previous, image);
    for topic in image.topics() {
        let old = previous.topic_by_id(topic.id);
        // Images share their unchanged topics, so the same address means that nothing changed.
        if old.is_some_and(|old| std::ptr::eq(old, topic)) {
            continue;
        }
        for (index, partition) in (0..).zip(&topic.partitions) {
            reporter.report_loss(old, topic, index);
            if let Some(old) = previous.partition(topic.id, index) {
                reporter.report_partition(image, topic, index, old, partition);
            }
        }
    }
    if metrics::ENABLED {
        reporter.set_gauges(image);
    }
}

struct Reporter<'a> {
    env: &'a Environment,
    node_label: String,
}

impl Reporter<'_> {
    fn report_nodes(&self, previous: &MetadataImage, image: &MetadataImage) {
        // Version 0 means that `image` is the first one that this node applies, so there are no changes to report.
        if previous.version() == 0 {
            return;
        }
        for node in image.nodes() {
            let id = node.registration.id;
            let old = match previous.node(id) {
                Some(old) => old.status,
                None => NodeStatus::Fenced,
            };
            if old == node.status {
                continue;
            }
            match (old, node.status) {
                (_, NodeStatus::Active) => trace::info!(self.env, "node {id} is active"),
                (_, NodeStatus::ShutDown) => {
                    trace::info!(self.env, "node {id} began a controlled shutdown");
                }
                (NodeStatus::Active, NodeStatus::Fenced) => {
                    trace::warn!(self.env, "node {id} was fenced, because it missed heartbeats or restarted");
                }
                (_, NodeStatus::Fenced) => continue,
            }
            self.count(&metrics::CLUSTER_NODE_CHANGES, status_label(node.status), 1);
        }
    }

    fn report_cordons_and_removals(&self, previous: &MetadataImage, image: &MetadataImage) {
        for id in previous.nodes().map(|node| node.registration.id) {
            let change = if image.node(id).is_none() {
                "unregistered"
            } else {
                match (previous.is_cordoned(id), image.is_cordoned(id)) {
                    (false, true) => "cordoned",
                    (true, false) => "uncordoned",
                    _ => continue,
                }
            };
            trace::info!(self.env, "node {id} was {change}");
        }
    }

    fn report_loss(&self, old: Option<&TopicImage>, topic: &TopicImage, index: u32) {
        let loss = topic.unacknowledged_loss(index);
        let old_loss = old.and_then(|old| old.unacknowledged_loss(index));
        if loss == old_loss {
            return;
        }
        let Some((epoch, report)) = loss else { return };
        let offsets = match (report.first_offset, report.end_offset) {
            (Some(first), Some(end)) => format!("at offsets {first}..{end}"),
            (Some(first), None) => format!("from offset {first}"),
            (None, _) => "at the end of its log".to_owned(),
        };
        trace::error!(
            self.env,
            topic = &topic.name,
            index = index,
            "{}-{index} may have lost committed records {offsets} before leader epoch {epoch}",
            topic.name
        );
    }

    fn report_partition(
        &self,
        image: &MetadataImage,
        topic: &TopicImage,
        index: u32,
        old: &PartitionImage,
        new: &PartitionImage,
    ) {
        let name = &topic.name;
        let subject = self.env.event_fields().topic(name).index(index);
        let before = &old.state;
        let after = &new.state;
        let lacks_only_closed_nodes =
            || after.replicas.iter().all(|id| after.isr.contains(id) || image.has_shut_down(*id));
        if before.leader.is_some() && after.leader.is_none() {
            let eligible = ids(&after.eligible_leaders);
            if lacks_only_closed_nodes() {
                trace::info!(subject, "{name}-{index} is offline until one of the nodes {eligible:?} has restarted");
            } else {
                trace::error!(subject, "{name}-{index} is offline; its eligible leaders are {eligible:?}");
            }
        }
        if let Some(leader) = after.leader
            && leader != self.env.node_id()
            && before.leader != after.leader
        {
            trace::debug!(subject, "node {leader} leads {name}-{index} in epoch {}", after.leader_epoch);
        }
        // Only the leader reports the remaining kinds of change, so that each is reported once in the cluster.
        if after.leader != Some(self.env.node_id()) || before == after {
            return;
        }
        let has_reassignment_changed = old.reassignment != new.reassignment;
        if has_reassignment_changed && new.reassignment.is_some() {
            trace::info!(subject, "reassigning {name}-{index} to {:?}", ids(new.target_replicas()));
        } else if has_reassignment_changed || before.replicas != after.replicas {
            trace::info!(
                subject,
                "the reassignment of {name}-{index} ended with the replicas {:?}",
                ids(&after.replicas)
            );
        }
        let is_unclean = old.unclean_leader_epoch != new.unclean_leader_epoch;
        let election = || format!("became the leader of {name}-{index} in epoch {}", after.leader_epoch);
        if is_unclean {
            trace::warn!(subject, "{}, in an unclean election", election());
            self.count(&metrics::CLUSTER_ELECTIONS, "unclean", 1);
        } else if before.leader != after.leader {
            trace::info!(subject, "{}", election());
            self.count(&metrics::CLUSTER_ELECTIONS, "clean", 1);
        }
        if before.isr != after.isr {
            let change =
                || format!("the ISR of {name}-{index} changed from {:?} to {:?}", ids(&before.isr), ids(&after.isr));
            if topic.is_under_min_isr(new) && !lacks_only_closed_nodes() {
                trace::warn!(subject, "{}, which is too small to commit records", change());
            } else {
                trace::info!(subject, "{}", change());
            }
            let has_shrunk = before.isr.iter().any(|id| !after.isr.contains(id));
            let has_expanded = after.isr.iter().any(|id| !before.isr.contains(id));
            self.count(&metrics::CLUSTER_ISR_CHANGES, "shrink", has_shrunk.into());
            self.count(&metrics::CLUSTER_ISR_CHANGES, "expand", has_expanded.into());
        }
    }

    fn set_gauges(&self, image: &MetadataImage) {
        let set = |metric: &Metric, label, count: usize| {
            metric.set(&[&self.node_label, label], metrics::to_f64(count as u64));
        };
        for status in [NodeStatus::Active, NodeStatus::Fenced, NodeStatus::ShutDown] {
            let count = image.nodes().filter(|node| node.status == status).count();
            set(&metrics::CLUSTER_NODES, status_label(status), count);
        }
        let mut under_replicated = 0;
        let mut under_min_isr = 0;
        let mut offline = 0;
        let mut possible_loss = 0;
        let mut leaders = 0;
        let mut replicas = 0;
        for topic in image.topics() {
            // A restored topic counts as under-replicated until it has as many replicas as the original had.
            let awaits_replicas = image.awaited_replicas(topic).is_some();
            for (index, partition) in (0..).zip(&topic.partitions) {
                under_replicated += usize::from(awaits_replicas || partition.is_under_replicated());
                under_min_isr += usize::from(topic.is_under_min_isr(partition));
                offline += usize::from(partition.state.leader.is_none());
                possible_loss += usize::from(topic.unacknowledged_loss(index).is_some());
                leaders += usize::from(partition.state.leader == Some(self.env.node_id()));
                replicas += usize::from(partition.state.replicas.contains(&self.env.node_id()));
            }
        }
        set(&metrics::CLUSTER_PARTITIONS, "under_replicated", under_replicated);
        set(&metrics::CLUSTER_PARTITIONS, "under_min_isr", under_min_isr);
        set(&metrics::CLUSTER_PARTITIONS, "offline", offline);
        set(&metrics::CLUSTER_PARTITIONS, "possible_loss", possible_loss);
        set(&metrics::CLUSTER_PARTITIONS, "reassigning", image.reassignment_count());
        set(&metrics::CLUSTER_REPLICAS, "leader", leaders);
        set(&metrics::CLUSTER_REPLICAS, "follower", replicas - leaders);
        metrics::CLUSTER_METADATA_VERSION.set(&[&self.node_label], metrics::to_f64(image.version()));
    }

    fn count(&self, metric: &Metric, label: &str, events: u64) {
        metric.increment(&[&self.node_label, label], events);
    }
}

const fn status_label(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Active => "active",
        NodeStatus::Fenced => "fenced",
        NodeStatus::ShutDown => "shut_down",
    }
}

fn ids(nodes: &[NodeId]) -> Vec<u32> {
    nodes.iter().map(|node| node.0).collect()
}
