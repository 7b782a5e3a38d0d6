//! The producer that a connection keeps for `AdminClient::produce`.

use crate::producer::Producer;
use crate::types::TopicId;
use crate::wire::pool::Reservation;

/// A producer for one topic. The requests of a connection share it, so that they need only one producer id.
pub(in crate::wire) struct TopicProducer {
    pub(in crate::wire) topic_id: TopicId,
    pub(in crate::wire) producer: Producer,
    /// Covers the buffers, which the producer keeps between requests.
    pub(in crate::wire) memory: Reservation,
    /// The most that those buffers have needed.
    pub(in crate::wire) buffer_bytes: usize,
}
