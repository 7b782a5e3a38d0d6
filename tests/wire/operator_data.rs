//! Tests the permissions and limits of the requests with which `AdminClient` reaches topics, records and groups.

use std::io::{Read, Write};

use taffrail::admin::OffsetResetTarget::Earliest;
use taffrail::consumer::PartitionSelector;
use taffrail::wire::{Access, AdminClient, AdminError, Operation, Resource, Server};
use taffrail::{Error, Offset, ReadOptions, Record, Timestamp, TopicConfig};

use super::operator::{code, connect};
use super::{Broker, Cluster};

const ORDERS: (&str, u32) = ("orders", 0);
const TOPIC: Resource<'_> = Resource::Topic("orders");
const GROUP: Resource<'_> = Resource::Group("billing");

type Permission = (Operation, Resource<'static>);

/// Every request, with the permissions that it needs. The deletions come last.
const REQUESTS: &[(&str, &[Permission])] = &[
    ("topic", &[(Operation::Describe, TOPIC)]),
    ("partitions", &[(Operation::Describe, TOPIC)]),
    ("partition", &[(Operation::Describe, TOPIC)]),
    ("segments", &[(Operation::Describe, TOPIC)]),
    ("offset_for_timestamp", &[(Operation::Describe, TOPIC)]),
    ("fetch", &[(Operation::Read, TOPIC)]),
    ("produce", &[(Operation::Write, TOPIC)]),
    ("create_topic", &[(Operation::Create, Resource::Topic("new"))]),
    ("check_topic_settings", &[(Operation::AlterConfigs, TOPIC)]),
    ("configure_topic", &[(Operation::AlterConfigs, TOPIC)]),
    ("describe_group", &[(Operation::Describe, GROUP)]),
    ("lag", &[(Operation::Describe, GROUP)]),
    ("reset_group_offsets", &[(Operation::Read, GROUP), (Operation::Read, TOPIC)]),
    ("reset_running_group", &[(Operation::Read, GROUP), (Operation::Read, TOPIC)]),
    ("delete_records", &[(Operation::Delete, TOPIC)]),
    ("delete_group", &[(Operation::Delete, GROUP)]),
    ("delete_topic", &[(Operation::Delete, TOPIC)]),
];

fn send(client: &mut AdminClient<impl Read + Write>, request: &str) -> i16 {
    let settings = [("retention.bytes", "1000000")];
    match request {
        "topic" => code(client.topic("orders")),
        "partitions" => code(client.partitions("orders")),
        "partition" => code(client.partition(ORDERS)),
        "segments" => code(client.segments(ORDERS)),
        "offset_for_timestamp" => code(client.offset_for_timestamp(ORDERS, Timestamp(0))),
        "fetch" => code(client.fetch(ORDERS, Offset(0), ReadOptions::new())),
        "produce" => code(client.produce("orders", &[Record::new("placed")])),
        "create_topic" => code(client.create_topic("new", None, None, &[])),
        "check_topic_settings" => code(client.check_topic_settings("orders", &settings)),
        "configure_topic" => code(client.configure_topic("orders", &settings)),
        "describe_group" => code(client.describe_group("billing")),
        "lag" => code(client.lag("billing")),
        "reset_group_offsets" => code(client.reset_group_offsets("billing", PartitionSelector::All, Earliest)),
        "reset_running_group" => code(client.reset_running_group("billing", "orders", Earliest)),
        "delete_records" => code(client.delete_records(ORDERS, Offset(1))),
        "delete_group" => code(client.delete_group("billing")),
        "delete_topic" => code(client.delete_topic("orders")),
        _ => panic!("unknown request {request}"),
    }
}

#[test]
fn each_request_needs_exactly_the_permissions_of_its_kafka_equivalent() {
    let broker = Broker::new();
    let log = &broker.log;
    log.commit_offset("billing", ORDERS, Offset(7)).unwrap();
    let state = || {
        let config = log.describe_topic("orders").unwrap().config;
        let start = log.partition(ORDERS).unwrap().log_start_offset();
        let offset = log.committed_offset("billing", ORDERS).unwrap();
        (log.list_topics().unwrap(), config, start, broker.log_end_offset(), offset)
    };
    for &(request, needed) in REQUESTS {
        let before = state();
        for &(operation, resource) in needed {
            let all_but_one = move |access: &Access<'_>| {
                access.operation != operation || (access.resource != resource && access.resource != Resource::Cluster)
            };
            let server = Server::builder(log).authorizer(all_but_one).build().unwrap();
            let expected = if resource == GROUP { 30 } else { 29 };
            assert_eq!(send(&mut connect(&server), request), expected, "{request} without {operation:?} {resource:?}");
            assert_eq!(state(), before, "{request}");
        }
        let only_needed = move |access: &Access<'_>| needed.contains(&(access.operation, access.resource));
        let server = Server::builder(log).authorizer(only_needed).build().unwrap();
        assert_eq!(send(&mut connect(&server), request), 0, "{request}");
    }
}

#[test]
fn refusal_does_not_name_a_topic_that_the_user_may_not_describe() {
    let broker = Broker::with(|server| server.authorizer(|access: &Access<'_>| access.resource == GROUP));
    broker.log.commit_offset("billing", ORDERS, Offset(7)).unwrap();
    let result = connect(&broker.server).reset_group_offsets("billing", PartitionSelector::All, Earliest);
    let message = result.unwrap_err().to_string();
    assert!(message.contains("lacks the permission Read") && !message.contains("orders"), "{message}");
}

#[test]
fn listings_show_only_what_the_user_may_describe() {
    let broker = Broker::with(|server| {
        server.authorizer(|access: &Access<'_>| {
            access.operation == Operation::Describe && [TOPIC, GROUP].contains(&access.resource)
        })
    });
    broker.log.create_topic("secret", TopicConfig::new()).unwrap();
    for (group, topic) in [("billing", "orders"), ("billing", "secret"), ("secret", "orders")] {
        broker.log.commit_offset(group, (topic, 0), Offset(0)).unwrap();
    }
    let mut client = connect(&broker.server);
    let topics: Vec<_> = client.topics().unwrap().into_iter().map(|topic| (topic.name, topic.config)).collect();
    assert_eq!(topics, [("orders".to_owned(), None)]);
    let groups: Vec<_> = client.list_groups().unwrap().into_iter().map(|group| group.name).collect();
    assert_eq!(groups, ["billing"]);
    assert_eq!(client.describe_group("billing").unwrap().offsets.len(), 1);
    assert_eq!(client.lag("billing").unwrap().partitions.len(), 1);
    assert_eq!((code(client.topic("secret")), code(client.topic("missing"))), (29, 29));

    let mut consumer = broker.log.consumer("billing").subscribe(["secret"]).open().unwrap();
    consumer.poll(std::time::Duration::from_secs(1)).unwrap();
    assert_eq!(code(client.describe_group("billing")), 29);
}

#[test]
fn internal_topics_are_protected() {
    let broker = Broker::new();
    broker.log.commit_offset("billing", ORDERS, Offset(0)).unwrap();
    let mut client = connect(&broker.server);
    let report = client.produce("__consumer_offsets", &[Record::new("value").key("key")]).unwrap();
    assert_eq!((report.acknowledged, code::<()>(Err(report.first_failure.unwrap().1))), (0, 17));
    assert_eq!(code(client.delete_records(("__consumer_offsets", 0), Offset(0))), 44);
    assert_eq!(code(client.delete_topic("__consumer_offsets")), 17);
}

#[test]
fn produce_reports_the_first_failure_and_errors_keep_their_fields() {
    let broker = Broker::new();
    let mut client = connect(&broker.server);
    for invalid in [Record::new("b").partition(9), Record::new("b").timestamp(Timestamp(-5))] {
        let report = client.produce("orders", &[Record::new("a"), invalid, Record::new("c")]).unwrap();
        assert_eq!((report.acknowledged, report.first_failure.unwrap().0), (1, 1));
    }
    assert_eq!(broker.log_end_offset(), 2);
    let Err(AdminError::Rejected { cause: Some(cause), .. }) = client.fetch(ORDERS, Offset(9), ReadOptions::new())
    else {
        panic!("the offset is outside the log");
    };
    assert!(matches!(*cause, Error::OffsetOutOfRange { log_end_offset: Offset(2), .. }), "{cause:?}");
}

#[test]
fn groups_and_producers_count_against_the_state_of_their_user() {
    let cluster = Cluster::start(1);
    let standalone = Broker::new();
    cluster.logs[0].create_topic("orders", TopicConfig::new().replication_factor(1)).unwrap();
    for log in [&standalone.log, &cluster.logs[1]] {
        let server = Server::builder(log).max_state_bytes(2000).build().unwrap();
        let reset = |group: &str| code(connect(&server).reset_group_offsets(group, "orders", Earliest));
        assert_eq!([reset("first"), reset("first"), reset("second")], [0, 0, 28]);
        // Each connection has a producer of its own.
        let produce = |_| code(connect(&server).produce("orders", &[Record::new("placed")]));
        assert_eq!((0..8).map(produce).collect::<Vec<_>>(), [0, 0, 0, 0, 0, 0, 0, 44]);
    }
}
