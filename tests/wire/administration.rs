//! Tests of metadata, and of the administration of topics and their settings.

use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::wire::Server;
use taffrail::{Error, Log, TopicConfig};

use super::client::Request;
use super::{Broker, Cluster, create_topic_request, metadata, topic_error};
use crate::support::wait_until;

#[test]
fn server_needs_an_advertised_address() {
    let log = Log::builder("/log").storage(MemoryStorage::new(1).shared()).background_threads(false).open().unwrap();
    assert!(matches!(Server::builder(&log).build(), Err(Error::InvalidConfig { setting: "advertised_address", .. })));
}

#[test]
fn topics_are_created_automatically_only_if_enabled() {
    let broker = Broker::new();
    let found = metadata(&mut broker.connect(), Some("new"));
    assert_eq!((found.brokers, found.controller, found.topics[0].0), (vec![(0, "broker".to_owned(), 9092)], 0, 3));

    let broker =
        Broker::with(|server| server.auto_create_topics(true).topic_defaults(TopicConfig::new().partitions(2)));
    let mut client = broker.connect();
    assert_eq!(metadata(&mut client, Some("new")).topics, [(0, "new".to_owned(), vec![0, 0])]);
    let errors = ["no/slash", "__consumer_offsets"].map(|name| metadata(&mut client, Some(name)).topics[0].0);
    assert_eq!(errors, [17, 3]);
    // This client asks not to create the topic.
    client.call(&Request::new(3, 4).i32(1).string("other").i8(0));
    assert_eq!(broker.log.list_topics().unwrap(), ["new", "orders"]);
}

#[test]
fn topics_are_created_grown_and_deleted() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let retention = ("retention.ms", "5000");
    for (name, partitions, setting, validate_only, expected) in [
        ("new", 2, retention, true, 0),
        ("orders", 1, retention, true, 36),
        ("new", 0, retention, false, 37),
        ("new", i32::MAX, retention, false, 44),
        ("new", 2, ("retention.ms", "soon"), false, 40),
        ("new", 2, ("num.partitions", "3"), false, 40),
        ("__transaction_state", 2, retention, false, 17),
        ("new", 2, retention, false, 0),
    ] {
        let error = topic_error(client.call(&create_topic_request(name, partitions, setting, validate_only)));
        assert_eq!(error, expected, "{name} with {partitions} partitions and {setting:?}");
    }
    assert_eq!(topic_error(client.call(&create_topic_request("table", 1, ("cleanup.policy", "compact"), false))), 0);
    for validate_only in [0, 1] {
        let grow_table = Request::new(37, 0).i32(1).string("table").i32(2).i32(-1).i32(0).i8(validate_only);
        assert_eq!(topic_error(client.call(&grow_table)), 40, "a compacted topic cannot grow");
    }
    let grow = |count| Request::new(37, 0).i32(1).string("new").i32(count).i32(-1).i32(0).i8(0);
    assert_eq!([3, 3].map(|count| topic_error(client.call(&grow(count)))), [0, 37]);
    let config = broker.log.describe_topic("new").unwrap().config;
    assert_eq!((config.get_partitions(), config.settings()), (3, vec![("retention.ms", "5000".to_owned())]));
    assert_eq!(topic_error(client.call(&Request::new(20, 1).i32(2).string("new").string("new").i32(0))), 42);
    let delete = Request::new(20, 1).i32(1).string("new").i32(0);
    assert_eq!([(); 2].map(|()| topic_error(client.call(&delete))), [0, 3]);
}

#[test]
fn request_with_many_topics_reports_each_in_order() {
    let cluster = Cluster::start(1);
    let mut client = cluster.connect(1);
    let mut names: Vec<_> = (0..100).map(|index| format!("topic-{index}")).collect();
    names[70] = "no/slash".to_owned();
    let mut call = |request: Request, add_topic: fn(Request) -> Request, suffix: &[u8], has_message: bool| {
        let request = names.iter().fold(request.i32(100), |request, name| add_topic(request.string(name)));
        let results = client.call(&request.i32(30_000).raw(suffix)).skip(4).array(|topic| {
            let result = (topic.string(), topic.i16());
            if has_message {
                let _message = topic.string();
            }
            result
        });
        assert!(results.iter().map(|(name, _)| name).eq(&names));
        (0..).zip(results).filter_map(|(index, (_, code))| (code != 0).then_some((index, code))).collect::<Vec<_>>()
    };
    assert_eq!(call(Request::new(19, 2), |topic| topic.i32(1).i16(1).i32(0).i32(0), &[0], true), [(70, 17)]);
    assert_eq!(call(Request::new(37, 0), |topic| topic.i32(2).i32(-1), &[0], true), [(70, 3)]);
    assert_eq!(cluster.logs[1].list_topics().unwrap().len(), 99);
    assert_eq!(cluster.logs[1].describe_topic("topic-99").unwrap().config.get_partitions(), 2);
    assert_eq!(call(Request::new(20, 1), |topic| topic, &[], false), [(70, 3)]);
    assert!(cluster.logs[1].list_topics().unwrap().is_empty());
}

#[test]
fn deletion_by_id_spares_a_newer_topic_with_the_same_name() {
    let cluster = Cluster::start(1);
    let controller = &cluster.logs[0];
    let mut client = cluster.connect(1);
    cluster.logs[1].create_topic("orders", TopicConfig::new().replication_factor(1)).unwrap();
    let old_id = cluster.logs[1].describe_topic("orders").unwrap().id;
    cluster.network.disconnect(NodeId(1));
    controller.delete_topic("orders").unwrap();
    controller.create_topic("orders", TopicConfig::new().replication_factor(1)).unwrap();
    // The isolated node starts the request with its stale metadata.
    client.send(&Request::new(20, 6).i8(0).i8(2).i8(0).raw(&old_id.0).i8(0).i32(30_000).i8(0));
    assert_eq!(client.try_read_frame().unwrap(), None);
    cluster.network.reconnect(NodeId(1));
    client.receive().unwrap();
    assert_eq!(controller.list_topics().unwrap(), ["orders"]);
}

#[test]
fn concurrent_changes_to_a_topic_all_take_effect() {
    let cluster = Cluster::start(1);
    cluster.logs[0].create_topic("orders", TopicConfig::new()).unwrap();
    let set =
        |name, value| Request::new(44, 0).i32(1).i8(2).string("orders").i32(1).string(name).i8(0).string(value).i8(0);
    let grow = Request::new(37, 0).i32(1).string("orders").i32(2).i32(-1).i32(0).i8(0);
    let requests = [set("retention.ms", "99999"), set("max.message.bytes", "99999"), grow];
    let mut clients = [1, 1, 2].map(|node| cluster.connect(node));
    let mut responses = [None, None, None];
    clients.iter_mut().zip(&requests).for_each(|(client, request)| client.send(request));
    // A request advances only while it is polled, so polling them in turn interleaves their steps.
    wait_until("all requests have finished", || {
        for (client, response) in clients.iter_mut().zip(&mut responses).filter(|(_, response)| response.is_none()) {
            *response = client.try_read_frame().unwrap();
        }
        responses.iter().all(Option::is_some)
    });
    let configs = || cluster.logs.each_ref().map(|log| log.describe_topic("orders").unwrap().config);
    wait_until("the nodes agree", || configs().windows(2).all(|pair| pair[0] == pair[1]));
    let [config, ..] = configs();
    assert_eq!((config.get_partitions(), config.partition_config().get_max_message_bytes()), (2, 99_999));
    assert!(config.settings().contains(&("retention.ms", "99999".to_owned())));
}

#[test]
fn settings_are_changed_one_by_one_or_replaced() {
    let broker = Broker::new();
    let mut client = broker.connect();
    let resource = |api_key, version| Request::new(api_key, version).i32(1).i8(2).string("orders");
    for (name, operation, value, expected) in [
        ("retention.ms", 0, Some("5000"), 0),
        ("retention.bytes", 0, Some("9000000"), 0),
        ("cleanup.policy", 2, Some("compact"), 0),
        ("cleanup.policy", 3, Some("delete"), 0),
        ("segment.ms", 0, Some("9000"), 0),
        ("segment.ms", 1, None, 0),
        ("delete.retention.ms", 0, Some("5000"), 0),
        ("retention.ms", 2, Some("1"), 40),
        ("unknown", 0, Some("1"), 40),
    ] {
        let request = resource(44, 0).i32(1).string(name).i8(operation).nullable(value).i8(0);
        assert_eq!(client.call(&request).skip(8).i16(), expected, "operation {operation} on {name}");
    }
    let mut response = client.call(&resource(32, 1).i32(-1).i8(0));
    assert_eq!(
        (response.skip(8).i16(), response.string(), response.skip(1).string()),
        (0, String::new(), "orders".into())
    );
    // The source 1 is the topic. The read-only flag precedes it.
    let entries = response.array(|entry| (entry.string(), entry.string(), (entry.i16(), entry.skip(5)).0));
    let changed = entries.iter().filter(|entry| entry.2 == 1).map(|(name, value, _)| format!("{name}={value}"));
    let expected =
        ["cleanup.policy=compact", "retention.ms=5000", "retention.bytes=9000000", "delete.retention.ms=5000"];
    assert_eq!(changed.collect::<Vec<_>>(), expected);

    assert_eq!(client.call(&resource(33, 0).i32(1).string("segment.ms").string("7000").i8(0)).skip(8).i16(), 0);
    assert_eq!(broker.log.describe_topic("orders").unwrap().config.settings(), [("segment.ms", "7000".to_owned())]);
}
