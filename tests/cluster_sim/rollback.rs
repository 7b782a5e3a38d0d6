//! Copies the nodes' disks, and later puts a copy back in place of the disk.
//!
//! A copy is taken from a running node, like a snapshot of its volume, or from one that was killed or shut down.

use std::collections::BTreeMap;

use taffrail::storage::MemoryStorage;
use taffrail::testkit::quorum::ReplicaKey;

use crate::rng::Rng;
use crate::world::World;

struct DiskCopy {
    storage: MemoryStorage,
    /// The identities that the node had had in the metadata quorum when the copy was taken.
    identities: Vec<ReplicaKey>,
}

/// The copies of each node's current disk.
pub(crate) struct DiskCopies(BTreeMap<u32, Vec<DiskCopy>>);

impl DiskCopies {
    /// Starts with a copy of each initial voter from just after it was formatted. Call this before the first fault.
    pub(crate) fn new(world: &World) -> Self {
        let model = world.model.lock();
        let mut copies = BTreeMap::new();
        for voter in world.cluster.config().get_voters() {
            let storage = world.cluster.formatted_storage(voter.0);
            copies.insert(voter.0, vec![DiskCopy { storage, identities: model.metadata.identities(voter.0) }]);
        }
        Self(copies)
    }

    /// Copies a node's disk, unless that would bring other damage back later.
    pub(crate) fn take(&mut self, world: &World, node: u32) {
        let model = world.model.lock();
        if model.damaged.contains_key(&node) {
            return;
        }
        let copy =
            DiskCopy { storage: world.cluster.storage(node).snapshot(), identities: model.metadata.identities(node) };
        self.0.entry(node).or_default().push(copy);
    }

    /// Drops the copies of a node that has lost its disk or its identity in the quorum.
    pub(crate) fn discard(&mut self, node: u32) {
        self.0.remove(&node);
    }

    pub(crate) fn has_copy(&self, node: u32) -> bool {
        self.0.contains_key(&node)
    }

    /// Replaces the disk of a node that is not running with one of its copies. The later copies are dropped.
    pub(crate) fn restore(&mut self, world: &World, rng: &mut Rng, node: u32) {
        let copies = self.0.get_mut(&node).unwrap();
        let index = rng.index(copies.len());
        copies.truncate(index + 1);
        world.log(format_args!("node {node} returns to copy {index} of its disk"));
        world.count("rollbacks");
        world.cluster.restore(node, copies[index].storage.snapshot());
        let model = &mut *world.model.lock();
        model.has_had_rollback = true;
        model.metadata.on_rollback(node, &copies[index].identities, &mut model.trace);
    }
}
