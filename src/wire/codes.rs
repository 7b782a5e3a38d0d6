//! Chooses the error codes that Kafka clients expect.
//!
//! Clients retry only after certain codes, which depend on the request. Each `for_*` function therefore replaces the
//! codes that a client would not expect in one kind of response. "Java" stands for Kafka's Java clients.
//!
//! A *bare* error has a code and no strings. Use one for each partition of a request, so that a long name in the
//! request is not copied many times.

use crate::config::settings::table;
use crate::error::{Error, ErrorKind, OtherError, Result};
pub(super) use crate::protocol::error_code as of;

/// The longest error message in bytes. Messages can quote the request, but must fit a two-byte length.
const MAX_MESSAGE_BYTES: usize = 1024;

/// Defines a bare error for each code, and its number in the module `number`, for use in patterns. The codes after
/// `numbers_only:` get no error.
macro_rules! codes {
    ($($name:ident = $code:literal,)* ; numbers_only: $($other_name:ident = $other_code:literal,)*) => {
        $(pub(super) const $name: Error = from_code(number::$name);)*

        mod number {
            $(pub(super) const $name: i16 = $code;)*
            $(pub(super) const $other_name: i16 = $other_code;)*
        }
    };
}

codes! {
    UNKNOWN_SERVER_ERROR = -1,
    OFFSET_OUT_OF_RANGE = 1,
    UNKNOWN_TOPIC_OR_PARTITION = 3,
    LEADER_NOT_AVAILABLE = 5,
    NOT_LEADER_OR_FOLLOWER = 6,
    REQUEST_TIMED_OUT = 7,
    REPLICA_NOT_AVAILABLE = 9,
    OFFSET_METADATA_TOO_LARGE = 12,
    COORDINATOR_LOAD_IN_PROGRESS = 14,
    COORDINATOR_NOT_AVAILABLE = 15,
    NOT_COORDINATOR = 16,
    INVALID_TOPIC_EXCEPTION = 17,
    NOT_ENOUGH_REPLICAS = 19,
    INVALID_REQUIRED_ACKS = 21,
    ILLEGAL_GENERATION = 22,
    INCONSISTENT_GROUP_PROTOCOL = 23,
    INVALID_GROUP_ID = 24,
    UNKNOWN_MEMBER_ID = 25,
    REBALANCE_IN_PROGRESS = 27,
    INVALID_COMMIT_OFFSET_SIZE = 28,
    TOPIC_AUTHORIZATION_FAILED = 29,
    GROUP_AUTHORIZATION_FAILED = 30,
    CLUSTER_AUTHORIZATION_FAILED = 31,
    UNSUPPORTED_SASL_MECHANISM = 33,
    ILLEGAL_SASL_STATE = 34,
    UNSUPPORTED_VERSION = 35,
    INVALID_PARTITIONS = 37,
    INVALID_REPLICATION_FACTOR = 38,
    INVALID_REPLICA_ASSIGNMENT = 39,
    INVALID_CONFIG = 40,
    INVALID_REQUEST = 42,
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43,
    POLICY_VIOLATION = 44,
    INVALID_PRODUCER_EPOCH = 47,
    INVALID_TRANSACTION_TIMEOUT = 50,
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53,
    SECURITY_DISABLED = 54,
    OPERATION_NOT_ATTEMPTED = 55,
    LOG_DIR_NOT_FOUND = 57,
    SASL_AUTHENTICATION_FAILED = 58,
    DELEGATION_TOKEN_AUTH_DISABLED = 61,
    GROUP_ID_NOT_FOUND = 69,
    FETCH_SESSION_ID_NOT_FOUND = 70,
    INVALID_FETCH_SESSION_EPOCH = 71,
    MEMBER_ID_REQUIRED = 79,
    PREFERRED_LEADER_NOT_AVAILABLE = 80,
    GROUP_MAX_SIZE_REACHED = 81,
    FENCED_INSTANCE_ID = 82,
    ELECTION_NOT_NEEDED = 84,
    NO_REASSIGNMENT_IN_PROGRESS = 85,
    UNSTABLE_OFFSET_COMMIT = 88,
    RESOURCE_NOT_FOUND = 91,
    DUPLICATE_RESOURCE = 92,
    UNACCEPTABLE_CREDENTIAL = 93,
    BROKER_ID_NOT_REGISTERED = 102,
    INCONSISTENT_CLUSTER_ID = 104,
    TRANSACTIONAL_ID_NOT_FOUND = 105,
    FETCH_SESSION_TOPIC_ID_ERROR = 106,
    UNRELEASED_INSTANCE_ID = 111,
    UNSUPPORTED_ASSIGNOR = 112,
    STALE_MEMBER_EPOCH = 113,
    MISMATCHED_ENDPOINT_TYPE = 114,
    VOTER_NOT_FOUND = 127,

    ; numbers_only:
    CORRUPT_MESSAGE = 2,
    BROKER_NOT_AVAILABLE = 8,
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20,
    NOT_CONTROLLER = 41,
    CONCURRENT_TRANSACTIONS = 51,
    KAFKA_STORAGE_ERROR = 56,
    FENCED_LEADER_EPOCH = 74,
    UNKNOWN_LEADER_EPOCH = 75,
    OFFSET_NOT_AVAILABLE = 78,
    UNKNOWN_TOPIC_ID = 100,
}

const fn from_code(code: i16) -> Error {
    Error::Other(OtherError::Remote { code, kind: ErrorKind::NonRetriable, message: String::new() })
}

/// Returns a bare error with the code of `error`.
pub(super) fn bare(error: &Error) -> Error {
    from_code(of(error))
}

/// Returns an error with the code of `error` and the given message.
pub(super) fn with_message(error: &Error, message: impl std::fmt::Display) -> Error {
    Error::Other(OtherError::Remote { code: of(error), kind: ErrorKind::NonRetriable, message: message.to_string() })
}

/// Returns the text for a response's `error_message`, or `None` if the error is bare. Clients know Kafka's settings,
/// but not this crate's API, so errors that refer to the API get a text of their own.
pub(super) fn message(error: &Error) -> Option<String> {
    let error = error.last_attempt();
    let mut text = match error {
        Error::Other(OtherError::Remote { message, .. }) => message.clone(),
        Error::Other(OtherError::InvalidRequest { reason }) => reason.clone(),
        Error::InvalidConfig { setting, reason } => format!("invalid setting {}: {reason}", setting_key(setting)),
        Error::Closed { .. } => "the server is stopping, or no longer has the partition".to_owned(),
        Error::PartitionOffline { partition, cause, .. } => format!("{partition} is offline because {cause}"),
        Error::BatchTooLarge { size, limit } => format!("batch of {size} bytes exceeds the limit of {limit} bytes"),
        Error::GroupMaxSizeReached { group, limit } => {
            format!("group {group:?} has reached its limit of {limit} members")
        }
        Error::InvalidReplicationFactor { requested, nodes } => {
            format!("cannot place {requested} replicas on {nodes} nodes")
        }
        Error::DecompressedSizeExceeded { codec, limit } => {
            format!("{codec} batch decompresses to more than {limit} bytes (taffrail.decompressed.bytes.max)")
        }
        _ => error.to_string(),
    };
    text.truncate(text.floor_char_boundary(MAX_MESSAGE_BYTES));
    if text.is_empty() { None } else { Some(text) }
}

/// Returns the key of the topic setting with this Rust name. Any other name is returned unchanged.
fn setting_key(name: &str) -> &str {
    match table::set_by(name)[..] {
        [setting] => setting.key,
        _ => name,
    }
}

/// Returns the `error` and `error_message` fields for a result.
pub(super) fn fields<T>(result: &Result<T>) -> (Option<Error>, Option<String>) {
    match result {
        Ok(_) => (None, None),
        Err(error) => (Some(bare(error)), message(error)),
    }
}

/// Returns the bare error for a failed read or write of a partition.
pub(super) fn for_partition(error: &Error) -> Error {
    match error.last_attempt() {
        // The partition was deleted or moved, or the node is shutting down.
        Error::Closed { .. } | Error::ReplicaUnderRepair { .. } => NOT_LEADER_OR_FOLLOWER,
        // Java does not retry after this code.
        _ if of(error) == number::BROKER_NOT_AVAILABLE => NOT_LEADER_OR_FOLLOWER,
        _ => bare(error),
    }
}

/// Returns `true` if producers send a batch again after the code of `error`.
pub(super) fn is_retriable_for_produce(error: &Error) -> bool {
    matches!(
        of(error),
        number::CORRUPT_MESSAGE
            | number::UNKNOWN_TOPIC_OR_PARTITION
            | number::LEADER_NOT_AVAILABLE
            | number::NOT_LEADER_OR_FOLLOWER
            | number::REQUEST_TIMED_OUT
            | number::BROKER_NOT_AVAILABLE
            | number::REPLICA_NOT_AVAILABLE
            | number::COORDINATOR_LOAD_IN_PROGRESS
            | number::COORDINATOR_NOT_AVAILABLE
            | number::NOT_COORDINATOR
            | number::NOT_ENOUGH_REPLICAS
            | number::NOT_ENOUGH_REPLICAS_AFTER_APPEND
            | number::CONCURRENT_TRANSACTIONS
            | number::KAFKA_STORAGE_ERROR
            | number::FENCED_LEADER_EPOCH
            | number::UNKNOWN_LEADER_EPOCH
            | number::UNKNOWN_TOPIC_ID
    )
}

/// Returns the bare error for a failed call to a coordinator. Clients retry such a call only after the codes that are
/// specific to coordinators.
pub(super) fn for_coordinator(error: &Error) -> Error {
    match of(error) {
        number::NOT_LEADER_OR_FOLLOWER
        | number::BROKER_NOT_AVAILABLE
        | number::KAFKA_STORAGE_ERROR
        | number::FENCED_LEADER_EPOCH
        | number::UNKNOWN_LEADER_EPOCH => NOT_COORDINATOR,
        number::LEADER_NOT_AVAILABLE
        | number::REQUEST_TIMED_OUT
        | number::REPLICA_NOT_AVAILABLE
        | number::NOT_ENOUGH_REPLICAS
        | number::NOT_ENOUGH_REPLICAS_AFTER_APPEND
        | number::INVALID_REPLICATION_FACTOR
        | number::NOT_CONTROLLER => COORDINATOR_NOT_AVAILABLE,
        _ => bare(error),
    }
}

/// Like [`for_partition`], for `Fetch`. Java's consumer throws after any code that it does not expect.
pub(super) fn for_fetch(error: &Error) -> Error {
    let error = for_partition(error);
    match of(&error) {
        number::LEADER_NOT_AVAILABLE
        | number::REQUEST_TIMED_OUT
        | number::NOT_ENOUGH_REPLICAS
        | number::NOT_ENOUGH_REPLICAS_AFTER_APPEND
        | number::NOT_CONTROLLER => NOT_LEADER_OR_FOLLOWER,
        _ => error,
    }
}

/// Like [`for_fetch`], for `DescribeProducers` and `WriteTxnMarkers`. Java retries them after even fewer codes.
pub(super) fn for_partition_admin(error: &Error) -> Error {
    let error = for_fetch(error);
    match of(&error) {
        number::REPLICA_NOT_AVAILABLE
        | number::FENCED_LEADER_EPOCH
        | number::UNKNOWN_LEADER_EPOCH
        | number::OFFSET_NOT_AVAILABLE => NOT_LEADER_OR_FOLLOWER,
        _ => error,
    }
}

/// Like [`for_coordinator`], for `SyncGroup`. Java throws if the coordinator is loading, so the member must join again.
pub(super) fn for_sync_group(error: &Error) -> Error {
    if is_loading(error) { REBALANCE_IN_PROGRESS } else { for_coordinator(error) }
}

/// Like [`for_coordinator`], for the classic `Heartbeat`. Java does not expect a loading coordinator there either. As
/// in Kafka, the heartbeat then succeeds, because the member's session starts anew once the group is loaded.
pub(super) fn for_heartbeat(error: &Error) -> Option<Error> {
    if is_loading(error) { None } else { Some(for_coordinator(error)) }
}

/// Like [`for_coordinator`], for `ListGroups`. It asks for this node's own groups, so the client must retry here
/// instead of looking for another coordinator.
pub(super) fn for_list_groups(error: &Error) -> Error {
    let error = for_coordinator(error);
    if of(&error) == number::NOT_COORDINATOR { COORDINATOR_LOAD_IN_PROGRESS } else { error }
}

fn is_loading(error: &Error) -> bool {
    of(error) == number::COORDINATOR_LOAD_IN_PROGRESS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Retention, TopicConfig};

    /// The codes of a partition that is changing its leader, or that lacks a node, its replicas or its controller.
    const PARTITION_CONDITIONS: &[i16] = &[3, 5, 6, 7, 8, 9, 19, 20, 41, 74, 75, 78];
    /// The same for a coordinator, which can also be loading, or lose its disk.
    const COORDINATOR_CONDITIONS: &[i16] = &[5, 6, 7, 8, 9, 14, 15, 16, 19, 20, 38, 41, 56, 74, 75];
    /// Those of these codes whose exception extends Java's `RetriableException`.
    const RETRIABLE: &[i16] = &[3, 5, 6, 7, 9, 14, 15, 16, 19, 20, 41, 56, 74, 75, 78];

    /// Each row names the class of kafka-clients 4.4.0 that handles a response, and the codes after which it goes on.
    #[test]
    fn java_clients_go_on_after_every_transient_condition() {
        type Row = (&'static str, fn(&Error) -> Error, &'static [i16]);
        let partitions: &[Row] = &[
            ("Produce: Sender", for_partition, RETRIABLE),
            ("Fetch: FetchCollector", for_fetch, &[3, 6, 9, 56, 74, 75, 78]),
            ("ListOffsets: ListOffsetsHandler", for_partition, RETRIABLE),
            ("DeleteRecords: DeleteRecordsHandler", for_partition, RETRIABLE),
            ("DescribeProducers: DescribeProducersHandler", for_partition_admin, &[3, 6]),
            ("WriteTxnMarkers: AbortTransactionHandler", for_partition_admin, &[3, 6, 8, 9]),
        ];
        let heartbeat = |error: &Error| for_heartbeat(error).unwrap_or(REBALANCE_IN_PROGRESS);
        let coordinators: &[Row] = &[
            ("JoinGroup: JoinGroupResponseHandler", for_coordinator, &[14, 15, 16, 27]),
            ("SyncGroup: SyncGroupResponseHandler", for_sync_group, &[15, 16, 27]),
            ("Heartbeat: HeartbeatResponseHandler", heartbeat, &[15, 16, 27]),
            ("LeaveGroup: RemoveMembersFromConsumerGroupHandler", for_coordinator, &[14, 15, 16]),
            ("ConsumerGroupHeartbeat: AbstractHeartbeatRequestManager", for_coordinator, &[14, 15, 16]),
            ("OffsetCommit: OffsetCommitResponseHandler", for_coordinator, &[3, 7, 14, 15, 16]),
            ("OffsetFetch: ListConsumerGroupOffsetsHandler", for_coordinator, &[14, 15, 16]),
            ("OffsetDelete: DeleteConsumerGroupOffsetsHandler", for_coordinator, &[14, 15, 16]),
            ("ListGroups: KafkaAdminClient", for_list_groups, &[14, 15]),
            ("DescribeGroups: DescribeConsumerGroupsHandler", for_coordinator, &[14, 15, 16]),
            ("DeleteGroups: DeleteGroupsHandler", for_coordinator, &[14, 15, 16]),
            ("InitProducerId: FenceProducersHandler", for_coordinator, &[14, 15, 16, 51]),
            ("The other requests of a transaction: TransactionManager", for_coordinator, RETRIABLE),
            ("DescribeTransactions: DescribeTransactionsHandler", for_coordinator, &[14, 15, 16]),
        ];
        let mut unhandled = Vec::new();
        for (rows, conditions) in [(partitions, PARTITION_CONDITIONS), (coordinators, COORDINATOR_CONDITIONS)] {
            for (request, mapping, handled) in rows {
                let mut sent: Vec<_> = conditions.iter().map(|code| of(&mapping(&from_code(*code)))).collect();
                sent.retain(|code| !handled.contains(code));
                if !sent.is_empty() {
                    unhandled.push((request, sent));
                }
            }
        }
        assert_eq!(unhandled, []);
    }

    #[test]
    fn loading_coordinator_answers_as_kafkas_does() {
        assert_eq!(of(&for_sync_group(&COORDINATOR_LOAD_IN_PROGRESS)), 27);
        assert!(for_heartbeat(&COORDINATOR_LOAD_IN_PROGRESS).is_none());
    }

    #[test]
    fn messages_have_no_rust_names() {
        let oversized_hold = Retention::forever().hold_for_groups(["g"], u64::MAX);
        for error in [
            TopicConfig::new().segment_index_bytes(1).validate().unwrap_err(),
            TopicConfig::new().retention(oversized_hold).validate().unwrap_err(),
            Error::BatchTooLarge { size: 2, limit: 1 },
            Error::GroupMaxSizeReached { group: "g".to_owned(), limit: 1 },
            Error::InvalidReplicationFactor { requested: 2, nodes: 1 },
            Error::DecompressedSizeExceeded { codec: "gzip", limit: 1 },
        ] {
            let text = message(&error).unwrap();
            assert!(!text.contains(['`', '_']), "{text}");
        }
    }

    #[test]
    fn text_from_the_request_is_not_changed() {
        let error = TopicConfig::new().set("segment.ms", "a; `segment_bytes`").unwrap_err();
        assert_eq!(message(&error), Some(error.to_string()));
    }
}
