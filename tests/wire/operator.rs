//! Tests of `AdminClient` and its requests. `cli::cluster` tests their effects.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use taffrail::cluster::ReassignmentPlan;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::fuzzing;
use taffrail::tiering::{MemoryObjectStore, ObjectStore as _};
use taffrail::wire::{Access, AdminClient, AdminError, Disconnect, Operation, Resource, Server};
use taffrail::{Log, NodeId, TopicConfig};

use super::client::{Client, Request};
use super::{Broker, Cluster};
use crate::support::wait_until;

const REQUEST_COUNT: u8 = 29;
const ORDERS: (&str, u32) = ("orders", 0);

/// A stream whose responses come from a function.
struct Stream<F> {
    respond: F,
    received: VecDeque<u8>,
}

impl<F: FnMut(&[u8]) -> Vec<u8>> Write for Stream<F> {
    fn write(&mut self, request: &[u8]) -> io::Result<usize> {
        self.received.extend((self.respond)(request));
        Ok(request.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<F> Read for Stream<F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.received.read(buffer)
    }
}

pub(super) fn connect(server: &Server) -> AdminClient<impl Read + Write + use<>> {
    connect_through(Client::connect(server))
}

pub(super) fn connect_through(mut client: Client) -> AdminClient<impl Read + Write> {
    let respond = move |request: &[u8]| {
        client.write(request).unwrap();
        loop {
            if let Some(frame) = client.try_read_frame().unwrap() {
                return [&u32::try_from(frame.len()).unwrap().to_be_bytes()[..], &frame].concat();
            }
            wait_until("the connection wakes its task", || client.was_woken());
        }
    };
    AdminClient::connect(Stream { respond, received: VecDeque::new() }).unwrap()
}

/// Returns Kafka's error code, or 0 after a success.
pub(super) fn code<T>(result: Result<T, AdminError>) -> i16 {
    match result.err() {
        None => 0,
        Some(AdminError::Rejected { code, .. }) => code,
        Some(error) => panic!("{error}"),
    }
}

#[test]
fn unauthorized_requests_change_nothing() {
    let cluster = Cluster::start(1);
    let log = &cluster.logs[1];
    log.create_topic("orders", TopicConfig::new().replication_factor(3).min_insync_replicas(1)).unwrap();
    let describe = || {
        let description = log.cluster().unwrap().describe().unwrap();
        (description.nodes, description.quorum.voters.len(), log.partition_states("orders").unwrap())
    };
    let before = describe();
    let node = NodeId(1);
    for (may_describe, read_code, drain_code) in [(false, 31, 31), (true, 0, 39)] {
        // The client may do anything to topics, and anything else to the cluster.
        let authorizer = move |access: &Access<'_>| match (access.resource, access.operation) {
            (Resource::Cluster, Operation::Describe) => may_describe,
            (Resource::Cluster, Operation::Alter) => false,
            _ => true,
        };
        let server = Server::builder(log).authorizer(authorizer).build().unwrap();
        let mut client = connect(&server);
        let reads = [
            code(client.status()),
            code(client.plan_rebalance()),
            code(client.plan_replication_factor("orders", 2)),
            code(client.reassignments()),
            code(client.replica_status(node, ORDERS)),
        ];
        assert_eq!(reads, [read_code; 5]);
        assert_eq!(code(client.plan_drain(node)), drain_code);
        // An acknowledgement of a loss in which every field is zero.
        let acknowledge_loss = Request::new(10_512, 0).i8(0).compact("orders").raw(&[0; 43]);
        let changes = [
            code(client.reassign(&ReassignmentPlan::new().assign(ORDERS, [node]))),
            code(client.cancel_reassignments([ORDERS])),
            code(client.elect_preferred_leaders()),
            code(client.add_voter(node)),
            code(client.remove_voter(node)),
            code(client.uncordon_node(node)),
            code(client.cordon_node(node)),
            code(client.unregister_node(node)),
            code(client.elect_unclean_leader(ORDERS)),
            code(client.verify_replica(node, ORDERS)),
            code(client.acknowledge_corruption(node, ORDERS)),
            Client::connect(&server).call(&acknowledge_loss).skip(2).i16(),
        ];
        assert_eq!(changes, [31; 12]);
    }
    assert_eq!(describe(), before);
}

#[test]
fn request_for_a_replica_must_reach_its_node() {
    let broker = Broker::new();
    let error = connect(&broker.server).acknowledge_corruption(NodeId(7), ORDERS).unwrap_err();
    assert_eq!(error.to_string(), "the request is for node 7, but has reached node 0");
}

#[test]
fn requests_need_authentication_and_are_not_advertised() {
    let broker = Broker::with(|server| server.authenticator(|_: &str, _: &str| true));
    let keys = broker.connect().call(&Request::new(18, 0)).skip(2).array(|api| (api.i16(), api.i32()).0);
    assert!(keys.iter().all(|key| *key < 10_000), "{keys:?}");
    for index in 0..REQUEST_COUNT {
        let mut client = broker.connect();
        client.send(&Request::new(10_500 + i16::from(index), 0).i8(0));
        assert!(matches!(client.receive(), Err(Disconnect::Unauthenticated)), "{index}");
    }
}

#[test]
fn malformed_responses_are_errors() {
    let connect = |response: &'static [u8]| {
        AdminClient::connect(Stream { respond: |_: &[u8]| response.to_vec(), received: VecDeque::new() }).map(drop)
    };
    connect(b"\0\0\0\x0a\0\0\0\x01\0\0\0\0\0\0").unwrap();
    let wrong_correlation_id = b"\0\0\0\x0a\0\0\0\x02\0\0\0\0\0\0";
    let huge_array = b"\0\0\0\x0a\0\0\0\x01\0\0\x7f\0\0\0";
    for response in [&b"HTTP/1.1 400"[..], b"\0\0\0\0", wrong_correlation_id, huge_array] {
        assert!(matches!(connect(response), Err(AdminError::InvalidResponse)), "{response:?}");
    }
    assert!(matches!(connect(b"\x0f\0\0\0truncated"), Err(AdminError::Io(_))));
}

#[test]
fn fuzzer_reaches_every_request() {
    let mut input = Vec::new();
    for index in 0..REQUEST_COUNT {
        for seed in 0..16 {
            input.extend([200 + index, 0, 0, seed]);
        }
    }
    assert_eq!(fuzzing::wire(&input).invalid_requests, 0);
    assert_eq!(fuzzing::wire(&[200 + REQUEST_COUNT, 0, 0, 0]).invalid_requests, 1);
}

#[test]
fn status_reports_the_deleted_bucket_of_an_idle_log() {
    let store = Arc::new(MemoryObjectStore::new());
    let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared()).object_store(Arc::clone(&store) as _);
    let log = builder.advertised_address("broker", 9092).open().unwrap();
    log.create_topic("orders", TopicConfig::new().remote_storage(true)).unwrap();
    log.upload(Duration::from_secs(60)).unwrap();
    let server = Server::builder(&log).build().unwrap();
    let problems = || connect(&server).status().unwrap().store_problems;
    assert!(problems().is_empty());
    store.delete(&store.keys()).unwrap();
    wait_until("the status names the catalog", || problems().concat().contains("/metadata"));
}
