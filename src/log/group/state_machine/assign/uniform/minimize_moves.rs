//! Undoes unnecessary partition moves after balancing.
//!
//! If the members have different subscriptions, balancing can move more partitions than necessary. A member's *load* is
//! its partition count, and a *class* is a set of topics with the same subscribers. The graph below has a node for each
//! member, each class and each load. The cost of an edge is the change in the number of moved partitions, so a cycle
//! with a negative cost is a way to move fewer partitions. The load nodes let a cycle swap the loads of two members,
//! which leaves the balance unchanged:
//!
//! ```text
//!  edge                  cost     meaning
//!  member ──► member     −1       a partition returns to its previous owner
//!  member ──► class      0 or 1   the member releases a partition (0 if it has already moved)
//!  class  ──► member     0        a subscriber receives that partition
//!  member ──► load n     0        a member with n partitions gains one
//!  load n ──► member     0        a member with n + 1 partitions loses one
//! ```
//!
//! If there is no negative cycle, no equally balanced assignment moves fewer partitions.

use super::Plan;

/// A graph edge. `partition` is set if the edge moves one specific partition.
#[derive(Clone, Copy, Debug)]
struct Edge {
    from: usize,
    to: usize,
    cost: i64,
    partition: Option<usize>,
}

impl Plan {
    pub(in super::super) fn minimize_moves(&mut self) {
        // With identical subscriptions, balancing has moved only the surplus partitions.
        if self.classes.len() < 2 {
            return;
        }
        while let Some(cycle) = self.find_negative_cycle() {
            let member_count = self.load.len();
            let class_nodes = member_count..member_count + self.classes.len();
            // Choose all partitions before moving any, because the cycle was found in the current assignment.
            let mut transfers = Vec::new();
            for (index, edge) in cycle.iter().enumerate() {
                let next = cycle[(index + 1) % cycle.len()];
                if let Some(partition) = edge.partition {
                    transfers.push((partition, edge.to));
                } else if class_nodes.contains(&edge.to) {
                    let class = edge.to - member_count;
                    if let Some(partition) = self.pick_for_transfer(edge.from, class, next.to) {
                        transfers.push((partition, next.to));
                    }
                }
            }
            for (partition, to) in transfers {
                self.set_owner(partition, to);
            }
        }
    }

    /// Returns the edges of a negative cycle in order, using Bellman-Ford with every node as a source.
    fn find_negative_cycle(&mut self) -> Option<Vec<Edge>> {
        let edges = self.edges();
        let node_count = edges.iter().map(|edge| edge.from.max(edge.to) + 1).max()?;
        if edges.iter().all(|edge| edge.cost >= 0) {
            return None;
        }
        let mut cost = vec![0; node_count];
        let mut predecessors = vec![None; node_count];
        loop {
            self.visits += edges.len();
            let mut has_converged = true;
            for edge in &edges {
                if cost[edge.from] + edge.cost < cost[edge.to] {
                    cost[edge.to] = cost[edge.from] + edge.cost;
                    predecessors[edge.to] = Some(*edge);
                    has_converged = false;
                }
            }
            if has_converged {
                return None;
            }
            if let Some(cycle) = find_cycle(&predecessors) {
                return Some(cycle);
            }
        }
    }

    /// Builds the graph. Its nodes are numbered in this order: members, classes, loads.
    fn edges(&self) -> Vec<Edge> {
        let first_class_node = self.load.len();
        let first_load_node = first_class_node + self.classes.len();
        let mut edges = Vec::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            if let Some(owner) = partition.owner
                && let Some(previous_owner) = partition.previous_owner
                && owner != previous_owner
            {
                edges.push(Edge { from: owner, to: previous_owner, cost: -1, partition: Some(index) });
            }
        }
        for (member, assigned) in self.assigned.iter().enumerate() {
            for (class, partitions) in assigned {
                let has_moved =
                    partitions.iter().any(|partition| self.partitions[*partition].previous_owner != Some(member));
                let cost = i64::from(!has_moved);
                edges.push(Edge { from: member, to: first_class_node + class, cost, partition: None });
            }
        }
        for (class, subscribers) in self.classes.iter().enumerate() {
            for member in subscribers {
                edges.push(Edge { from: first_class_node + class, to: *member, cost: 0, partition: None });
            }
        }
        for (member, load) in self.load.iter().enumerate() {
            edges.push(Edge { from: member, to: first_load_node + load, cost: 0, partition: None });
            if *load > 0 {
                edges.push(Edge { from: first_load_node + load - 1, to: member, cost: 0, partition: None });
            }
        }
        edges
    }
}

/// Finds a cycle among the predecessor edges.
fn find_cycle(predecessors: &[Option<Edge>]) -> Option<Vec<Edge>> {
    // The start of the walk that first visited each node.
    let mut visited_from = vec![None; predecessors.len()];
    for start in 0..predecessors.len() {
        let mut node = start;
        while visited_from[node].is_none() {
            visited_from[node] = Some(start);
            let Some(edge) = predecessors[node] else { break };
            node = edge.from;
            if visited_from[node] == Some(start) {
                return Some(trace_cycle(node, predecessors));
            }
        }
    }
    None
}

/// Returns the edges of the cycle through `end`, in order.
fn trace_cycle(end: usize, predecessors: &[Option<Edge>]) -> Vec<Edge> {
    let mut cycle = Vec::new();
    let mut node = end;
    while let Some(edge) = predecessors[node] {
        cycle.push(edge);
        node = edge.from;
        if node == end {
            break;
        }
    }
    cycle.reverse();
    cycle
}
