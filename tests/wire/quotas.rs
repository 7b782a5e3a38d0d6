//! Tests of client quotas.

use std::time::Duration;

use taffrail::wire::{Access, Operation, Server};
use taffrail::{Log, Offset, ReadOptions, Record};

use super::client::{Client, Request, Response};
use super::{Broker, Cluster, Fetched, batch, fetch_request, produce, produce_request};

const PRODUCE: &str = "producer_byte_rate";
const FETCH: &str = "consumer_byte_rate";

/// An entity type, with a name or `None` for the default.
type Component<'a> = (&'a str, Option<&'a str>);
const USER: Component<'_> = ("user", Some("ANONYMOUS"));
const DEFAULT_USER: Component<'_> = ("user", None);
const CLIENT: Component<'_> = ("client-id", Some("test"));
const DEFAULT_CLIENT: Component<'_> = ("client-id", None);

/// Returns a request without its last field, `validate_only`.
fn alter_request(entity: &[Component<'_>], key: &str, rate: Option<f64>) -> Request {
    let mut request = Request::new(49, 0).i32(1).i32(entity.len().try_into().unwrap());
    for &(entity_type, name) in entity {
        request = request.string(entity_type).nullable(name);
    }
    request.i32(1).string(key).raw(&rate.unwrap_or(0.0).to_be_bytes()).i8(rate.is_none().into())
}

fn alter(server: &Server, entity: &[Component<'_>], key: &str, rate: Option<f64>) -> i16 {
    Client::connect(server).call(&alter_request(entity, key, rate).i8(0)).skip(8).i16()
}

/// Sets a quota that any produce request exceeds.
pub(crate) fn throttle_producers(server: &Server) {
    assert_eq!(alter(server, &[CLIENT], PRODUCE, Some(1.0)), 0);
}

/// Returns the names and rates of each entity. A filter has an entity type, a match type and a name.
fn describe(server: &Server, filter: &[(&str, i8, Option<&str>)], is_strict: bool) -> Result<Vec<String>, i16> {
    let mut request = Request::new(48, 0).i32(filter.len().try_into().unwrap());
    for &(entity_type, match_type, name) in filter {
        request = request.string(entity_type).i8(match_type).nullable(name);
    }
    let mut response = Client::connect(server).call(&request.i8(is_strict.into()));
    let code = response.skip(4).i16();
    if code != 0 {
        return Err(code);
    }
    Ok(response.skip(2).array(|entry| {
        let mut words = entry.array(|component| format!("{}={}", component.string(), component.string()));
        words.extend(entry.array(|value| f64::from_bits(value.skip(20).i64().cast_unsigned()).to_string()));
        words.join(" ")
    }))
}

fn produce_throttle_ms(mut response: Response) -> i32 {
    response.partition().skip(18).i32()
}

/// Sends `size` bytes on a new connection, and returns the throttle time. They count although they are rejected.
fn send_bytes(broker: &Broker, client_id: &str, size: usize) -> i32 {
    let request = Request::from_client(client_id, 0, 3).nullable(None).i16(1).i32(1000).partition("unknown", 0);
    produce_throttle_ms(broker.connect().call(&request.bytes(&vec![0; size])))
}

fn batch_of_1200_bytes() -> Vec<u8> {
    let batch = batch(&"v".repeat(1130));
    assert_eq!(batch.len(), 1200);
    batch
}

fn advance(broker: &Broker, millis: u64) {
    broker.clock.advance(Duration::from_millis(millis));
    broker.log.tick();
}

#[test]
fn producer_above_its_quota_is_muted_for_the_throttle_time() {
    for acks in [0, 1] {
        let broker = Broker::new();
        assert_eq!(alter(&broker.server, &[CLIENT], PRODUCE, Some(100.0)), 0);
        let mut client = broker.connect();
        client.write(&produce_request(None, acks, "orders", &batch_of_1200_bytes()).frame().repeat(3)).unwrap();
        for (appended, throttle_ms) in [(1, 2000_u16), (2, 12_000)] {
            if acks == 1 {
                assert_eq!(produce_throttle_ms(client.receive().unwrap()), i32::from(throttle_ms));
            }
            advance(&broker, u64::from(throttle_ms) - 1);
            assert!(client.try_read_frame().unwrap().is_none());
            assert_eq!(broker.log_end_offset(), appended);
            client.was_woken();
            advance(&broker, 1);
            assert!(client.was_woken());
            if acks == 0 {
                assert!(client.try_read_frame().unwrap().is_none());
            }
        }
    }
}

#[test]
fn consumer_above_its_quota_gets_no_records_on_any_connection() {
    let broker = Broker::new();
    assert_eq!(alter(&broker.server, &[USER], FETCH, Some(100.0)), 0);
    for _ in 0..3 {
        produce(&mut broker.connect(), "orders", &batch_of_1200_bytes()).unwrap();
    }
    let summary = |response: Response| (Response(response.0.clone()).i32(), Fetched::parse(response).values.len());
    let request = fetch_request("orders", 0, 500);
    let mut client = broker.connect();
    assert_eq!(summary(client.call(&request)), (2000, 1));
    client.send(&request);
    advance(&broker, 1500);
    assert!(client.try_read_frame().unwrap().is_none());
    assert_eq!(summary(broker.connect().call(&request)), (500, 0));
    advance(&broker, 500);
    assert_eq!(summary(client.receive().unwrap()), (12_000, 1));
    assert_eq!(alter(&broker.server, &[USER], FETCH, None), 0);
    assert_eq!(summary(broker.connect().call(&request)), (0, 3));
}

#[test]
fn most_specific_quota_applies() {
    let broker = Broker::new();
    let entities: [&[Component<'_>]; 8] = [
        &[DEFAULT_CLIENT],
        &[CLIENT],
        &[DEFAULT_USER],
        &[DEFAULT_USER, DEFAULT_CLIENT],
        &[DEFAULT_USER, CLIENT],
        &[USER],
        &[USER, DEFAULT_CLIENT],
        &[CLIENT, USER],
    ];
    for (rate, entity) in (1_u8..).zip(entities) {
        assert_eq!(alter(&broker.server, entity, PRODUCE, Some(rate.into())), 0);
        assert_eq!(send_bytes(&broker, "test", 11 * usize::from(rate)), 1000, "{entity:?}");
        let is_shared = entity == [USER] || entity == [DEFAULT_USER];
        assert_eq!(send_bytes(&broker, "other", 0), if is_shared { 1000 } else { 0 }, "{entity:?}");
        advance(&broker, 11_000);
    }
    assert_eq!(send_bytes(&broker, "test", 10_000), 600_000);
}

#[test]
fn clients_beyond_the_tracking_limit_share_their_quota() {
    let broker = Broker::new();
    assert_eq!(alter(&broker.server, &[DEFAULT_CLIENT], PRODUCE, Some(1.0)), 0);
    for id in 0..10_000 {
        assert_eq!(send_bytes(&broker, &id.to_string(), 6), 0);
    }
    assert_eq!(["a", "b", "0"].map(|id| send_bytes(&broker, id, 7)), [0, 4000, 3000]);
    advance(&broker, 6000);
    assert_eq!(["a", "b"].map(|id| send_bytes(&broker, id, 7)), [0, 0]);
}

#[test]
fn quotas_are_replicated_and_filtered() {
    let cluster = Cluster::start(1);
    let odd_user = ("user", Some("*:/é"));
    assert_eq!(alter(&cluster.servers[1], &[odd_user, DEFAULT_CLIENT], PRODUCE, Some(1.0)), 0);
    assert_eq!(alter(&cluster.servers[1], &[DEFAULT_USER], PRODUCE, Some(2.0)), 0);
    assert_eq!(alter(&cluster.servers[0], &[DEFAULT_USER], FETCH, Some(3.0)), 0);
    let all = ["user=*:/é client-id= 1", "user= 2 3"];
    let server = &cluster.servers[2];
    assert_eq!(describe(server, &[], false).unwrap(), all);
    assert_eq!(describe(server, &[("user", 2, None)], false).unwrap(), all);
    assert_eq!(describe(server, &[("user", 2, None)], true).unwrap(), all[1..]);
    assert_eq!(describe(server, &[("user", 1, None)], false).unwrap(), all[1..]);
    assert_eq!(describe(server, &[("user", 0, odd_user.1)], false).unwrap(), all[..1]);
    assert_eq!(describe(server, &[("ip", 2, None)], false), Ok(Vec::new()));
    assert_eq!(describe(server, &[("user", 0, None)], false), Err(42));
    assert_eq!(describe(server, &[("group", 2, None)], false), Err(35));
}

#[test]
fn quotas_survive_a_crash_and_a_backup() {
    let broker = Broker::new();
    for (entity, rate) in [(USER, Some(1.0)), (CLIENT, Some(2.0)), (USER, None)] {
        assert_eq!(alter(&broker.server, &[entity], PRODUCE, rate), 0);
    }
    let broker = broker.crash();
    assert_eq!(describe(&broker.server, &[], false).unwrap(), ["client-id=test 2"]);
    let builder = |path: &str| Log::builder(path).storage(broker.storage.shared());
    builder("/log").open_read_only().unwrap().backup("/backup").unwrap();
    let copy = builder("/backup").advertised_address("copy", 9092).restore_backup_in_place().unwrap();
    assert_eq!(describe(&Server::builder(&copy).build().unwrap(), &[], false).unwrap(), ["client-id=test 2"]);
}

#[test]
fn rejected_or_validated_quotas_are_not_stored() {
    let broker = Broker::new();
    for rate in [0.0, -1.0, 1.5, 1e30, f64::NAN, f64::INFINITY] {
        assert_eq!(alter(&broker.server, &[USER], PRODUCE, Some(rate)), 42, "{rate}");
    }
    for entity in [&[][..], &[USER, DEFAULT_USER], &[("ip", None)]] {
        assert_eq!(alter(&broker.server, entity, PRODUCE, Some(1.0)), 42, "{entity:?}");
    }
    assert_eq!(alter(&broker.server, &[USER], "request_percentage", Some(1.0)), 42);
    assert_eq!(alter(&broker.server, &[("user", Some(&"u".repeat(1024)))], PRODUCE, Some(1.0)), 40);
    assert_eq!(broker.connect().call(&alter_request(&[USER], PRODUCE, Some(1.0)).i8(1)).skip(8).i16(), 0);

    let authorize =
        |access: &Access<'_>| !matches!(access.operation, Operation::AlterConfigs | Operation::DescribeConfigs);
    let restricted = Server::builder(&broker.log).authorizer(authorize).build().unwrap();
    assert_eq!(alter(&restricted, &[USER], PRODUCE, Some(1.0)), 31);
    assert_eq!(describe(&restricted, &[], false), Err(31));
    assert_eq!(describe(&broker.server, &[], false), Ok(Vec::new()));
}

#[test]
fn records_of_an_admin_client_count_against_its_quotas() {
    let broker = Broker::new();
    for key in [PRODUCE, FETCH] {
        assert_eq!(alter(&broker.server, &[USER], key, Some(100.0)), 0);
    }
    let connect = || super::operator::connect(&broker.server);
    connect().produce("orders", &[Record::new("v".repeat(1130))]).unwrap();
    assert_eq!(send_bytes(&broker, "other", 0), 2000);
    connect().fetch(("orders", 0), Offset(0), ReadOptions::new()).unwrap();
    assert_eq!(broker.connect().call(&fetch_request("orders", 0, 0)).i32(), 2000);
}
