//! Checks that the `kafka-protocol` crate decodes each Kafka request and response that taffrail encodes, and that
//! taffrail decodes that crate's encoding of the same message.
//!
//! A round trip alone would miss two swapped fields of the same type, so the values are also compared by field name.

use std::collections::BTreeMap;
use std::fmt::Debug;

use kafka_protocol::messages as kafka;
use kafka_protocol::protocol::{Decodable, Encodable, Request};
use taffrail::testkit::messages::{Sample, decode, samples};

/// Builds a map from the API key of each listed request to the function that checks its requests and responses.
macro_rules! checks {
    ($($request:ident)*) => {
        BTreeMap::from([$((kafka::$request::KEY, check_api::<kafka::$request> as fn(&Sample))),*])
    };
}

#[test]
fn messages_match_kafka_field_by_field() {
    let checks = checks! {
        ProduceRequest FetchRequest ListOffsetsRequest
        ConsumerGroupHeartbeatRequest ConsumerGroupDescribeRequest ListGroupsRequest DeleteGroupsRequest
        OffsetDeleteRequest OffsetCommitRequest OffsetFetchRequest
        InitProducerIdRequest AddPartitionsToTxnRequest TxnOffsetCommitRequest EndTxnRequest
        WriteTxnMarkersRequest
        AlterPartitionReassignmentsRequest UnregisterBrokerRequest
        CreateTopicsRequest DeleteTopicsRequest CreatePartitionsRequest AlterConfigsRequest ElectLeadersRequest
        BrokerRegistrationRequest BrokerHeartbeatRequest AlterPartitionRequest AllocateProducerIdsRequest
        FetchSnapshotRequest DescribeClientQuotasRequest AlterClientQuotasRequest
        ApiVersionsRequest MetadataRequest DescribeClusterRequest FindCoordinatorRequest
        SaslHandshakeRequest SaslAuthenticateRequest OffsetForLeaderEpochRequest AddOffsetsToTxnRequest
        DescribeUserScramCredentialsRequest AlterUserScramCredentialsRequest
        DeleteRecordsRequest DescribeConfigsRequest IncrementalAlterConfigsRequest
        JoinGroupRequest SyncGroupRequest HeartbeatRequest LeaveGroupRequest DescribeGroupsRequest
        DescribeAclsRequest CreateAclsRequest DeleteAclsRequest AlterReplicaLogDirsRequest DescribeLogDirsRequest
        CreateDelegationTokenRequest RenewDelegationTokenRequest ExpireDelegationTokenRequest
        DescribeDelegationTokenRequest ListPartitionReassignmentsRequest DescribeQuorumRequest DescribeProducersRequest
        DescribeTransactionsRequest ListTransactionsRequest AddRaftVoterRequest RemoveRaftVoterRequest
    };
    // Kafka 4.0 removed Produce versions 0 to 2, although brokers still advertise them.
    let is_in_kafka = |sample: &Sample| sample.api_key != kafka::ProduceRequest::KEY || sample.version >= 3;
    for sample in (0..100).flat_map(samples).filter(is_in_kafka) {
        checks.get(&sample.api_key).unwrap_or_else(|| panic!("add {} to this test", sample.name))(&sample);
    }
}

#[test]
#[should_panic(expected = "FetchRequest.min_bytes")]
fn swapped_fields_are_detected() {
    let mut sample = samples(0).into_iter().rfind(|sample| sample.name == "FetchRequest").unwrap();
    let mut bytes = sample.bytes.to_vec();
    // Swap two adjacent four-byte fields, the first of which is `min_bytes`.
    bytes[4..12].rotate_left(4);
    sample.bytes = bytes.into();
    check::<kafka::FetchRequest>(&sample);
}

fn check_api<R: Request<Response: Debug> + Debug>(sample: &Sample) {
    if sample.name.ends_with("Request") { check::<R>(sample) } else { check::<R::Response>(sample) }
}

fn check<M: Decodable + Encodable + Debug>(sample: &Sample) {
    let name = sample.name;
    let mut input = sample.bytes.clone();
    let message = M::decode(&mut input, sample.version).unwrap_or_else(|error| panic!("{name}: {error}"));
    assert!(input.is_empty(), "{name} has trailing bytes");
    compare_values(sample, &format!("{message:#?}"));

    let mut output = Vec::new();
    message.encode(&mut output, sample.version).unwrap();
    // `kafka-protocol` omits a tagged struct whose fields all have their defaults, so taffrail decodes it as `None`.
    // Treat the two forms as equal.
    let omit = |debug: &str| debug.replace("Some(LeaderIdAndEpoch { leader_id: None, leader_epoch: None })", "None");
    assert_eq!(omit(&decode(name, sample.version, output.into()).unwrap()), omit(&sample.debug));
}

/// Asserts that each field of `sample` has the same value in `debug`, the `Debug` output of the message as
/// `kafka-protocol` decoded it.
fn compare_values(sample: &Sample, debug: &str) {
    assert!(debug.starts_with(sample.name), "{} has the wrong API key", sample.name);
    let values = parse_debug(debug);
    for (path, expected) in &sample.values {
        // Where taffrail has `None` for an absent tagged struct, `kafka-protocol` has a struct with default values.
        // Check all the fields of that struct.
        let prefix = format!("{path}.");
        let found: Vec<_> = values.iter().filter(|(other, _)| other == path || other.starts_with(&prefix)).collect();
        let null_is_zero =
            path.ends_with("topic_id") || (sample.name == "FetchSnapshotResponse" && path.ends_with("current_leader"));
        let is_match =
            |value: &str| value == expected || (expected == "None" && value == if null_is_zero { "0" } else { "-1" });
        assert!(
            !found.is_empty() && found.iter().all(|(_, value)| is_match(value)),
            "{}.{path} should be {expected}, but Kafka has {found:?}",
            sample.name
        );
    }
}

/// Returns the path and value of each field in pretty-printed `Debug` output, in the notation of [`Sample::values`].
fn parse_debug(debug: &str) -> Vec<(String, String)> {
    let mut values = Vec::new();
    // One entry per unclosed bracket: the path of its field and, for an array, the index of the next element.
    let mut open: Vec<(String, Option<usize>)> = vec![(String::new(), None)];
    for line in debug.lines().map(|line| line.trim().trim_end_matches(',')) {
        if matches!(line, "}" | "]" | ")") {
            open.pop();
            continue;
        }
        let (parent, index) = open.last_mut().unwrap();
        let (path, value) = if let Some(index) = index {
            *index += 1;
            (format!("{parent}.{}", *index - 1), line)
        } else if let Some((name, value)) = line.split_once(": ") {
            // Convert Kafka's field names to taffrail's.
            let name = name.trim_end_matches("_ms").trim_end_matches("_code").replace("partition_error", "error");
            let name = if name == "_match" { "match_name" } else { &name };
            (format!("{parent}.{name}"), value)
        } else {
            (parent.clone(), line)
        };
        if value.ends_with(['{', '[', '(']) {
            open.push((path, value.ends_with('[').then_some(0)));
        } else if !path.contains("unknown_tagged_fields") {
            values.push((path[1..].to_owned(), normalize(value)));
        }
    }
    values
}

/// Converts booleans and UUIDs to numbers and whole floats to integers, and removes quotes.
fn normalize(value: &str) -> String {
    if let Some(text) = value.split('"').nth(1) {
        text.to_owned()
    } else if let Ok(flag) = value.parse::<bool>() {
        u8::from(flag).to_string()
    } else if value.matches('-').count() == 4 {
        u128::from_str_radix(&value.replace('-', ""), 16).unwrap().to_string()
    } else {
        value.trim_end_matches(".0").to_owned()
    }
}
