//! Tests of authentication and authorization.

use std::time::Duration;

use taffrail::wire::{Access, Disconnect, Operation, Resource};

use super::client::{Client, Request};
use super::{
    Broker, batch, create_topic_request, fetch, metadata, produce, produce_request, produce_result, topic_error,
};

fn is_valid(user: &str, password: &str) -> bool {
    password == format!("{user}-secret")
}

/// Authenticates with a PLAIN token, and returns the error code.
fn log_in(client: &mut Client, token: &str) -> i16 {
    assert_eq!(client.call(&Request::new(17, 1).string("PLAIN")).i16(), 0);
    client.call(&Request::new(36, 0).bytes(token.as_bytes())).i16()
}

#[test]
fn request_before_authentication_closes_the_connection() {
    let broker = Broker::with(|server| server.authenticator(is_valid));
    for has_handshake in [false, true] {
        let mut client = broker.connect();
        assert_eq!(client.call(&Request::new(18, 0)).i16(), 0);
        if has_handshake {
            client.call(&Request::new(17, 1).string("PLAIN"));
        }
        client.send(&produce_request(None, -1, "orders", &batch("a")));
        assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)));
    }
    assert_eq!(broker.log_end_offset(), 0);

    let mut client = broker.connect();
    client.write(&100_000_i32.to_be_bytes()).unwrap();
    assert!(matches!(client.receive(), Err(Disconnect::InvalidRequest(_))));
}

#[test]
fn failed_authentication_gets_an_error_and_closes_the_connection() {
    let broker = Broker::with(|server| server.authenticator(is_valid));
    for token in ["\0ann\0wrong", "bob\0ann\0ann-secret", "ann-secret", "\0\0-secret"] {
        let mut client = broker.connect();
        assert_eq!(log_in(&mut client, token), 58, "{token:?}");
        assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)));
    }
    for (request, code) in
        [(Request::new(17, 1).string("GSSAPI"), 33), (Request::new(36, 0).bytes(b"\0a\0a-secret"), 34)]
    {
        let mut client = broker.connect();
        assert_eq!(client.call(&request).i16(), code);
        assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)));
    }
}

#[test]
fn oldest_handshake_is_followed_by_a_bare_token() {
    let broker = Broker::with(|server| server.authenticator(is_valid));
    let mut client = broker.connect();
    client.call(&Request::new(17, 0).string("PLAIN"));
    client.write(b"\0\0\0\x0b\0a\0a-secret").unwrap();
    assert_eq!(client.try_read_frame().unwrap().unwrap(), "");
    assert_eq!(produce(&mut client, "orders", &batch("a")), Ok(0));
}

#[test]
fn requests_do_not_extend_the_time_to_authenticate() {
    let broker = Broker::with(|server| server.authenticator(is_valid));
    let mut client = broker.connect();
    broker.clock.advance(Duration::from_secs(29));
    client.call(&Request::new(18, 0));
    broker.clock.advance(Duration::from_secs(1));
    assert!(matches!(client.write(&[]), Err(Disconnect::TimedOut)));
}

#[test]
fn authorizer_sees_the_principal_and_host() {
    let authorize = |access: &Access<'_>| match (access.principal, access.operation, access.resource) {
        ("writer", Operation::Write, Resource::Topic("orders")) | ("reader", Operation::Read, _) => {
            access.host == "192.0.2.1"
        }
        _ => false,
    };
    let broker = Broker::with(|server| server.authenticator(is_valid).authorizer(authorize));
    for (user, produced, fetch_error) in [("writer", Ok(0), 29), ("reader", Err(29), 0)] {
        let mut client = broker.connect();
        assert_eq!(log_in(&mut client, &format!("\0{user}\0{user}-secret")), 0);
        // A client cannot change its identity.
        assert_eq!(client.call(&Request::new(36, 0).bytes(b"\0writer\0writer-secret")).i16(), 34);
        assert_eq!(produce(&mut client, "orders", &batch("a")), produced);
        assert_eq!(fetch(&mut client, "orders", 0).error, fetch_error);
    }
}

#[test]
fn every_request_is_denied_without_permission() {
    let broker = Broker::with(|server| server.auto_create_topics(true).authorizer(|_: &Access<'_>| false));
    let mut client = broker.connect();
    assert!(metadata(&mut client, None).topics.is_empty());
    // The error is the same whether or not the topic exists.
    for topic in ["orders", "unknown"] {
        let resource = |api_key, version| Request::new(api_key, version).i32(1).i8(2).string(topic);
        let errors = [
            metadata(&mut client, Some(topic)).topics[0].0,
            produce(&mut client, topic, &batch("a")).unwrap_err(),
            fetch(&mut client, topic, 0).error,
            client.call(&Request::new(2, 1).i32(-1).partition(topic, 0).i64(-1)).partition().i16(),
            client.call(&Request::new(23, 2).partition(topic, 0).i32(-1).i32(0)).skip(12 + 2 + topic.len()).i16(),
            client.call(&Request::new(21, 0).partition(topic, 0).i64(-1).i32(0)).skip(4).partition().skip(8).i16(),
            topic_error(client.call(&create_topic_request(topic, 1, ("retention.ms", "1"), false))),
            topic_error(client.call(&Request::new(20, 1).i32(1).string(topic).i32(0))),
            topic_error(client.call(&Request::new(37, 0).i32(1).string(topic).i32(2).i32(-1).i32(0).i8(0))),
            client.call(&resource(32, 1).i32(-1).i8(0)).skip(8).i16(),
            client.call(&resource(33, 0).i32(0).i8(0)).skip(8).i16(),
            client.call(&resource(44, 0).i32(0).i8(0)).skip(8).i16(),
        ];
        assert_eq!(errors, [29; 12]);
    }
    let producer = |api_key| Request::new(api_key, 0).string("id").i64(0).i16(0);
    let errors = [
        client.call(&Request::new(10, 0).string("group")).i16(),
        client.call(&Request::new(43, 1).i8(0).i32(-1).i32(0)).skip(4).i16(),
        client.call(&Request::new(22, 0).nullable(None).i32(0)).skip(4).i16(),
        client.call(&Request::new(22, 0).string("id").i32(1000)).skip(4).i16(),
        client.call(&Request::new(10, 1).string("id").i8(1)).skip(4).i16(),
        client.call(&producer(24).partition("orders", 0)).skip(4).partition().i16(),
        client.call(&producer(25).string("group")).skip(4).i16(),
        client.call(&producer(26).i8(1)).skip(4).i16(),
        produce_result(client.call(&produce_request(Some("id"), -1, "orders", &batch("a")))).unwrap_err(),
    ];
    assert_eq!(errors, [30, 31, 31, 53, 53, 53, 53, 53, 53]);
    assert_eq!(
        (broker.log.list_topics().unwrap(), broker.log.list_internal_topics().unwrap()),
        (vec!["orders".to_owned()], vec![])
    );
}
