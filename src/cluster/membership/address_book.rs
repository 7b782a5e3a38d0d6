//! Passes the addresses of the other nodes to the transport.
//!
//! Each node publishes its address in its registration. A node that cannot reach the controller yet uses the addresses
//! that it stored in its previous run, and those that other nodes send while it searches for the controller.

use std::sync::Arc;

use crate::cluster::transport::Transport;
use crate::ids::NodeEpoch;
use crate::log::metadata::state_machine::MetadataImage;
use crate::protocol::{NodeAddress, stored_struct};
use crate::types::NodeId;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

pub(super) type Addresses = SortedMap<NodeId, RegisteredAddress>;

stored_struct! {
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub(super) struct RegisteredAddress {
        pub(super) node_epoch: NodeEpoch,
        pub(super) address: String,
    }
}

/// The last known address of each node.
pub(super) struct AddressBook {
    transport: Arc<dyn Transport>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    addresses: Addresses,
    /// The version of the metadata from which the addresses were last replaced.
    metadata_version: u64,
}

impl AddressBook {
    pub(super) fn new(transport: Arc<dyn Transport>, stored: Addresses, metadata_version: u64) -> Self {
        let book = Self { transport, state: Mutex::default() };
        book.replace(stored, metadata_version);
        book
    }

    pub(super) fn replace(&self, addresses: Addresses, metadata_version: u64) {
        let mut state = self.state.lock();
        state.metadata_version = metadata_version;
        self.publish(&mut state.addresses, addresses);
    }

    /// Adopts the addresses that come from later registrations than the known ones.
    pub(super) fn merge(&self, reported: Vec<NodeAddress>) {
        let mut state = self.state.lock();
        let mut merged = state.addresses.clone();
        for NodeAddress { node_id, node_epoch, address } in reported {
            let is_known = merged.get(&node_id).is_some_and(|known| known.node_epoch >= node_epoch);
            // The metadata has had this registration. If the address is missing, the node has left since.
            let is_applied = node_epoch.metadata_version() <= state.metadata_version;
            if !is_known && !is_applied {
                merged.insert(node_id, RegisteredAddress { node_epoch, address });
            }
        }
        self.publish(&mut state.addresses, merged);
    }

    pub(super) fn describe(&self) -> Vec<NodeAddress> {
        let mut described = Vec::new();
        for (&node_id, known) in &self.state.lock().addresses {
            described.push(NodeAddress { node_id, node_epoch: known.node_epoch, address: known.address.clone() });
        }
        described
    }

    /// Runs under the lock, so that the transport sees the changes in order.
    fn publish(&self, current: &mut Addresses, next: Addresses) {
        if *current == next {
            return;
        }
        let list: Vec<_> = next.iter().map(|(node, known)| (*node, known.address.clone())).collect();
        self.transport.learn_addresses(&list);
        *current = next;
    }
}

pub(super) fn registered_addresses(image: &MetadataImage) -> Addresses {
    let mut addresses = Addresses::new();
    for node in image.nodes() {
        if let Some(address) = node.registration.peer_address.clone() {
            addresses.insert(node.registration.id, RegisteredAddress { node_epoch: node.epoch, address });
        }
    }
    addresses
}
