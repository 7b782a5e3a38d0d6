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
            let mut transfers = Vec::new();
            for (index, edge) in cycle.iter().enumerate() {
                let next = cycle[(index + 1) % cycle.len()];
                if let Some(partition) = edge.partition {
                    transfers.push((partition, edge.to));
                } else if (member_count..member_count + self.classes.len()).contains(&edge.to) {
                    let partition = self.pick_for_transfer(edge.from, edge.to - member_count, next.to);
                    transfers.extend(partition.map(|partition| (partition, next.to)));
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
        let (mut cost, mut predecessors) = (vec![0; node_count], vec![None; node_count]);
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
        let (member_count, first_load_node) = (self.load.len(), self.load.len() + self.classes.len());
        let edge = |from, to, cost, partition| Edge { from, to, cost, partition };
        let mut edges = Vec::new();
        for (index, partition) in self.partitions.iter().enumerate() {
            if let (Some(owner), Some(previous_owner)) = (partition.owner, partition.previous_owner) {
                edges.extend((owner != previous_owner).then(|| edge(owner, previous_owner, -1, Some(index))));
            }
        }
        for (member, assigned) in self.assigned.iter().enumerate() {
            for (class, partitions) in assigned {
                let has_moved =
                    partitions.iter().any(|partition| self.partitions[*partition].previous_owner != Some(member));
                edges.push(edge(member, member_count + class, i64::from(!has_moved), None));
            }
        }
        for (class, subscribers) in self.classes.iter().enumerate() {
            edges.extend(subscribers.iter().map(|member| edge(member_count + class, *member, 0, None)));
        }
        for (member, load) in self.load.iter().enumerate() {
            edges.push(edge(member, first_load_node + load, 0, None));
            edges.extend(load.checked_sub(1).map(|lower_load| edge(first_load_node + lower_load, member, 0, None)));
        }
        edges
    }
}

/// Finds a cycle among the predecessor edges.
fn find_cycle(predecessors: &[Option<Edge>]) -> Option<Vec<Edge>> {
    // The start of the walk that first visited each node.
    let mut visited_from = vec![usize::MAX; predecessors.len()];
    for start in 0..predecessors.len() {
        let mut node = start;
        while visited_from[node] == usize::MAX {
            visited_from[node] = start;
            let Some(edge) = predecessors[node] else { break };
            node = edge.from;
            if visited_from[node] == start {
                let mut cycle = Vec::new();
                let end = node;
                while let Some(edge) = predecessors[node] {
                    cycle.push(edge);
                    node = edge.from;
                    if node == end {
                        cycle.reverse();
                        return Some(cycle);
                    }
                }
            }
        }
    }
    None
}
