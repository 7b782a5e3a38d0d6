//! The cluster metadata state machine: topics, their configuration, and producer id allocation.
//!
//! ```text
//!          CreateTopic, EnsureTopic           DeleteTopic                    CompleteDeletion
//!  (none) ─────────────────────────► active ─────────────► pending deletion ─────────────────► (none)
//!          ImportTopic               │    ▲
//!                                    └────┘
//!                         AddPartitions, SetTopicConfig
//! ```
//!
//! [`MetadataImage`] is a [`StateMachine`]: commands produce events, and only events change the state. A node creates
//! and deletes directories to match that state. [`Action::DeleteTopicDirs`] repeats until [`Command::CompleteDeletion`]
//! confirms that the directories are gone.
//!
//! Invariants:
//!
//! - Topic names follow Kafka's rules and have no reserved prefix.
//! - Topic ids are unique, including those of topics pending deletion.
//! - Producer id blocks never overlap.
//! - A rejected command changes nothing.

mod codec;
mod decide;
mod image;
mod snapshot;

use crate::clock::{ClockReading, MonotonicTime};
use crate::config::{ConfigDifference, TopicConfig};
use crate::error::Result;
use crate::state_machine::{Decision, EventContext, RaftStateMachine, StateMachine};
use crate::types::{ProducerId, TopicId};

pub(crate) use decide::{check_allowed_topic_name, check_cluster_id, is_internal};
pub(crate) use image::{MetadataImage, PendingDeletion, TopicImage};

/// A request to the controller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// Sets the cluster id, unless one is already set.
    Format { cluster_id: String },
    /// Creates a topic.
    CreateTopic { name: String, id: TopicId, config: TopicConfig },
    /// Creates a topic, or checks that the existing one has the same partition count.
    EnsureTopic { name: String, id: TopicId, config: TopicConfig },
    /// Creates an internal topic unless it already exists.
    EnsureInternalTopic { name: String, id: TopicId, config: TopicConfig },
    /// Deletes a topic and its records.
    DeleteTopic { name: String },
    /// Increases a topic's partition count to `total`.
    AddPartitions { name: String, total: u32 },
    /// Replaces a topic's configuration. The partition count must not change.
    SetTopicConfig { name: String, config: TopicConfig },
    /// Registers a topic found in the log directory. It retains all records until its configuration is set.
    ImportTopic { name: String, id: TopicId, partitions: u32 },
    /// Confirms that a deleted topic's directories are gone.
    CompleteDeletion { id: TopicId },
    /// Allocates a block of unused producer ids, starting at or after `min_id`.
    AllocateProducerIds { min_id: ProducerId },
    /// Reads a topic's partition count. The reply reflects all earlier commands.
    CountPartitions { name: String },
}

/// The result of a successful [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// The cluster id in effect, whether new or existing.
    Formatted { cluster_id: String },
    /// The topic was created or imported.
    Created { id: TopicId },
    /// The topic exists and is unchanged. `differences` lists the settings that differ from the request.
    AlreadyExists { id: TopicId, differences: Vec<ConfigDifference> },
    /// The caller owns [`PRODUCER_ID_BLOCK_SIZE`] producer ids, starting at `first`.
    ProducerIds { first: ProducerId },
    /// The partition count was increased.
    PartitionsAdded { previous_count: u32 },
    /// The topic's partition count, or 0 if it does not exist.
    PartitionCount { count: u32 },
    /// The command succeeded and has no result.
    Done,
}

/// A change to the cluster metadata. Events refer to topics by id, because ids are never reused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Formatted {
        cluster_id: String,
    },
    TopicCreated {
        name: String,
        id: TopicId,
        config: TopicConfig,
        imported: bool,
    },
    PartitionsAdded {
        id: TopicId,
        total: u32,
    },
    ConfigChanged {
        id: TopicId,
        config: TopicConfig,
    },
    TopicDeleted {
        id: TopicId,
    },
    DeletionCompleted {
        id: TopicId,
    },
    /// Every producer id below `next` may be in use.
    ProducerIdsAllocated {
        next: ProducerId,
    },
}

/// The number of producer ids allocated at once, as in Kafka's `ProducerIdsBlock`.
pub(crate) const PRODUCER_ID_BLOCK_SIZE: i64 = 1000;

/// A side effect that the node must perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Delete the directories `name-0` to `name-(partitions - 1)` if they belong to topic `id`. A recreated topic with
    /// the same name has a different id.
    DeleteTopicDirs { name: String, id: TopicId, partitions: u32 },
}

impl StateMachine for MetadataImage {
    type Command = Command;
    type Event = Event;
    type Reply = Result<Reply>;
    type Action = Action;

    fn decide(&mut self, _now: ClockReading, command: Command) -> Decision<Event, Result<Reply>> {
        match decide::decide(self, command) {
            Ok((events, reply)) => Decision::events(events, Ok(reply)),
            Err(error) => Decision::reply(Err(error)),
        }
    }

    fn apply(&mut self, _context: EventContext, event: &Event) {
        self.apply_event(event);
    }

    fn on_loaded(&mut self, _now: ClockReading) {}

    fn actions(&self, _now: ClockReading) -> Vec<Action> {
        let action = |(id, deletion): (&TopicId, &PendingDeletion)| Action::DeleteTopicDirs {
            name: deletion.name.clone(),
            id: *id,
            partitions: deletion.partitions,
        };
        self.pending_deletions().iter().map(action).collect()
    }

    fn deadline(&self) -> Option<MonotonicTime> {
        None
    }
}

impl RaftStateMachine for MetadataImage {
    fn encode(event: &Event, into: &mut Vec<u8>) {
        codec::encode(event, into);
    }

    fn decode(bytes: &[u8]) -> std::result::Result<Event, String> {
        codec::decode(bytes)
    }

    fn snapshot(&self) -> Vec<u8> {
        snapshot::encode(self)
    }

    fn restore(bytes: &[u8]) -> std::result::Result<Self, String> {
        snapshot::decode(bytes)
    }
}

#[cfg(test)]
mod tests;
