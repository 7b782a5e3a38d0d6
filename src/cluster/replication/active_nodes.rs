//! The nodes that can be in an ISR.

use crate::types::NodeId;
use crate::util::collections::SortedMap;

/// The nodes that are neither fenced nor shutting down, with their node epochs. Only these nodes can be in an ISR.
///
/// A node gets a higher epoch each time it registers with the controller (Kafka: broker epoch).
///
/// ```
/// use taffrail::cluster::replication::ActiveNodes;
/// use taffrail::NodeId;
/// let nodes = ActiveNodes::from_iter([(NodeId(1), 7)]);
/// assert_eq!(nodes.epoch(NodeId(1)), Some(7));
/// assert!(!nodes.contains(NodeId(2)));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ActiveNodes {
    pub(crate) epochs: SortedMap<NodeId, u64>,
}

impl ActiveNodes {
    /// Returns the epoch of `node`, or `None` if it is not active.
    #[must_use]
    pub fn epoch(&self, node: NodeId) -> Option<u64> {
        self.epochs.get(&node).copied()
    }

    /// Returns `true` if `node` is active.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.epochs.contains_key(&node)
    }

    /// Returns the nodes and their epochs, ordered by id.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, u64)> {
        self.epochs.iter().map(|(node, epoch)| (*node, *epoch))
    }
}

impl FromIterator<(NodeId, u64)> for ActiveNodes {
    fn from_iter<I: IntoIterator<Item = (NodeId, u64)>>(nodes: I) -> Self {
        Self { epochs: nodes.into_iter().collect() }
    }
}
