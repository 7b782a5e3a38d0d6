//! Undoes unnecessary partition moves after balancing.
//!
//! If the members have different subscriptions, balancing can move more partitions than necessary. This step of the
//! uniform assignor treats the assignment as a minimum-cost flow, and improves it by *cycle cancelling*:
//!
//! 1. Build a graph of the possible transfers. An edge costs the change in the number of *moved* partitions, which are
//!    those that are not with their previous owner.
//! 2. Find a cycle whose total cost is negative. Each member on it gives one partition and receives one, so the balance
//!    stays the same while fewer partitions are moved.
//! 3. Carry out the cycle's transfers, and repeat.
//!
//! The graph has a node for each member, and for each *class*: a set of topics with the same subscribers. It also has a
//! node for each *load*, or partition count. Through such a node, a member with n partitions can gain one while a
//! member with n + 1 loses one, which is just as balanced.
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

use super::{MAX_REFINING_VISITS, Plan};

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
            // Choose all partitions before moving any, because the cycle was found in the current assignment.
            for (partition, new_owner) in self.transfers_along(&cycle) {
                self.set_owner(partition, new_owner);
            }
        }
    }

    /// Returns the partitions that `cycle` transfers, each with its new owner. Edges of load nodes transfer nothing.
    fn transfers_along(&self, cycle: &[Edge]) -> Vec<(usize, usize)> {
        let member_count = self.load.len();
        let class_nodes = member_count..member_count + self.classes.len();
        let mut transfers = Vec::new();
        for (index, edge) in cycle.iter().enumerate() {
            if let Some(partition) = edge.partition {
                transfers.push((partition, edge.to));
            } else if class_nodes.contains(&edge.to) {
                // This edge and the next form the path member -> class -> receiver.
                let class = edge.to - class_nodes.start;
                let receiver = cycle[(index + 1) % cycle.len()].to;
                if let Some(partition) = self.pick_for_transfer(edge.from, class, receiver) {
                    transfers.push((partition, receiver));
                }
            }
        }
        transfers
    }

    /// Returns the edges of a negative cycle in order, using Bellman-Ford with every node as a source.
    fn find_negative_cycle(&mut self) -> Option<Vec<Edge>> {
        let edges = self.edges();
        self.visits += self.partitions.len();
        let node_count = edges.iter().map(|edge| edge.from.max(edge.to) + 1).max()?;
        if edges.iter().all(|edge| edge.cost >= 0) {
            return None;
        }
        // For each node, the cost and the last edge of the cheapest known path that ends there.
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
            if has_converged || self.visits >= MAX_REFINING_VISITS {
                return None;
            }
            // The cheapest paths can form a cycle only if its cost is negative.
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
        // Member to member: a moved partition returns to its previous owner.
        for (index, partition) in self.partitions.iter().enumerate() {
            if let Some(owner) = partition.owner
                && let Some(previous_owner) = partition.previous_owner
                && owner != previous_owner
            {
                edges.push(Edge { from: owner, to: previous_owner, cost: -1, partition: Some(index) });
            }
        }
        // Member to class: releasing a partition is free if the member has an already moved partition in that class.
        for (member, assigned) in self.assigned.iter().enumerate() {
            for (class, partitions) in assigned {
                let has_moved =
                    partitions.iter().any(|partition| self.partitions[*partition].previous_owner != Some(member));
                let cost = i64::from(!has_moved);
                edges.push(Edge { from: member, to: first_class_node + class, cost, partition: None });
            }
        }
        // Class to member: any subscriber can receive the released partition.
        for (class, subscribers) in self.classes.iter().enumerate() {
            for member in subscribers {
                edges.push(Edge { from: first_class_node + class, to: *member, cost: 0, partition: None });
            }
        }
        // Member to load and load to member: two members whose loads differ by one can swap loads.
        for (member, load) in self.load.iter().enumerate() {
            edges.push(Edge { from: member, to: first_load_node + load, cost: 0, partition: None });
            if *load > 0 {
                edges.push(Edge { from: first_load_node + load - 1, to: member, cost: 0, partition: None });
            }
        }
        edges
    }
}

/// Finds a cycle by walking backwards along the predecessor edges from each node, until a walk meets itself.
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
