//! The serving node's side of consumers' fetch sessions (KIP-227), for other nodes and for Kafka clients.
//!
//! A *full* request lists all partitions, and can open a session. The session remembers them and watches their
//! replicas. Each later request is *incremental*: it lists only the partitions whose positions have changed. Only those
//! partitions, and those whose replicas have changed, are read.

mod cache;
mod session;
#[cfg(all(test, not(loom)))]
mod tests;

pub(crate) use cache::{FINAL_EPOCH, INITIAL_EPOCH, NO_SESSION, SessionCache, SessionError, TopicKey, next_epoch};
pub(crate) use session::{ConsumerRead, FetchSession, ReportedOffsets, SessionTopic};
