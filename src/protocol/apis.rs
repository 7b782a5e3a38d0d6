//! The API key, the response type and the supported versions of the nodes' requests. `flexible` gives the first version
//! that uses compact lengths and tagged fields (KIP-482). Keys from 10000 up do not exist in Kafka.
//!
//! Nodes send each other the highest listed version of a request. The remaining versions are for Kafka clients.
//!
//! The requests that only Kafka clients send are listed in `client_apis`.
//!
//! The keys from 10500 to 10599 are for remote administration, and are listed in `wire::operator::messages`. Key 10200
//! is in `cluster::rpc::admin_messages`.

#[cfg(feature = "internals")]
use super::message::MessageType;
use super::{Request, messages, request};

/// Returns `true` for the requests that transfer records. The transport is allowed to deliver other requests ahead of
/// these.
pub(crate) const fn is_bulk(api_key: i16) -> bool {
    matches!(
        api_key,
        messages::ProduceRequest::API_KEY
            | messages::ConditionalProduceRequest::API_KEY
            | messages::FetchRequest::API_KEY
            | messages::FetchSnapshotRequest::API_KEY
            | messages::RepairFetchRequest::API_KEY
            | messages::DeletedBatchesRequest::API_KEY
            | messages::ReplicaFetchRequest::API_KEY
            // This request has no records. It is included so that it does not overtake the fetch that it interrupts.
            | messages::InterruptFetchRequest::API_KEY
            // This request has no records either. It measures how long records queue, so it must wait behind them.
            | messages::PathEchoRequest::API_KEY
    )
}

/// Returns `true` for the requests that a node holds until it has something to report.
pub(crate) const fn is_long_poll(api_key: i16) -> bool {
    matches!(
        api_key,
        messages::FetchRequest::API_KEY
            | messages::ReplicaFetchRequest::API_KEY
            | messages::FetchMetadataRequest::API_KEY
    )
}

/// Implemented once for each API key, so that a duplicate fails to compile.
#[allow(dead_code, reason = "only its implementations matter")]
pub(super) trait UniqueKey<const KEY: i16> {}

/// Implements [`Request`] for each row of the form `key: Request => Response, versions, flexible first_version;`.
macro_rules! apis {
    ($($key:literal: $request:ident => $response:ident, $versions:expr $(, flexible $flexible:literal)?;)*) => {
        $(request!($key: messages::$request => messages::$response, $versions $(, flexible $flexible)?);)*

        $(impl $crate::protocol::apis::UniqueKey<$key> for () {})*

        /// Returns the name of the request with `api_key`, if it is in this list.
        #[allow(dead_code, reason = "only the requests of nodes are logged")]
        pub(crate) const fn request_name(api_key: i16) -> Option<&'static str> {
            match api_key {
                $($key => Some(stringify!($request)),)*
                _ => None,
            }
        }

        /// Every request, followed by its response.
        // Unlike a static, a constant generates no code unless it is used.
        #[cfg(feature = "internals")]
        pub(crate) const MESSAGE_TYPES: &[MessageType] = &[$(
            MessageType::of::<messages::$request>($key, stringify!($request)),
            MessageType::of::<messages::$response>($key, stringify!($response)),
        )*];
    };
}
pub(super) use apis;

apis! {
    // Records
    0: ProduceRequest => ProduceResponse, 0..=13, flexible 9;
    1: FetchRequest => FetchResponse, 4..=18, flexible 12;
    2: ListOffsetsRequest => ListOffsetsResponse, 1..=10, flexible 6;
    10000: PartitionStatsRequest => PartitionStatsResponse, 0..=0, flexible 0;
    10001: ConditionalProduceRequest => ConditionalProduceResponse, 13..=13, flexible 9;
    10002: AdvanceLogStartRequest => AdvanceLogStartResponse, 0..=0, flexible 0;
    10003: ProduceResultsRequest => ProduceResultsResponse, 13..=13, flexible 9;

    // Replication
    10400: ReplicaFetchRequest => ReplicaFetchResponse, 18..=18, flexible 12;
    10401: InterruptFetchRequest => InterruptFetchResponse, 0..=0, flexible 0;
    10402: RepairFetchRequest => RepairFetchResponse, 0..=0, flexible 0;
    10403: DeletedBatchesRequest => DeletedBatchesResponse, 0..=0, flexible 0;
    10404: PathEchoRequest => PathEchoResponse, 1..=1, flexible 0;

    // Groups
    8: OffsetCommitRequest => OffsetCommitResponse, 2..=9, flexible 8;
    9: OffsetFetchRequest => OffsetFetchResponse, 1..=9, flexible 6;
    16: ListGroupsRequest => ListGroupsResponse, 0..=5, flexible 3;
    42: DeleteGroupsRequest => DeleteGroupsResponse, 0..=2, flexible 2;
    47: OffsetDeleteRequest => OffsetDeleteResponse, 0..=0;
    68: ConsumerGroupHeartbeatRequest => ConsumerGroupHeartbeatResponse, 0..=1, flexible 0;
    69: ConsumerGroupDescribeRequest => ConsumerGroupDescribeResponse, 0..=1, flexible 0;
    10600: ReleaseMembersRequest => ReleaseMembersResponse, 0..=0, flexible 0;

    // Transactions
    22: InitProducerIdRequest => InitProducerIdResponse, 0..=5, flexible 2;
    24: AddPartitionsToTxnRequest => AddPartitionsToTxnResponse, 0..=5, flexible 3;
    26: EndTxnRequest => EndTxnResponse, 0..=5, flexible 3;
    27: WriteTxnMarkersRequest => WriteTxnMarkersResponse, 1..=1, flexible 1;
    28: TxnOffsetCommitRequest => TxnOffsetCommitResponse, 0..=5, flexible 3;
    10700: RenewLeaseRequest => RenewLeaseResponse, 0..=0, flexible 0;
    10701: SetTransactionTimeoutRequest => SetTransactionTimeoutResponse, 0..=0, flexible 0;

    // Elections that compare logs, and lost records
    10310: ReplicaLogInfoRequest => ReplicaLogInfoResponse, 1..=1, flexible 0;
    10311: ElectByLogsRequest => ElectByLogsResponse, 1..=1, flexible 0;
    10312: ReportLossRequest => ReportLossResponse, 0..=0, flexible 0;
    10313: AcknowledgeLossRequest => AcknowledgeLossResponse, 0..=0, flexible 0;
    10314: ResolveTransactionRequest => ResolveTransactionResponse, 0..=0, flexible 0;
    10315: ReportDivergenceRequest => ReportDivergenceResponse, 0..=0, flexible 0;

    // Controller
    56: AlterPartitionRequest => AlterPartitionResponse, 3..=3, flexible 0;
    59: FetchSnapshotRequest => FetchSnapshotResponse, 1..=1, flexible 0;
    62: BrokerRegistrationRequest => BrokerRegistrationResponse, 4..=4, flexible 0;
    63: BrokerHeartbeatRequest => BrokerHeartbeatResponse, 1..=1, flexible 0;
    67: AllocateProducerIdsRequest => AllocateProducerIdsResponse, 0..=0, flexible 0;
    10100: FindControllerRequest => FindControllerResponse, 0..=0, flexible 0;
    10101: JoinQuorumRequest => JoinQuorumResponse, 0..=0, flexible 0;
    10102: ChangeVotersRequest => ChangeVotersResponse, 0..=0, flexible 0;
    10300: FetchMetadataRequest => FetchMetadataResponse, 0..=0, flexible 0;
    10301: ReportReplicasRequest => ReportReplicasResponse, 0..=0, flexible 0;
    10302: QuorumMessageRequest => QuorumMessageResponse, 0..=0, flexible 0;
}
