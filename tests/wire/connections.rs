//! Tests of how clients share a server's connections and memory.

use std::time::Duration;

use taffrail::wire::{Disconnect, ServerBuilder};

use super::client::{Client, Request};
use super::{Broker, batch, fetch, fetch_request, produce, produce_request};

fn with_passwords(server: ServerBuilder) -> ServerBuilder {
    server.authenticator(|_: &str, password: &str| password == "secret")
}

fn with_little_memory(server: ServerBuilder) -> ServerBuilder {
    with_passwords(server).max_request_bytes(1 << 20).max_buffered_bytes(4 << 20)
}

fn log_in(broker: &Broker, user: &str) -> Client {
    let mut client = broker.connect();
    client.call(&Request::new(17, 1).string("PLAIN"));
    assert_eq!(client.call(&Request::new(36, 0).bytes(format!("\0{user}\0secret").as_bytes())).i16(), 0);
    client
}

fn is_open(client: &mut Client) -> bool {
    client.try_read_frame().is_ok()
}

/// Sends `request` on 100 connections of one user, and returns those that stay open.
fn flood(broker: &Broker, request: &Request) -> Vec<Client> {
    let mut clients = Vec::new();
    for _ in 0..100 {
        let mut client = log_in(broker, "eve");
        let result = client.write(&request.frame());
        if result.is_ok() && is_open(&mut client) {
            clients.push(client);
        }
    }
    clients
}

#[test]
fn new_connection_replaces_the_oldest_that_has_not_logged_in() {
    let broker = Broker::with(|server| with_passwords(server).max_connections(3));
    let mut ann = log_in(&broker, "ann");
    let [mut oldest, mut newer] = [(); 2].map(|()| broker.connect());
    oldest.call(&Request::new(18, 0));
    let mut bob = log_in(&broker, "bob");
    assert!(oldest.was_woken());
    assert!(matches!(oldest.write(&[]), Err(Disconnect::TooManyConnections)));
    assert!([&mut ann, &mut newer, &mut bob].into_iter().all(is_open));
}

#[test]
fn flood_from_one_host_does_not_interrupt_the_login_of_another() {
    let broker = Broker::with(|server| with_passwords(server).max_connections(8));
    let mut slow = broker.connect();
    let _flood = [(); 12].map(|()| broker.server.accept("192.0.2.66").unwrap());
    assert!(is_open(&mut slow));
}

#[test]
fn replaced_connections_are_limited_until_the_application_drops_them() {
    let broker = Broker::with(|server| server.max_connections(4));
    let mut connections: Vec<_> = (0..100).filter_map(|_| broker.server.accept("host").ok()).collect();
    assert_eq!(connections.len(), 8);
    connections.remove(0);
    broker.connect();
}

#[test]
fn one_user_cannot_hold_all_connections() {
    let broker = Broker::with(|server| with_passwords(server).max_connections(16));
    let mut held = flood(&broker, &Request::new(18, 0));
    assert_eq!(held.len(), 14);
    held.pop();
    assert!(is_open(&mut log_in(&broker, "eve")));
    assert_eq!(produce(&mut log_in(&broker, "ann"), "orders", &batch("a")), Ok(0));
}

#[test]
fn one_user_cannot_hold_all_request_buffers() {
    let broker = Broker::with(with_little_memory);
    let request = produce_request(None, 1, "orders", &batch(&"v".repeat(200_000)));
    let mut stalled = [(); 30].map(|()| log_in(&broker, "eve"));
    for client in &mut stalled {
        client.write(&request.frame()[..100_000]).unwrap();
    }
    log_in(&broker, "ann").call(&request);
}

#[test]
fn unread_records_are_limited_for_each_user() {
    let broker = Broker::with(with_little_memory);
    let mut ann = log_in(&broker, "ann");
    produce(&mut ann, "orders", &batch(&"v".repeat(400_000))).unwrap();
    let mut holders = Vec::new();
    for _ in 0..30 {
        let mut client = log_in(&broker, "eve");
        // The server counts a response as unread until it is asked for the next one.
        let fetched = fetch(&mut client, "orders", 0);
        if !fetched.values.is_empty() {
            holders.push(client);
        }
    }
    assert_eq!(holders.len(), 10);
    assert_eq!(fetch(&mut ann, "orders", 0).values.len(), 1);

    let mut eve = log_in(&broker, "eve");
    assert_eq!(produce(&mut eve, "orders", &batch("small")), Ok(1));
    assert_eq!(fetch(&mut eve, "orders", 1).values, ["small"]);
    broker.clock.advance(Duration::from_secs(30));
    holders.retain_mut(|client| client.write(&[]).is_ok());
    assert_eq!(holders.len(), 4);
    assert_eq!(fetch(&mut eve, "orders", 0).values[0].len(), 400_000);
}

#[test]
fn other_unread_responses_are_limited_for_each_user() {
    let broker = Broker::with(with_little_memory);
    // Each entry has 8 bytes in the request, and 30 in the response.
    let start = Request::new(0, 5).nullable(None).i16(1).i32(1000).i32(1).string("unknown").i32(5000);
    let request = (0..5000).fold(start, |request, index| request.i32(index).bytes(&[]));
    let held = flood(&broker, &request);
    assert!((1..50).contains(&held.len()), "{}", held.len());
    log_in(&broker, "ann").call(&request);
}

#[test]
fn waiting_requests_are_limited_only_if_they_are_large() {
    let broker = Broker::with(with_little_memory);
    let start = Request::new(11, 1).string("group").i32(30_000).i32(60_000).string("").string("consumer");
    let join = start.i32(1).string("range").bytes(&vec![0; 150_000]);
    let mut joining = Vec::new();
    for _ in 0..100 {
        let mut client = log_in(&broker, "eve");
        if client.write(&join.frame()).is_ok() {
            joining.push(client);
        }
    }
    assert!((1..50).contains(&joining.len()), "{}", joining.len());
    assert_eq!(flood(&broker, &fetch_request("orders", 0, 60_000)).len(), 100);
    log_in(&broker, "ann").send(&join);
}
