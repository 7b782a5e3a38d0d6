//! The interface through which a producer reaches the leaders of a cluster.

use super::appender::Attempt;
use crate::log::leader::Leader;
use crate::record::builder::BatchBuilder;
use crate::types::TopicId;

/// Sends one producer's batches to their leaders, without retries.
pub(crate) trait BatchSender: Send + Sync {
    /// Appends a batch to a local leader, or queues a copy for a remote one. Never waits for another node.
    /// The returned `Attempt` is a future for the leader's acknowledgement.
    fn send(&self, to: Destination<'_>, batch: &mut BatchBuilder) -> Attempt;
}

/// Where and how to send a batch.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    pub(crate) topic_id: TopicId,
    pub(crate) partition: u32,
    pub(crate) leader: &'a Leader,
    /// Whether the batch before this one has not been acknowledged.
    pub(crate) is_pipelined: bool,
    /// Whether the batch was sent before. Retries go in separate requests, so that a stalled partition does not keep
    /// delaying the others.
    pub(crate) is_retry: bool,
}
