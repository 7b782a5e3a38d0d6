//! The requests that producers send to a transaction coordinator.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::directory::local_topics::Topics;
use crate::error::{Error, Result};
use crate::record::control::TransactionResult;
use crate::state_machine::ProducerIdentity;
use crate::transaction::state_machine::Command;
use crate::types::{ProducerId, TopicId, TopicPartition};

/// A request on its way to the coordinator of a transactional id.
pub(crate) struct TxnCall<'a> {
    /// The transactional id.
    pub(crate) id: &'a str,
    pub(crate) request: TxnRequest<'a>,
    pub(crate) deadline: MonotonicTime,
    /// Counts how often the request was sent. From this, the caller can tell whether an earlier attempt may have taken
    /// effect.
    pub(crate) attempts: &'a mut u64,
}

/// A request for one transactional id. See the [`Command`] of the same name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TxnRequest<'a> {
    InitProducerId { timeout: Duration, lease: Option<Duration>, expected: Option<ProducerIdentity> },
    SetTimeout { producer: ProducerIdentity, timeout: Duration },
    AddPartitions { producer: ProducerIdentity, partitions: &'a [(TopicId, TopicPartition)] },
    EndTxn { producer: ProducerIdentity, outcome: TransactionResult },
    EndTxnInEpoch { producer: ProducerIdentity, outcome: TransactionResult },
    VerifyPartitions { producer: ProducerIdentity, partitions: &'a [(TopicId, TopicPartition)] },
    KeepAlive,
}

impl TxnRequest<'_> {
    pub(crate) fn to_command(self, id: &str, new_producer_id: Option<ProducerId>) -> Command {
        let id = id.to_owned();
        let names =
            |partitions: &[(TopicId, TopicPartition)]| partitions.iter().map(|(_, name)| name.clone()).collect();
        match self {
            Self::InitProducerId { timeout, lease, expected } => {
                Command::InitProducerId { id, timeout, lease, expected, new_producer_id }
            }
            Self::SetTimeout { producer, timeout } => Command::SetTimeout { id, producer, timeout },
            Self::AddPartitions { producer, partitions } => {
                Command::AddPartitions { id, producer, partitions: names(partitions) }
            }
            Self::VerifyPartitions { producer, partitions } => {
                Command::VerifyPartitions { id, producer, partitions: names(partitions) }
            }
            Self::EndTxnInEpoch { producer, outcome } => Command::EndTxnInEpoch { id, producer, outcome },
            Self::EndTxn { producer, outcome } => Command::EndTxn { id, producer, outcome, new_producer_id },
            Self::KeepAlive => Command::KeepAlive { id },
        }
    }

    /// Returns whether a new producer asks for the transactional id.
    pub(super) const fn is_takeover(self) -> bool {
        matches!(self, Self::InitProducerId { expected: None, .. })
    }

    pub(super) const fn ends_transaction(self) -> bool {
        matches!(self, Self::EndTxn { .. } | Self::EndTxnInEpoch { .. })
    }

    /// Returns whether the request only checks the state of the transactional id, and so never writes a record.
    pub(super) const fn only_verifies(self) -> bool {
        matches!(self, Self::VerifyPartitions { .. } | Self::AddPartitions { partitions: [], .. })
    }

    /// Fails if the request names a partition that is not in `topics`.
    pub(crate) fn check_partitions(self, topics: &Topics) -> Result<()> {
        let Self::AddPartitions { partitions, .. } = self else { return Ok(()) };
        for (topic_id, name) in partitions {
            let topic = match topics.get(name.topic.as_str()) {
                Some(topic) if topic.id == *topic_id => topic,
                _ => return Err(Error::UnknownTopic { name: name.topic.clone() }),
            };
            topic.route(name.partition)?;
        }
        Ok(())
    }
}
