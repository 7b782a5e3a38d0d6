//! Converts between [`Error`] and Kafka's error codes.
//!
//! A code does not identify the variant or its fields. These *details* are sent in a side table that accompanies the
//! message. The table has one entry for each non-zero code in the message: the code again, and the length-prefixed
//! details. An error whose details are missing or not understood becomes [`OtherError::Remote`].
//!
//! Entries are matched to codes by their order. Adding an error field to a released message therefore needs a new
//! message version. This applies even to a tagged field, because an older node would skip the unknown field, and then
//! match that field's entry to the next code. For example, a message has code 3 in the new field, and code 6 in a later
//! one. The older node sees only code 6, takes the entry of code 3 for it, and so loses the details of that error.

use std::sync::Arc;

use super::decoder::{DecodeError, Decoder};
use super::encoder::Encoder;
use super::error_details::{Detail, DetailReader, put_bytes, put_variant, variant, variants};
use super::field::Field;
#[cfg(feature = "internals")]
use super::sampler::Sampler;
use crate::error::{Error, ErrorKind, OtherError, TimeoutReason};
use crate::types::NodeId;

/// The maximum nesting depth of decoded errors. Deeper causes keep only their error code.
const MAX_DEPTH: u8 = 4;
/// Once the side table has this size, further errors keep only their code.
const MAX_TABLE_BYTES: usize = 4 << 20;

/// The error codes that are retriable in Kafka or in this crate. The list decides whether an error that arrives without
/// details is retriable.
const RETRIABLE_CODES: &[i16] = &[
    2, 3, 5, 6, 7, 8, 9, 13, 14, 15, 16, 19, 20, 41, 51, 56, 70, 71, 72, 74, 75, 77, 78, 80, 83, 84, 88, 89, 95, 100,
    103, 106, 107, 113, 122, 123, 133,
];

/// Returns `Err` if the error field of a response is set.
pub(crate) fn check_error_field(error: Option<Error>) -> Result<(), Error> {
    match error {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Encodes the failure of a whole request.
pub(crate) fn encode_error(error: &Error) -> Vec<u8> {
    let mut out = Vec::new();
    put_entry(error, &mut out);
    out
}

/// Decodes an error that the node `from` encoded with [`encode_error`].
pub(crate) fn decode_error(from: NodeId, bytes: &[u8]) -> Result<Error, DecodeError> {
    let mut input = DetailReader { rest: bytes, from, depth: 0 };
    match take_entry(&mut input) {
        Some(error) if input.rest.is_empty() => Ok(error),
        _ => Err(DecodeError::new("malformed error")),
    }
}

impl From<DecodeError> for Error {
    fn from(error: DecodeError) -> Self {
        Self::invalid_request(error.to_string())
    }
}

impl Field for Option<Error> {
    fn is_initial(&self) -> bool {
        self.is_none()
    }

    fn write(&self, encoder: &mut Encoder) {
        let code = self.as_ref().map_or(0, error_code);
        code.write(encoder);
        if let Some(error) = self
            && encoder.error_details().len() < MAX_TABLE_BYTES
        {
            put_entry(error, encoder.error_details());
        }
    }

    fn read(&mut self, decoder: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let code = i16::from_be_bytes(decoder.fixed()?);
        if code != 0 {
            let table = decoder.error_details();
            let error = match take_entry(table) {
                Some(detailed) if error_code(&detailed) == code => detailed,
                _ => from_code(table.from, code),
            };
            *self = Some(error);
        }
        Ok(())
    }

    #[cfg(feature = "internals")]
    fn randomize(&mut self, sampler: &mut Sampler) {
        let mut code = 0_i16;
        code.randomize(sampler);
        *self = if code == 0 { None } else { Some(from_code(NodeId(0), code)) };
    }
}

/// The cause of another error.
impl Detail for Arc<Error> {
    fn put(&self, out: &mut Vec<u8>) {
        put_entry(self, out);
    }

    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        take_entry(input).map(Self::new)
    }
}

/// Appends an entry of the side table: the error's code and its details.
fn put_entry(error: &Error, out: &mut Vec<u8>) {
    let mut details = Vec::new();
    // `last_attempt` replaces a timeout after retries with the error of the last attempt, as `error_code` does.
    error.last_attempt().put(&mut details);
    error_code(error).put(out);
    put_bytes(&details, out);
}

/// Reads the next entry of the side table. Returns `None` if it is missing or malformed.
fn take_entry(input: &mut DetailReader<'_>) -> Option<Error> {
    let code = i16::take(input)?;
    if code == 0 {
        return None;
    }
    let bytes = input.bytes()?;
    let mut details = DetailReader { rest: bytes, from: input.from, depth: input.depth + 1 };
    if details.depth <= MAX_DEPTH
        && let Some(error) = Error::take(&mut details)
    {
        return Some(error);
    }
    Some(from_code(input.from, code))
}

/// Returns the error for a code that the node `from` sent without usable details.
fn from_code(from: NodeId, code: i16) -> Error {
    if code == BROKER_NOT_AVAILABLE {
        return Error::Other(OtherError::NodeUnavailable { node: from });
    }
    let kind = if code == NOT_ENOUGH_REPLICAS_AFTER_APPEND {
        ErrorKind::OutcomeUnknown
    } else if RETRIABLE_CODES.contains(&code) {
        ErrorKind::Retriable
    } else {
        ErrorKind::NonRetriable
    };
    Error::Other(OtherError::Remote { code, kind, message: "no details".to_owned() })
}

/// Generates a constant for each of Kafka's error codes, the function `error_code`, and the encoding of the details.
///
/// Each row has a code, followed by the variants of [`Error`] that are sent with it. For example:
///
/// ```text
/// BROKER_NOT_AVAILABLE = 8: NodeUnavailable { node } in Other = 126;
/// ```
///
/// This gives Kafka's code 8 to `Error::Other(OtherError::NodeUnavailable { node })`. Its details are the number
/// 126, which identifies the variant, followed by the listed fields in order.
macro_rules! error_codes {
    ($(
        $name:ident = $code:literal:
        $($variant:ident $({ $($field:ident),* })? $(in $wrapper:ident)? = $variant_code:literal),+;
    )*) => {
        $(const $name: i16 = $code;)*

        /// Returns Kafka's error code, which is never 0.
        #[allow(clippy::match_same_arms, reason = "several variants share a code")]
        pub(crate) fn error_code(error: &Error) -> i16 {
            match error {
                $($(variant!(Error::$variant { .. } $(in $wrapper)?) => $name,)+)*
                // These errors are sent without details, and arrive as `NodeUnavailable`. If they arrived unchanged,
                // the receiver would wrongly conclude that its own log is closed, forked, locked or starting.
                Error::Closed { .. }
                | Error::Forked
                | Error::Locked { .. }
                | Error::MetadataNotLoaded => BROKER_NOT_AVAILABLE,
                // This node has stopped retrying. The receiver retries until its own deadline, so it gets only the
                // error of the last attempt.
                Error::TimedOut { reason: TimeoutReason::Retries { cause, .. } } => error_code(cause),
                // Only a consumer returns this error, so no node sends it.
                Error::RebalanceListener { .. } => UNKNOWN_SERVER_ERROR,
                Error::Other(OtherError::Remote { code: 0, .. }) => UNKNOWN_SERVER_ERROR,
                Error::Other(OtherError::Remote { code, .. }) => *code,
            }
        }

        variants! {
            Error {
                Remote { code, kind, message } in Other = 100,
                $($($variant $({ $($field),* })? $(in $wrapper)? = $variant_code,)+)*
            }
            except Error::Closed { .. }
                | Error::Forked
                | Error::Locked { .. }
                | Error::MetadataNotLoaded
                | Error::RebalanceListener { .. }
                | Error::TimedOut { reason: TimeoutReason::Retries { .. } }
        }
    };
}

error_codes! {
    UNKNOWN_SERVER_ERROR = -1:
        LogEndOffsetMismatch { expected, actual } = 101,
        AppendConflict { partition, expected, log_end_offset } = 208,
        AppenderFailed { cause } = 209,
        FlushOfOtherHandle { cause } in Other = 214,
        NoCommittedOffset { group, partition } = 102,
        CorruptCoordinatorState { path, offset, reason } = 103,
        NotAssigned { topic, partition } = 104,
        NothingAssigned = 210,
        InputNotCommitted { partition } = 211,
        UnfinishedRecord { partition, offset, reason } = 139,
        UnknownProducerId { producer_id } in Other = 213,
        BufferExhausted { limit } = 105,
        ProducerIdsExhausted in Other = 106,
        Internal { reason } = 107;
    OFFSET_OUT_OF_RANGE = 1:
        OffsetOutOfRange { partition, requested, log_start_offset, log_end_offset } = 108,
        BelowHighWatermark { requested, high_watermark } = 109,
        AboveHighWatermark { partition, requested, high_watermark } = 110,
        LogTruncation { partition, epoch, position, divergent_offset } = 111;
    CORRUPT_MESSAGE = 2:
        Corrupt { path, position, offsets, reason } = 112,
        InvalidBatch { position, reason } = 113;
    UNKNOWN_TOPIC_OR_PARTITION = 3:
        UnknownTopic { name } = 114,
        UnknownPartition { topic, partition, partitions } = 115;
    LEADER_NOT_AVAILABLE = 5: LeaderNotAvailable { partition } = 116;
    NOT_LEADER_OR_FOLLOWER = 6:
        LogChanged { offset } = 117,
        NotLeader { partition } = 118,
        LeadershipLost { partition } in Other = 119;
    REQUEST_TIMED_OUT = 7:
        Operation in TimedOut = 120,
        Request { node } in TimedOut = 121,
        CommitOutcomeUnknown { cause } = 122,
        Delivery { partition, is_outcome_unknown, cause } in TimedOut = 123,
        DeliveryUnknown { partition, cause } = 124,
        FlushIncomplete { cause } = 206,
        Wait { condition } in TimedOut = 125;
    BROKER_NOT_AVAILABLE = 8: NodeUnavailable { node } in Other = 126;
    REPLICA_NOT_AVAILABLE = 9: ReplicaUnderRepair { partition } = 127;
    MESSAGE_TOO_LARGE = 10:
        DecompressedSizeExceeded { codec, limit } = 128,
        BatchTooLarge { size, limit } = 129,
        RequestTooLarge { size, limit } in Other = 130,
        RecordTooLarge { size, limit, container } = 131;
    OFFSET_METADATA_TOO_LARGE = 12: OffsetMetadataTooLarge { partition, size, limit } = 132;
    COORDINATOR_LOAD_IN_PROGRESS = 14: CoordinatorLoading { group } in Other = 133;
    NOT_COORDINATOR = 16: NotCoordinator { partition } in Other = 134;
    INVALID_TOPIC_EXCEPTION = 17:
        InvalidName { name, reason } = 135,
        TopicNameCollision { name, existing } = 136;
    NOT_ENOUGH_REPLICAS = 19: NotEnoughReplicas { partition, in_sync, required } = 137;
    NOT_ENOUGH_REPLICAS_AFTER_APPEND = 20: NotEnoughReplicasAfterAppend { partition, in_sync, required } = 138;
    ILLEGAL_GENERATION = 22:
        IllegalGeneration { group, generation } in Other = 140;
    INCONSISTENT_GROUP_PROTOCOL = 23: InconsistentGroupProtocol { group, reason } = 141;
    UNKNOWN_MEMBER_ID = 25:
        UnknownMemberId { group, member, reason } = 142,
        UnknownInstanceId { group, instance } = 143,
        OffsetsReset { group, partitions } = 216;
    INVALID_SESSION_TIMEOUT = 26: InvalidSessionTimeout { timeout } in Other = 144;
    REBALANCE_IN_PROGRESS = 27: RebalanceInProgress { group } in Other = 145;
    INVALID_TIMESTAMP = 32: InvalidTimestamp { timestamp, reason } = 146;
    UNSUPPORTED_VERSION = 35: UnsupportedProtocol { node, feature } = 147;
    TOPIC_ALREADY_EXISTS = 36:
        TopicExists { name } = 148,
        DuplicateTopicId { name, id, existing } in Other = 149;
    INVALID_PARTITIONS = 37: InvalidPartitions { topic, partitions, requested } = 150;
    INVALID_REPLICATION_FACTOR = 38: InvalidReplicationFactor { requested, nodes } = 151;
    INVALID_REPLICA_ASSIGNMENT = 39: InvalidReassignment { reason } = 152;
    INVALID_CONFIG = 40:
        InvalidConfig { setting, reason } = 153,
        UnknownSetting { kind, name, closest } = 154;
    NOT_CONTROLLER = 41:
        NotController { node } in Other = 155,
        NoController in TimedOut = 156,
        QuorumStopped { reason } in Other = 157;
    INVALID_REQUEST = 42:
        InvalidRequest { reason } in Other = 158,
        InvalidVoterChange { node, reason } = 159;
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43: LegacyFormat { path, position, magic } = 160;
    POLICY_VIOLATION = 44:
        OffsetPinned { pinned, requested } = 161,
        CleanupPolicyMismatch { reason } = 162,
        ManagedPartition { reason } = 163,
        InvalidLeaderEpoch { reason } = 164,
        ReplicationViolation { reason } in Other = 165;
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45: OutOfOrderSequence { producer_id, expected, found } = 166;
    INVALID_PRODUCER_EPOCH = 47: TransactionTimedOut { id, timeout, reason } = 167;
    INVALID_TXN_STATE = 48:
        TransactionAborted = 168,
        InvalidTransactionState { reason } = 169;
    INVALID_PRODUCER_ID_MAPPING = 49: InvalidProducerIdMapping { id } = 170;
    CONCURRENT_TRANSACTIONS = 51: ConcurrentTransactions = 171;
    TRANSACTION_COORDINATOR_FENCED = 52: CoordinatorFenced { producer_id, epoch, current } = 172;
    KAFKA_STORAGE_ERROR = 56:
        Io { operation, path, source } = 173,
        CorruptFile { path, reason } = 174,
        Tier { location, problem, detail } = 207,
        PartitionOffline { partition, cause } = 175,
        UnacknowledgedLoss { partition, reason } = 176,
        UnsupportedVersion { path, found, supported, reason } = 215,
        InvalidLogDir { path, reason } = 178,
        CorruptMetadataLog { path, offset, reason } = 179,
        Poisoned { path, cause } = 180;
    NON_EMPTY_GROUP = 68: GroupNotEmpty { group } = 181;
    GROUP_ID_NOT_FOUND = 69: UnknownGroup { group } = 182;
    FETCH_SESSION_ID_NOT_FOUND = 70: InvalidFetchSession in Other = 183;
    FENCED_LEADER_EPOCH = 74: FencedLeaderEpoch { partition, epoch, current } in Other = 184;
    UNKNOWN_LEADER_EPOCH = 75: UnknownLeaderEpoch { partition, epoch, current } in Other = 185;
    UNSUPPORTED_COMPRESSION_TYPE = 76: CodecDisabled { codec } = 186;
    STALE_BROKER_EPOCH = 77: StaleNodeEpoch { node } in Other = 187;
    OFFSET_NOT_AVAILABLE = 78: OffsetNotAvailable { partition } in Other = 188;
    GROUP_MAX_SIZE_REACHED = 81: GroupMaxSizeReached { group, limit } = 189;
    FENCED_INSTANCE_ID = 82: FencedInstanceId { group, instance } = 190;
    GROUP_SUBSCRIBED_TO_TOPIC = 86: GroupSubscribedToTopic { group, topic } = 191;
    INVALID_RECORD = 87:
        NullKey { index } = 192,
        InvalidRecord { reason } = 193;
    UNSTABLE_OFFSET_COMMIT = 88: UnstableOffsetCommit { group, partition } = 194;
    PRODUCER_FENCED = 90: ProducerFenced { producer_id, epoch, current } = 195;
    INVALID_UPDATE_VERSION = 95: StalePartitionEpoch { partition } in Other = 196;
    UNKNOWN_TOPIC_ID = 100: UnknownTopicId { id } in Other = 197;
    DUPLICATE_BROKER_REGISTRATION = 101: DuplicateNodeId { node } = 198;
    INCONSISTENT_TOPIC_ID = 103:
        InconsistentTopicId { path, found, expected } = 199,
        TopicIdMismatch { name } = 212;
    INCONSISTENT_CLUSTER_ID = 104: InconsistentClusterId { path, found, expected } = 200;
    INELIGIBLE_REPLICA = 107: IneligibleReplica { partition, node } in Other = 201;
    FENCED_MEMBER_EPOCH = 110: FencedMemberEpoch { group, member, epoch } = 202;
    STALE_MEMBER_EPOCH = 113: StaleMemberEpoch { group, member, epoch } = 203;
    TRANSACTION_ABORTABLE = 120: TransactionAbortable { cause } = 204;
    INVALID_REGULAR_EXPRESSION = 128: InvalidPattern { pattern, reason } = 205;
}
