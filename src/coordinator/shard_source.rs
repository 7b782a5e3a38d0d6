//! [`ShardSource`], which determines who loads a shard, and which errors its clients get.

use std::sync::Arc;

use crate::directory::replica::Replica;
use crate::error::{Error, OtherError};
use crate::types::TopicPartition;

#[derive(Debug)]
pub(super) enum ShardSource {
    /// The driver loads the shard on demand.
    Standalone(Arc<Replica>),
    /// The `CoordinatorRuntime` loads the shard, and passes it to `ShardDriver::activate`.
    Cluster {
        name: TopicPartition,
        /// The error for requests while the shard is not loaded.
        unavailable: Error,
    },
}

impl ShardSource {
    pub(super) fn cluster(name: TopicPartition) -> Self {
        Self::Cluster { unavailable: not_coordinator(&name), name }
    }

    /// Returns the error for a request that the shard cannot handle now.
    pub(super) fn unavailable_error(&self, is_loaded: bool) -> Error {
        match self {
            Self::Standalone(replica) => Error::LogChanged { offset: replica.partition().log_end_offset() },
            Self::Cluster { name, .. } if is_loaded => not_coordinator(name),
            Self::Cluster { unavailable, .. } => unavailable.clone(),
        }
    }

    /// Records why the shard is unloaded, and returns the error for its pending requests.
    pub(super) fn record_failure(&mut self, cause: Error) -> Error {
        match self {
            Self::Standalone(_) => cause,
            Self::Cluster { name, unavailable } => {
                *unavailable = to_client_error(name, cause);
                unavailable.clone()
            }
        }
    }
}

/// Converts the errors that an election or a reload can resolve to [`OtherError::NotCoordinator`], so that clients
/// retry.
fn to_client_error(name: &TopicPartition, error: Error) -> Error {
    match error {
        Error::RecordTooLarge { .. }
        | Error::Corrupt { .. }
        | Error::PartitionOffline { .. }
        | Error::NotEnoughReplicas { .. }
        | Error::NotEnoughReplicasAfterAppend { .. }
        | Error::CorruptCoordinatorState { .. } => error,
        _ => not_coordinator(name),
    }
}

fn not_coordinator(name: &TopicPartition) -> Error {
    Error::Other(OtherError::NotCoordinator { partition: name.clone() })
}
