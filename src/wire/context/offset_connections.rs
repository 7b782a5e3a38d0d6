//! Recognizes a delayed `TxnOffsetCommit` of a client that keeps its epoch between transactions.
//!
//! Suppose that a producer sends a commit, gives up on the connection, and repeats the commit on a new one. The first
//! copy can then arrive during the producer's next transaction, which has the same epoch, and replace that
//! transaction's offsets with older ones. The server therefore refuses a commit if the producer has already committed
//! on a newer connection.
//!
//! The transaction coordinator recognizes the other delayed requests in the same way. It cannot recognize this one,
//! because `TxnOffsetCommit` goes to the group's coordinator.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::state_machine::ProducerIdentity;
use crate::transaction::state_machine::ConnectionId;
use crate::types::ProducerId;
use crate::util::collections::SortedMap;

/// The newest connection on which each producer has committed offsets.
pub(in crate::wire) struct OffsetConnections {
    /// The time for which a commit is remembered. By then, the server has closed an abandoned connection as idle.
    idle_timeout: Duration,
    latest: SortedMap<ProducerId, Commit>,
    next_expiry: MonotonicTime,
}

struct Commit {
    producer: ProducerIdentity,
    connection: ConnectionId,
    time: MonotonicTime,
}

impl OffsetConnections {
    pub(in crate::wire) fn new(idle_timeout: Duration) -> Self {
        Self { idle_timeout, latest: SortedMap::new(), next_expiry: MonotonicTime::default() }
    }

    /// Returns whether `producer` has committed offsets on a newer connection than `connection`.
    pub(in crate::wire) fn is_replaced(&self, producer: ProducerIdentity, connection: ConnectionId) -> bool {
        self.latest
            .get(&producer.id)
            .is_some_and(|latest| latest.producer == producer && connection < latest.connection)
    }

    /// Records a commit that has succeeded.
    pub(in crate::wire) fn insert(&mut self, producer: ProducerIdentity, connection: ConnectionId, now: MonotonicTime) {
        if now >= self.next_expiry {
            let idle_timeout = self.idle_timeout;
            self.latest.retain(|_, commit| now.since(commit.time) < idle_timeout);
            self.next_expiry = now.after(idle_timeout);
        }
        if !self.is_replaced(producer, connection) {
            self.latest.insert(producer.id, Commit { producer, connection, time: now });
        }
    }
}
