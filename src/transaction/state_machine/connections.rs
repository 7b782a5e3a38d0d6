//! Recognizes the delayed requests of a Kafka client that keeps its epoch between transactions.
//!
//! A client that gets no response closes its connection, and repeats the request on a new one. The first copy can still
//! arrive, and nothing in it shows that it belongs to an earlier transaction (KAFKA-17754). The coordinator therefore
//! remembers each producer's newest connection, and refuses the requests from older ones. None of this is persisted.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::clock::MonotonicTime;
use crate::state_machine::ProducerIdentity;
use crate::util::collections::SortedMap;

/// Identifies a client's connection. A connection that was accepted later is greater.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ConnectionId {
    number: u64,
    accepted_at: MonotonicTime,
}

impl ConnectionId {
    pub(crate) fn next(now: MonotonicTime) -> Self {
        // The counter is global, because a log can have several servers.
        static COUNT: AtomicU64 = AtomicU64::new(0);
        Self { number: COUNT.fetch_add(1, Ordering::Relaxed), accepted_at: now }
    }
}

/// What the coordinator knows about the connection of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionStatus {
    Newest,
    /// The producer has since used a newer connection.
    Replaced,
    /// The connection is older than the shard's load, and this is the producer's first request since. The producer may
    /// have replaced the connection with one to another coordinator.
    Unknown,
}

/// The newest connection of each transactional id's producer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Connections {
    loaded_at: MonotonicTime,
    newest: SortedMap<String, (ProducerIdentity, ConnectionId)>,
}

impl Connections {
    pub(super) fn new(loaded_at: MonotonicTime) -> Self {
        Self { loaded_at, newest: SortedMap::new() }
    }

    /// Records a request from `producer`, which must hold the transactional id.
    pub(super) fn observe(
        &mut self,
        id: &str,
        producer: ProducerIdentity,
        connection: ConnectionId,
    ) -> ConnectionStatus {
        let status = match self.newest.get(id) {
            Some(&(owner, newest)) if owner == producer && connection < newest => return ConnectionStatus::Replaced,
            None if connection.accepted_at < self.loaded_at => ConnectionStatus::Unknown,
            _ => ConnectionStatus::Newest,
        };
        self.newest.insert(id.to_owned(), (producer, connection));
        status
    }

    pub(super) fn remove(&mut self, id: &str) {
        self.newest.remove(id);
    }
}
