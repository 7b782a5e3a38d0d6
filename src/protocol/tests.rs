//! Tests of the codec. `tests/interop` checks the layouts of the messages.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::error::{
    CloseReason, Corruption, Error, ErrorKind, LogDirProblem, MembershipProblem, OtherError, TimeoutReason,
};
use crate::ids::DirectoryId;
use crate::types::{NodeId, Offset, TopicId};

const PEER: NodeId = NodeId(7);

structs! {
    struct TestRequest {
        name: Option<String>,
        count: u32 [versions 1..=2] = 9,
        offset: Option<Offset> [tag 1],
        records: Vec<Bytes> [versions 2..=2] [tag 10000],
    }

    struct TestRecord {
        text: String,
        names: Vec<Option<String>>,
        id: DirectoryId,
        arrays: Vec<Option<Vec<i8>>>,
        number: i8 [tag 0],
    }

    struct TestResponse {
        errors: Vec<Option<Error>>,
    }
}
request!(0: TestRequest => TestResponse, 0..=2, flexible 1);

fn decode<M: Message>(bytes: &[u8]) -> Result<M, String> {
    M::decode(PEER, &[Bytes::copy_from_slice(bytes)], &[]).map_err(|error| error.to_string())
}

fn round_trip<M: Message>(message: &M) -> M {
    let encoded = message.encode();
    M::decode(PEER, &encoded.body, &encoded.error_details).unwrap()
}

fn round_trip_error(error: &Error) -> Error {
    decode_error(PEER, &encode_error(error)).unwrap()
}

#[test]
fn version_selects_fields_and_length_encoding() {
    let request = TestRequest { name: Some("a".into()), count: 2, offset: None, records: vec!["b".into()] };
    // Each case is (version, encoded bytes, `count` after decoding).
    let layouts: [(i16, &[u8], u32); 3] = [
        (0, &[0, 1, b'a'], 9),
        (1, &[2, b'a', 0, 0, 0, 2, 0], 2),
        (2, &[2, b'a', 0, 0, 0, 2, 1, 0x90, 0x4e, 3, 2, 2, b'b'], 2),
    ];
    for (version, bytes, count) in layouts {
        let body = TestRequest::FORMAT.encode(&request, version).body;
        assert_eq!(body.concat(), bytes);
        let mut decoded = TestRequest::default();
        TestRequest::FORMAT.decode(&mut decoded, version, PEER, &body, &[]).unwrap();
        assert_eq!((decoded.name.as_deref(), decoded.count), (Some("a"), count));
    }
    let result = TestRequest::FORMAT.decode(&mut TestRequest::default(), 3, PEER, &request.encode().body, &[]);
    assert_eq!(result, Err(DecodeError::new("unsupported version")));
}

#[test]
fn unknown_tags_are_skipped() {
    // The message has two tagged fields: the unknown tag 0, and tag 1 with the offset.
    let request: TestRequest = decode(&[0, 0, 0, 0, 0, 2, 0, 2, 9, 9, 1, 8, 0, 0, 0, 0, 0, 0, 0, 5]).unwrap();
    assert_eq!(request.offset, Some(Offset(5)));
}

#[test]
fn malformed_messages_are_rejected() {
    let cases: [(&[u8], &str); 9] = [
        (&[0xff, 0xff, 0xff, 0xff, 0x0f], "unexpected end of input in field name"),
        (&[0xff, 0xff, 0xff, 0xff, 0x10], "varint exceeds 32 bits in field name"),
        (&[2, 0xff], "invalid UTF-8 in field name"),
        (&[0, 0x80, 0, 0, 0, 0], "value out of range in field count"),
        (&[0, 0, 0, 0, 0, 0, 0], "trailing bytes"),
        (&[0, 0, 0, 0, 0, 2, 5, 0, 5, 0], "tags out of order"),
        (&[0, 0, 0, 0, 0, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0], "unexpected end of input in field offset"),
        (&[0, 0, 0, 0, 0, 1, 1, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0], "trailing bytes in field offset"),
        (&[0, 0, 0, 0, 0, 1, 0x90, 0x4e, 1, 0], "invalid length in field records"),
    ];
    for (bytes, expected) in cases {
        assert_eq!(decode::<TestRequest>(bytes).unwrap_err(), expected);
    }
}

const RECORD_FORMAT: Format = Format { versions: 0..=1, flexible_since: Some(1) };

fn decode_record(bytes: &[u8]) -> Result<TestRecord, String> {
    Ok(RECORD_FORMAT.decode_record(bytes)?)
}

#[test]
fn flexible_record_round_trips() {
    let record = TestRecord {
        text: "é".repeat(100),
        names: vec![None, Some("b".to_owned())],
        id: DirectoryId([9; 16]),
        arrays: vec![None, Some(Vec::new()), Some(vec![1; 300])],
        number: 7,
    };
    let bytes = RECORD_FORMAT.encode_record(&record, 1);
    let untagged = bytes.strip_suffix(&[1, 0, 1, 7]).unwrap();
    // Add the unknown tags 5 and 200.
    let extended = [untagged, &[3, 0, 1, 7, 5, 2, 1, 2, 0xc8, 1, 0]].concat();
    assert_eq!(format!("{:?}", decode_record(&extended).unwrap()), format!("{record:?}"));
}

#[test]
fn malformed_records_are_rejected() {
    let untagged = [&[0, 1, 1, 1][..], &[0; 16], &[1]].concat();
    let with_tags = |tags: &[u8]| [&untagged[..], tags].concat();
    let cases: [(&[u8], &str); 9] = [
        (&[0, 1, 0], "invalid length in field text"),
        (&[0, 1, 9, 1], "unexpected end of input in field text"),
        (&[0, 1, 1, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80], "varint exceeds 32 bits in field names"),
        (&[0, 1, 1, 0xff, 0xff, 0xff, 0xff, 0x1f], "varint exceeds 32 bits in field names"),
        (&with_tags(&[2, 1, 0, 0, 0]), "tags out of order"),
        (&with_tags(&[1, 0, 2, 9, 9]), "trailing bytes in field number"),
        (&[0, 0, 0xff, 0xff], "invalid length in field text"),
        (&[0, 0, 0xff, 0xfe], "invalid length in field text"),
        (&[0, 0, 0, 0, 0xff, 0xff, 0xff, 0xfe], "invalid length in field names"),
    ];
    for (bytes, expected) in cases {
        assert_eq!(decode_record(bytes).unwrap_err(), expected);
    }
}

#[test]
fn record_with_an_overlong_string_stays_readable() {
    let record = TestRecord { text: "é".repeat(20_000), ..TestRecord::default() };
    let bytes = RECORD_FORMAT.encode_record(&record, 0);
    assert_eq!(decode_record(&bytes).unwrap().text.len(), 32_766);
}

#[test]
fn decoded_memory_is_proportional_to_input() {
    // The array length claims about one group per remaining byte, which would need far more memory than the input.
    let bytes = [&[0, 0, 0, 0, 0x80, 0x80, 0x04][..], &vec![0; 1 << 16]].concat();
    assert_eq!(decode::<ConsumerGroupDescribeResponse>(&bytes).unwrap_err(), "memory limit exceeded in field groups");

    let partitions = vec![PartitionError::default(); 50_000];
    let topics = vec![TopicErrors { partitions, ..Default::default() }];
    assert_eq!(round_trip(&OffsetDeleteResponse { topics, ..Default::default() }).topics[0].partitions.len(), 50_000);
}

#[test]
fn oversized_values_are_clamped_or_rejected() {
    let request = round_trip(&TestRequest { count: u32::MAX, offset: Some(Offset(u64::MAX)), ..Default::default() });
    assert_eq!((request.count, request.offset), (0x7fff_ffff, Some(Offset::MAX)));
    for (max_wait, millis) in [(Duration::MAX, 0x7fff_ffff), (Duration::from_nanos(1), 1)] {
        assert_eq!(round_trip(&FetchRequest { max_wait, ..Default::default() }).max_wait.as_millis(), millis);
    }
    let body = OffsetDeleteRequest { group_id: "g".repeat(1 << 16), ..Default::default() }.encode().body;
    assert_eq!(decode::<OffsetDeleteRequest>(&body.concat()).unwrap_err(), "invalid length in field group_id");
}

#[test]
fn contiguous_records_are_not_copied() {
    let records = Bytes::from(vec![1; 4096]);
    let decoded = round_trip(&TestRequest { records: vec![records.clone(); 2], ..Default::default() });
    assert!(decoded.records.iter().map(|bytes| bytes.as_ptr_range()).eq(vec![records.as_ptr_range(); 2]));
}

#[test]
fn input_can_be_split_anywhere_but_not_truncated() {
    let records = vec![vec![1; 600].into(), Bytes::new()];
    let request = TestRequest { name: Some("\u{e4}".into()), count: 1, offset: Some(Offset(2)), records };
    let bytes = Bytes::from(request.encode().body.concat());
    for split in 0..bytes.len() {
        let chunks = [bytes.slice(..split), Bytes::new(), bytes.slice(split..)];
        assert_eq!(TestRequest::decode(PEER, &chunks, &[]).unwrap().encode().body.concat(), bytes);
        assert!(TestRequest::decode(PEER, &chunks[..2], &[]).is_err());
    }
}

#[test]
fn errors_keep_their_variants_and_fields() {
    let reason = Corruption::Checksum { stored: u32::MAX, computed: 1 };
    let corrupt = Error::Corrupt { path: "a/b".into(), position: 3, offsets: Offset(1)..Offset(u64::MAX), reason };
    let reason = MembershipProblem::SessionTimeout { timeout: Duration::MAX };
    let errors = [
        Error::Poisoned { path: "a".into(), cause: Arc::new(corrupt) },
        Error::UnknownMemberId { group: "g".into(), member: "m".into(), reason },
        Error::InconsistentTopicId { path: "a".into(), found: Some(TopicId([1; 16])), expected: TopicId([2; 16]) },
        Error::NotLeader { partition: ("t", 1).into() },
        Error::Other(OtherError::LeadershipLost { partition: ("t", 2).into() }),
        Error::invalid_record("reason"),
        Error::NotEnoughReplicas { partition: ("t", 3).into(), in_sync: 1, required: 2 },
        Error::timed_out(),
        Error::wait_timed_out("a leader".to_owned()),
        Error::TimedOut { reason: TimeoutReason::NoController },
        Error::TimedOut {
            reason: TimeoutReason::Delivery {
                partition: ("t", 4).into(),
                is_outcome_unknown: true,
                cause: Arc::new(Error::request_timed_out(PEER)),
            },
        },
        Error::ConcurrentTransactions,
        Error::Other(OtherError::NodeUnavailable { node: NodeId(1) }),
        Error::Other(OtherError::Remote { code: 0, kind: ErrorKind::Poisoned, message: "m".into() }),
    ];
    for error in &errors {
        assert_eq!(format!("{:?}", round_trip_error(error)), format!("{error:?}"));
    }
    let response = TestResponse { errors: errors.into_iter().flat_map(|error| [None, Some(error)]).collect() };
    assert_eq!(format!("{:?}", round_trip(&response)), format!("{response:?}"));
}

#[test]
fn io_errors_keep_their_message_and_category() {
    for number in 1..100 {
        let error = Error::io("write", "a", io::Error::from_raw_os_error(number));
        let received = round_trip_error(&error);
        assert_eq!((received.to_string(), received.kind()), (error.to_string(), error.kind()));
    }
}

#[test]
fn closed_forked_and_locked_errors_arrive_as_node_unavailable() {
    let locked = Error::Locked { path: "a".into(), owner: None };
    for error in [Error::closed("a", CloseReason::LogClosed), Error::Forked, locked] {
        assert!(matches!(round_trip_error(&error), Error::Other(OtherError::NodeUnavailable { node: PEER })));
        let response = round_trip(&TestResponse { errors: vec![Some(error), Some(Error::timed_out())] });
        assert!(matches!(
            response.errors[..],
            [
                Some(Error::Other(OtherError::NodeUnavailable { node: PEER })),
                Some(Error::TimedOut { reason: TimeoutReason::Operation })
            ]
        ));
    }
}

#[test]
fn timeout_after_retries_arrives_as_its_cause() {
    let error = Error::LeaderNotAvailable { partition: ("t", 0).into() }.at_deadline();
    assert_eq!(super::error_code(&error), 5);
    assert!(matches!(round_trip_error(&error), Error::LeaderNotAvailable { .. }));
}

#[test]
fn errors_without_usable_details_keep_their_code() {
    let encoded = TestResponse { errors: vec![Some(Error::timed_out())] }.encode();
    let mut unknown_variant = encoded.error_details;
    *unknown_variant.last_mut().unwrap() = b'x';
    for details in [Vec::new(), vec![0xff], unknown_variant, encode_error(&Error::TransactionAborted)] {
        let response = TestResponse::decode(PEER, &encoded.body, &details).unwrap();
        assert!(matches!(
            response.errors[..],
            [Some(Error::Other(OtherError::Remote { code: 7, kind: ErrorKind::Retriable, .. }))]
        ));
    }
}

#[test]
fn error_details_are_bounded() {
    let nested = (0..50).fold(Error::timed_out(), |cause, _| Error::TransactionAbortable { cause: Arc::new(cause) });
    assert_eq!(format!("{:?}", round_trip_error(&nested)).matches("TransactionAbortable").count(), 4);

    let errors = vec![Some(Error::UnknownGroup { group: "g".repeat(1 << 20) }); 5];
    let errors = round_trip(&TestResponse { errors }).errors;
    assert!(matches!(
        errors[3..],
        [Some(Error::UnknownGroup { .. }), Some(Error::Other(OtherError::Remote { code: 69, .. }))]
    ));
}

/// Asserts that the variants in `names` have consecutive codes from 100, and that there are no other variants. A `-`
/// stands for the code of a removed variant.
#[track_caller]
fn assert_variant_codes(codes: &[(i64, &str)], names: &str) {
    let mut codes = codes.to_vec();
    codes.sort_unstable();
    let expected: Vec<_> = (100..).zip(names.split_whitespace()).filter(|(_, name)| *name != "-").collect();
    assert_eq!(codes, expected);
}

/// Other nodes depend on these codes. Rename a variant in place, and add a new one at the end of its list.
#[test]
fn variant_codes_are_stable() {
    assert_variant_codes(ErrorKind::VARIANT_CODES, "NonRetriable Retriable Poisoned Corruption OutcomeUnknown");
    assert_variant_codes(
        Corruption::VARIANT_CODES,
        "Missing Truncated Length Magic Checksum Header Record Compression UnexpectedBaseOffset Epoch Malformed \
         Unreadable",
    );
    assert_variant_codes(
        LogDirProblem::VARIANT_CODES,
        "PathExists IsPartition NotAPartition - NotFormatted AlreadyFormatted InCluster Standalone
         WrongNodeId MetadataLogReplaced MetadataLogRolledBack OutdatedVoter UnfinishedConversion NothingToConvert
         KafkaBroker UnfinishedImport NothingToImport InvalidImportTarget ChangedDuringImport InvalidExportTarget
         NodeNotExportable IncompletePartition NotALog NotABackup UnfinishedBackup PendingBackup UnreplayedJournal
         UnfinishedRepair NoPartitions IsLog DanglingLink - BackupInsideLog NoTopicConfigs
         IdsTooHighToExport NoReplica IsBackup NoMetadataLog PartitionOfLog NothingToRestore InvalidRestoreTarget
         UnfinishedRestore NothingToRecover UnfinishedRecovery Superseded - OtherHistory PartialBackup",
    );
    assert_variant_codes(
        MembershipProblem::VARIANT_CODES,
        "NotJoined NotSubscribed MaxPollInterval SessionTimeout RebalanceTimeout PartitionReassigned Removed",
    );
    assert_variant_codes(
        Error::VARIANT_CODES,
        "Remote LogEndOffsetMismatch NoCommittedOffset CorruptCoordinatorState NotAssigned BufferExhausted
         ProducerIdsExhausted Internal OffsetOutOfRange BelowHighWatermark AboveHighWatermark LogTruncation Corrupt
         InvalidBatch UnknownTopic UnknownPartition LeaderNotAvailable LogChanged NotLeader LeadershipLost Operation
         Request CommitOutcomeUnknown Delivery DeliveryUnknown Wait NodeUnavailable
         ReplicaUnderRepair DecompressedSizeExceeded BatchTooLarge RequestTooLarge RecordTooLarge
         OffsetMetadataTooLarge CoordinatorLoading NotCoordinator InvalidName TopicNameCollision NotEnoughReplicas
         NotEnoughReplicasAfterAppend UnfinishedRecord IllegalGeneration InconsistentGroupProtocol UnknownMemberId
         UnknownInstanceId InvalidSessionTimeout RebalanceInProgress InvalidTimestamp UnsupportedProtocol TopicExists
         DuplicateTopicId InvalidPartitions InvalidReplicationFactor InvalidReassignment InvalidConfig UnknownSetting
         NotController NoController QuorumStopped InvalidRequest InvalidVoterChange LegacyFormat OffsetPinned
         CleanupPolicyMismatch ManagedPartition InvalidLeaderEpoch ReplicationViolation OutOfOrderSequence
         TransactionTimedOut TransactionAborted InvalidTransactionState InvalidProducerIdMapping
         ConcurrentTransactions CoordinatorFenced Io CorruptFile PartitionOffline UnacknowledgedLoss
         - InvalidLogDir CorruptMetadataLog Poisoned GroupNotEmpty UnknownGroup InvalidFetchSession
         FencedLeaderEpoch UnknownLeaderEpoch CodecDisabled StaleNodeEpoch OffsetNotAvailable GroupMaxSizeReached
         FencedInstanceId GroupSubscribedToTopic NullKey InvalidRecord UnstableOffsetCommit ProducerFenced
         StalePartitionEpoch UnknownTopicId DuplicateNodeId InconsistentTopicId InconsistentClusterId
         IneligibleReplica FencedMemberEpoch StaleMemberEpoch TransactionAbortable InvalidPattern FlushIncomplete Tier
         AppendConflict AppenderFailed NothingAssigned InputNotCommitted TopicIdMismatch UnknownProducerId
         FlushOfOtherHandle UnsupportedVersion OffsetsReset",
    );
    assert_variant_codes(
        crate::error::TierProblem::VARIANT_CODES,
        "Unavailable AccessDenied Missing Corrupt OtherFormat Unsupported OtherLog Fenced Diverged NotOwner NoStore
         FeatureDisabled Misconfigured",
    );
}

#[test]
fn unknown_variant_code_falls_back_to_kafka_code() {
    // Zigzag varints: Kafka's code 6, 5 bytes of details, the variant code 118, the topic and the partition.
    let mut bytes = [12, 10, 0xec, 0x01, 2, b't', 0];
    assert_eq!(encode_error(&Error::NotLeader { partition: ("t", 0).into() }), bytes);

    bytes[3] = 0x7f;
    let error = decode_error(PEER, &bytes).unwrap();
    assert!(matches!(error, Error::Other(OtherError::Remote { code: 6, kind: ErrorKind::Retriable, .. })), "{error:?}");
}
