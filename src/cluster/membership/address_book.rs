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
//!
//! Registration needs a controller, and if the voters have all moved, they cannot elect one without each other's new
//! addresses. A node that searches for the controller therefore states its own address in its requests. A node that has
//! no controller either passes that address on. Suppose that voters 2 and 3 list only node 1: each learns from node 1
//! where the other one is. Such an address comes from a running process that has contacted this cluster, and is never
//! stored, so it cannot lead a copy to its original.

use std::sync::Arc;
use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::cluster::transport::Transport;
use crate::ids::NodeEpoch;
use crate::metadata::state_machine::{MAX_PEER_ADDRESS_BYTES, MetadataImage};
use crate::protocol::{NodeAddress, SearchingNode, stored_struct};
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
    /// How long the address of a searching node is kept after it was last received.
    search_address_lifetime: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    addresses: Addresses,
    /// The version of the metadata from which the addresses were last replaced.
    metadata_version: u64,
    /// The addresses that searching nodes have stated to this node. This node passes on only these, and not the
    /// `relayed` ones. Otherwise, nodes could keep renewing the address of an ended process for each other.
    stated: SearchAddresses,
    /// The addresses that searching nodes have stated to other nodes. They take precedence over the registered ones.
    relayed: SearchAddresses,
    /// What the transport has last received.
    published: Vec<(NodeId, String)>,
}

type SearchAddresses = SortedMap<NodeId, SearchAddress>;

/// The address of a node that is searching for the controller.
struct SearchAddress {
    address: String,
    /// In running time.
    expires_at: MonotonicTime,
}

impl AddressBook {
    /// Starts with the addresses that `node_id` has `stored`, unless the node has moved or may be a copy.
    pub(super) fn new(
        transport: Arc<dyn Transport>,
        node_id: NodeId,
        stored: Addresses,
        metadata_version: u64,
        search_address_lifetime: Duration,
    ) -> Self {
        let own_address = transport.advertised_address();
        let has_same_address = stored.get(&node_id).is_some_and(|own| Some(&own.address) == own_address.as_ref());
        let book = Self { transport, search_address_lifetime, state: Mutex::default() };
        if has_same_address {
            let mut state = book.state.lock();
            state.metadata_version = metadata_version;
            state.addresses = stored;
            book.publish(&mut state);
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
        state.addresses = addresses;
        self.publish(&mut state);
    }

    pub(super) fn to_stored(&self) -> Addresses {
        self.state.lock().addresses.clone()
    }

    /// Adopts the addresses that come from later registrations than the known ones, and those of the `searching` nodes.
    pub(super) fn merge(&self, registered: Vec<NodeAddress>, searching: Vec<SearchingNode>, now: MonotonicTime) {
        let mut state = self.state.lock();
        for NodeAddress { node_id, node_epoch, address } in registered {
            let is_known = state.addresses.get(&node_id).is_some_and(|known| known.node_epoch >= node_epoch);
            // A node epoch is also the metadata version of its registration. If `update` has already seen that version
            // and has left the address out, the node has left or is not active, so do not add it back.
            let is_applied = node_epoch.metadata_version() <= state.metadata_version;
            if !is_known && !is_applied {
                state.addresses.insert(node_id, RegisteredAddress { node_epoch, address });
            }
        }
        state.relayed.retain(|_, relayed| relayed.expires_at > now);
        let expires_at = now.after(self.search_address_lifetime);
        for SearchingNode { node_id, address } in searching {
            state.relayed.insert(node_id, SearchAddress { address, expires_at });
        }
        self.publish(&mut state);
    }

    /// Records the address that `node_id` has stated in its search for the controller.
    pub(super) fn add_searching_node(&self, node_id: NodeId, address: String, now: MonotonicTime) {
        if address.len() <= MAX_PEER_ADDRESS_BYTES {
            let expires_at = now.after(self.search_address_lifetime);
            self.state.lock().stated.insert(node_id, SearchAddress { address, expires_at });
        }
    }

    /// Returns the nodes that have recently stated their addresses to this node.
    pub(super) fn searching_nodes(&self, now: MonotonicTime) -> Vec<SearchingNode> {
        let mut state = self.state.lock();
        state.stated.retain(|_, stated| stated.expires_at > now);
        let mut nodes = Vec::new();
        for (&node_id, stated) in &state.stated {
            nodes.push(SearchingNode { node_id, address: stated.address.clone() });
        }
        nodes
    }

    /// Forgets the addresses of the searching nodes, which can register now that there is a controller.
    pub(super) fn end_search(&self) {
        let mut state = self.state.lock();
        state.stated.clear();
        state.relayed.clear();
        self.publish(&mut state);
    }

    pub(super) fn describe(&self) -> Vec<NodeAddress> {
        let mut described = Vec::new();
        for (&node_id, known) in &self.state.lock().addresses {
            described.push(NodeAddress { node_id, node_epoch: known.node_epoch, address: known.address.clone() });
        }
        described
    }

    /// Runs under the lock, so that the transport sees the changes in order.
    fn publish(&self, state: &mut State) {
        let mut addresses = SortedMap::new();
        for (&node_id, registered) in &state.addresses {
            addresses.insert(node_id, &registered.address);
        }
        for (&node_id, relayed) in &state.relayed {
            addresses.insert(node_id, &relayed.address);
        }
        let list: Vec<_> = addresses.into_iter().map(|(node_id, address)| (node_id, address.clone())).collect();
        if list != state.published {
            self.transport.learn_addresses(&list);
            state.published = list;
        }
    }
}
