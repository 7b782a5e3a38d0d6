//! Passes the addresses of the other nodes to the transport.
//!
//! Each node publishes its address in its registration. A node that cannot reach the controller yet uses the addresses
//! that it stored in its previous run, and those that other nodes send while it searches for the controller.
//!
//! A copy of a cluster's directories has the addresses of the original, and nothing else tells the two clusters apart.
//! Three rules keep the copy from using those addresses:
//!
//! 1. A node discards its stored addresses unless it still has the address at which it stored them.
//! 2. From the metadata, it adopts a new address only if that node is active.
//! 3. The controller registers a node at a new address only once each active node has contacted it or been fenced. A
//!    node applies no metadata before its own registration, so it never sees a node of the original as active.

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
    /// Starts with the addresses that `node_id` has `stored`, unless the node has moved or may be a copy.
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        node_id: NodeId,
        stored: Addresses,
        metadata_version: u64,
    ) -> Self {
        let own_address = transport.advertised_address();
        let has_same_address = stored.get(&node_id).is_some_and(|own| Some(&own.address) == own_address.as_ref());
        let book = Self { transport, state: Mutex::default() };
        if has_same_address {
            let mut state = book.state.lock();
            state.metadata_version = metadata_version;
            book.publish(&mut state.addresses, stored);
        }
        book
    }

    /// Adopts the addresses of the active nodes in `image`, and keeps those that are known and still registered.
    pub(super) fn update(&self, image: &MetadataImage) {
        let mut state = self.state.lock();
        let mut addresses = Addresses::new();
        for node in image.nodes() {
            let id = node.registration.id;
            let Some(address) = node.registration.peer_address.clone() else { continue };
            let is_known = state.addresses.get(&id).is_some_and(|known| known.address == address);
            if is_known || node.is_active() {
                addresses.insert(id, RegisteredAddress { node_epoch: node.epoch, address });
            }
        }
        state.metadata_version = image.version();
        self.publish(&mut state.addresses, addresses);
    }

    pub(super) fn to_stored(&self) -> Addresses {
        self.state.lock().addresses.clone()
    }

    /// Adopts the addresses that come from later registrations than the known ones.
    pub(super) fn merge(&self, reported: Vec<NodeAddress>) {
        let mut state = self.state.lock();
        let mut merged = state.addresses.clone();
        for NodeAddress { node_id, node_epoch, address } in reported {
            let is_known = merged.get(&node_id).is_some_and(|known| known.node_epoch >= node_epoch);
            // The metadata has had this registration. If the address is missing, the node has left or is not active.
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
