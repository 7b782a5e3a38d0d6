//! Checks that every kind of request is subject to the authorizer.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use taffrail::wire::Access;

use super::client::Request;
use super::{Broker, batch, create_topic_request, fetch_request, produce_request};
use crate::support::trees::snapshot_storage;

/// Logging in, listing versions or nodes, and the requests for delegation tokens, which always fail.
const PUBLIC_KEYS: [i16; 8] = [17, 18, 36, 38, 39, 40, 41, 60];
/// These omit what the client may not see, instead of failing.
const LISTING_KEYS: [i16; 2] = [16, 66];

/// Requests, each with the operation that Kafka's ACLs require for it.
type Cases = Vec<(&'static str, Request)>;

fn topic_requests() -> Cases {
    let settings = |key, version| Request::new(key, version).i32(1).i8(2).string("orders");
    vec![
        ("Write", produce_request(None, -1, "orders", &batch("a"))),
        ("Read", fetch_request("orders", 0, 0)),
        ("Describe", Request::new(2, 1).i32(-1).partition("orders", 0).i64(-1)),
        ("Describe", Request::new(3, 1).i32(1).string("orders")),
        ("Create", create_topic_request("orders", 1, ("retention.ms", "1"), false)),
        ("Delete", Request::new(20, 1).i32(1).string("orders").i32(0)),
        ("Delete", Request::new(21, 0).partition("orders", 0).i64(-1).i32(0)),
        ("Describe", Request::new(23, 2).partition("orders", 0).i32(-1).i32(0)),
        ("DescribeConfigs", settings(32, 1).i32(-1).i8(0)),
        ("AlterConfigs", settings(33, 0).i32(0).i8(0)),
        ("Alter", Request::new(37, 0).i32(1).string("orders").i32(2).i32(-1).i32(0).i8(0)),
        ("AlterConfigs", settings(44, 0).i32(0).i8(0)),
        ("Read", Request::flexible(61, 0).count(1).compact("orders").numbers(&[0]).end(2)),
    ]
}

fn group_requests() -> Cases {
    let group = |key, version| Request::new(key, version).string("g");
    vec![
        ("Read", group(8, 2).i32(-1).string("").i64(-1).partition("orders", 0).i64(0).string("")),
        ("Describe", group(9, 2).partition("orders", 0)),
        ("Describe", group(10, 0)),
        ("Read", group(11, 1).i32(10_000).i32(10_000).string("").string("consumer").i32(1).string("range").bytes(&[])),
        ("Read", group(12, 0).i32(1).string("m")),
        ("Read", group(13, 0).string("m")),
        ("Read", group(14, 0).i32(1).string("m").i32(0)),
        ("Describe", Request::new(15, 0).i32(1).string("g")),
        ("Describe", Request::new(16, 0)),
        ("Delete", Request::new(42, 0).i32(1).string("g")),
        ("Delete", group(47, 0).partition("orders", 0)),
        ("Read", Request::flexible(68, 0).compact("g").compact("m").i32(1).i16(0).i32(-1).i32(0)),
        ("Describe", Request::flexible(69, 0).count(1).compact("g").i8(0).end(1)),
    ]
}

fn transaction_requests() -> Cases {
    let id = |key| Request::new(key, 0).string("id");
    vec![
        ("Write", id(22).i32(1000)),
        ("Write", id(24).i64(0).i16(0).partition("orders", 0)),
        ("Write", id(25).i64(0).i16(0).string("g")),
        ("Write", id(26).i64(0).i16(0).i8(1)),
        ("Write", id(28).string("g").i64(0).i16(0).partition("orders", 0).i64(3).string("")),
        ("Describe", Request::flexible(65, 0).count(1).compact("id").end(1)),
        ("Describe", Request::flexible(66, 0).count(0).count(0).end(1)),
    ]
}

fn cluster_requests() -> Cases {
    let acl = |request: Request| request.i8(2).string("orders").i8(3).string("User:ann").string("*").i8(3).i8(3);
    let marker = Request::flexible(27, 1).count(1).i64(0).i16(0).i8(0).count(1).compact("orders").numbers(&[0]);
    vec![
        ("Alter", marker.end(1).i32(0).end(2)),
        ("Describe", acl(Request::new(29, 1))),
        ("Alter", acl(Request::new(30, 1).i32(1))),
        ("Alter", acl(Request::new(31, 1).i32(1))),
        ("Alter", Request::new(34, 1).i32(1).string("/log").partition("orders", 0)),
        ("Describe", Request::flexible(35, 4).i8(0).end(1)),
        ("Alter", Request::new(43, 1).i8(0).i32(-1).i32(0)),
        ("Alter", Request::flexible(45, 0).i32(0).count(0).end(1)),
        ("Describe", Request::flexible(46, 0).i32(0).i8(0).end(1)),
        ("DescribeConfigs", Request::new(48, 0).i32(0).i8(0)),
        ("AlterConfigs", Request::new(49, 0).i32(1).i32(1).string("user").string("ann").i32(0).i8(0)),
        ("Describe", Request::flexible(50, 0).i8(0).end(1)),
        ("Alter", Request::flexible(51, 0).count(1).compact("ann").i8(1).end(1).count(0).end(1)),
        ("Describe", Request::flexible(55, 2).count(1).compact("__cluster_metadata").count(1).i32(0).end(3)),
        ("Alter", Request::flexible(64, 0).i32(1).end(1)),
        ("Alter", Request::flexible(80, 0).i8(0).i32(0).i32(1).raw(&[1; 16]).count(0).end(1)),
        ("Alter", Request::flexible(81, 0).i8(0).i32(1).raw(&[1; 16]).end(1)),
    ]
}

/// The requests of `AdminClient` are not advertised. They share one check, which the module `operator` tests.
#[test]
fn every_advertised_request_needs_its_permission() {
    let asked = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&asked);
    let authorize = move |access: &Access<'_>| {
        recorded.lock().unwrap().push(format!("{:?} {:?}", access.operation, access.resource));
        access.principal == "owner"
    };
    let broker = Broker::with(|server| server.authorizer(authorize));
    // Create the group and the transactional id.
    let mut owner = broker.connect();
    owner.connection.set_principal("owner");
    owner.call(&Request::new(10, 0).string("g"));
    owner.call(&Request::new(10, 1).string("id").i8(1));
    owner.call(&group_requests()[0].1);
    owner.call(&transaction_requests()[0].1);
    let before = snapshot_storage(&broker.storage);

    let mut covered = BTreeSet::from(PUBLIC_KEYS);
    for (resource, code, cases) in [
        (r#"Topic("orders")"#, 29, topic_requests()),
        (r#"Group("g")"#, 30, group_requests()),
        (r#"TransactionalId("id")"#, 53, transaction_requests()),
        ("Cluster", 31, cluster_requests()),
    ] {
        for (operation, request) in cases {
            let key = i16::from(request.frame()[5]);
            asked.lock().unwrap().clear();
            let response = broker.connect().call(&request).0;
            assert!(asked.lock().unwrap().contains(&format!("{operation} {resource}")), "{key}: {asked:?}");
            if LISTING_KEYS.contains(&key) {
                assert!(!response.iter().any(u8::is_ascii_alphabetic), "{key}: {response:?}");
            } else {
                assert!(response.windows(2).any(|field| field == [0, code]), "{key}: {response:?}");
            }
            covered.insert(key);
        }
    }
    assert!(snapshot_storage(&broker.storage) == before, "a denied request changed a file");
    let advertised = owner.call(&Request::new(18, 0)).skip(2).array(|api| (api.i16(), api.i32()).0);
    assert_eq!(covered, advertised.into_iter().collect());
}
