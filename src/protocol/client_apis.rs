//! The requests that only Kafka clients send. The module `apis` explains the rows.

use super::apis::apis;
#[cfg(feature = "internals")]
use super::message::MessageType;
use super::{messages, request};

apis! {
    // Classic groups
    11: JoinGroupRequest => JoinGroupResponse, 0..=9, flexible 6;
    12: HeartbeatRequest => HeartbeatResponse, 0..=4, flexible 4;
    13: LeaveGroupRequest => LeaveGroupResponse, 0..=5, flexible 4;
    14: SyncGroupRequest => SyncGroupResponse, 0..=5, flexible 4;
    15: DescribeGroupsRequest => DescribeGroupsResponse, 0..=6, flexible 5;

    // Topic administration
    19: CreateTopicsRequest => CreateTopicsResponse, 2..=7, flexible 5;
    20: DeleteTopicsRequest => DeleteTopicsResponse, 1..=6, flexible 4;
    33: AlterConfigsRequest => AlterConfigsResponse, 0..=2, flexible 2;
    37: CreatePartitionsRequest => CreatePartitionsResponse, 0..=3, flexible 2;
    43: ElectLeadersRequest => ElectLeadersResponse, 0..=2, flexible 2;

    // Reassignment
    45: AlterPartitionReassignmentsRequest => AlterPartitionReassignmentsResponse, 0..=1, flexible 0;
    64: UnregisterBrokerRequest => UnregisterBrokerResponse, 0..=0, flexible 0;

    // Discovery, authentication and administration
    3: MetadataRequest => MetadataResponse, 0..=13, flexible 9;
    10: FindCoordinatorRequest => FindCoordinatorResponse, 0..=6, flexible 3;
    17: SaslHandshakeRequest => SaslHandshakeResponse, 0..=1;
    18: ApiVersionsRequest => ApiVersionsResponse, 0..=4, flexible 3;
    21: DeleteRecordsRequest => DeleteRecordsResponse, 0..=2, flexible 2;
    23: OffsetForLeaderEpochRequest => OffsetForLeaderEpochResponse, 2..=4, flexible 4;
    25: AddOffsetsToTxnRequest => AddOffsetsToTxnResponse, 0..=4, flexible 3;
    32: DescribeConfigsRequest => DescribeConfigsResponse, 1..=4, flexible 4;
    36: SaslAuthenticateRequest => SaslAuthenticateResponse, 0..=2, flexible 2;
    44: IncrementalAlterConfigsRequest => IncrementalAlterConfigsResponse, 0..=1, flexible 1;
    60: DescribeClusterRequest => DescribeClusterResponse, 0..=2, flexible 0;

    // Kafka's tools
    29: DescribeAclsRequest => DescribeAclsResponse, 1..=3, flexible 2;
    30: CreateAclsRequest => CreateAclsResponse, 1..=3, flexible 2;
    31: DeleteAclsRequest => DeleteAclsResponse, 1..=3, flexible 2;
    34: AlterReplicaLogDirsRequest => AlterReplicaLogDirsResponse, 1..=2, flexible 2;
    35: DescribeLogDirsRequest => DescribeLogDirsResponse, 1..=4, flexible 2;
    38: CreateDelegationTokenRequest => CreateDelegationTokenResponse, 1..=3, flexible 2;
    39: RenewDelegationTokenRequest => RenewDelegationTokenResponse, 1..=2, flexible 2;
    40: ExpireDelegationTokenRequest => ExpireDelegationTokenResponse, 1..=2, flexible 2;
    41: DescribeDelegationTokenRequest => DescribeDelegationTokenResponse, 1..=3, flexible 2;
    46: ListPartitionReassignmentsRequest => ListPartitionReassignmentsResponse, 0..=0, flexible 0;
    48: DescribeClientQuotasRequest => DescribeClientQuotasResponse, 0..=1, flexible 1;
    49: AlterClientQuotasRequest => AlterClientQuotasResponse, 0..=1, flexible 1;
    50: DescribeUserScramCredentialsRequest => DescribeUserScramCredentialsResponse, 0..=0, flexible 0;
    51: AlterUserScramCredentialsRequest => AlterUserScramCredentialsResponse, 0..=0, flexible 0;
    55: DescribeQuorumRequest => DescribeQuorumResponse, 0..=2, flexible 0;
    61: DescribeProducersRequest => DescribeProducersResponse, 0..=0, flexible 0;
    65: DescribeTransactionsRequest => DescribeTransactionsResponse, 0..=0, flexible 0;
    66: ListTransactionsRequest => ListTransactionsResponse, 0..=2, flexible 0;
    80: AddRaftVoterRequest => AddRaftVoterResponse, 0..=0, flexible 0;
    81: RemoveRaftVoterRequest => RemoveRaftVoterResponse, 0..=0, flexible 0;
}
