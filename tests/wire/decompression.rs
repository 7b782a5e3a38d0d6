//! Tests that one user cannot take all slots for decompression, by producing or by looking up timestamps.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, RwLock};
use std::thread;

use taffrail::clock::{Clock, MonotonicTime, SystemClock};
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::storage::MemoryStorage;
use taffrail::types::{Compression, NodeId};
use taffrail::wire::Server;
use taffrail::{BatchBuilder, Log, LogBuilder, Timestamp, TopicConfig};

use super::client::{Client, Request, Response};
use super::{NOW, batch, batch_with, produce, produce_request};
use crate::support::hooked_storage::{HookPoint, HookedStorage};
use crate::support::{WATCHDOG, wait_until};

/// Stops threads in the middle of their requests.
#[derive(Debug, Default)]
struct Gate {
    closed: RwLock<()>,
    stopped: AtomicUsize,
}

impl Gate {
    fn pass(&self) {
        if self.closed.try_read().is_err() {
            self.stopped.fetch_add(1, Ordering::SeqCst);
            drop(self.closed.read());
        }
    }
}

/// With `LogAppendTime`, the validation of a batch reads the wall clock while it holds the decompressed records.
impl Clock for Gate {
    fn wall(&self) -> Timestamp {
        if thread::current().name() == Some("mallory") {
            self.pass();
        }
        NOW
    }

    fn monotonic(&self) -> MonotonicTime {
        SystemClock.monotonic()
    }
}

fn connect(server: &Server, user: &str) -> Client {
    let mut client = Client::connect(server);
    client.connection.set_principal(user);
    client
}

/// Sends the `hostile` requests at once as one user, and returns how many of them reach the gate. Meanwhile, another
/// user's `ordinary` request must succeed. The others must succeed once the gate opens.
fn count_admitted(server: &Server, gate: &Gate, hostile: &[Request], ordinary: &Request) -> usize {
    let polled = &AtomicUsize::new(0);
    thread::scope(|scope| {
        let _closed = gate.closed.write().unwrap();
        for request in hostile {
            let call = move || {
                let mut client = connect(server, "mallory");
                client.send(request);
                let frame = client.try_read_frame().unwrap();
                polled.fetch_add(1, Ordering::SeqCst);
                let mut response = match frame {
                    Some(frame) => Response(frame.slice(4..)),
                    None => client.receive().unwrap(),
                };
                assert_eq!(response.partition().i16(), 0);
            };
            thread::Builder::new().name("mallory".to_owned()).spawn_scoped(scope, call).unwrap();
        }
        let stopped = || gate.stopped.load(Ordering::SeqCst);
        wait_until("every request waits", || stopped() + polled.load(Ordering::SeqCst) >= hostile.len());
        assert!(stopped() < hostile.len(), "all requests of one user run at once");
        assert_eq!(connect(server, "bob").call(ordinary).partition().i16(), 0);
        stopped()
    })
}

#[test]
fn batches_of_one_user_leave_slots_for_others() {
    for (value_bytes, slots, share) in [(1000, 32, 28), (3 << 20, 4, 3)] {
        let gate = Arc::new(Gate::default());
        let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared()).clock(Arc::clone(&gate) as _);
        let log = builder.advertised_address("broker", 9092).open().unwrap();
        log.create_topic("orders", TopicConfig::new().set("message.timestamp.type", "LogAppendTime").unwrap()).unwrap();
        let server = Server::builder(&log).build().unwrap();

        let records = batch_with(BatchBuilder::new().compression(Compression::Zstd), &"0".repeat(value_bytes));
        let request = || produce_request(None, 1, "orders", &records);
        let hostile: Vec<_> = (0..slots).map(|_| request()).collect();
        assert_eq!(count_admitted(&server, &gate, &hostile, &request()), share);
    }
}

#[test]
fn lookups_of_one_user_leave_slots_for_others() {
    check_lookups(|builder| builder().open().unwrap());
}

#[test]
fn lookups_of_one_user_do_not_delay_others_in_a_cluster() {
    let network = InProcessNetwork::new();
    check_lookups(|builder| {
        let id = NodeId(0);
        let config = ClusterConfig::new("test", [id]);
        builder().format(id, &config).unwrap();
        let log = builder().cluster(id, config.clone(), network.join(id)).open().unwrap();
        log.cluster().unwrap().wait_for_nodes(1, WATCHDOG).unwrap();
        log
    });
}

fn check_lookups(open: impl Fn(&dyn Fn() -> LogBuilder) -> Log) {
    let disk = HookedStorage::new(MemoryStorage::new(1).shared());
    let log = open(&|| Log::builder("/log").storage(disk.shared()).advertised_address("broker", 9092));
    let server = Server::builder(&log).build().unwrap();
    let mut client = connect(&server, "bob");
    // The timestamp −3 asks for the largest one.
    let lookups = [("orders", 0), ("hostile-a", 0), ("hostile-b", 0), ("hostile-c", -3), ("hostile-d", -3)];
    let requests = lookups.map(|(topic, timestamp)| {
        log.create_topic(topic, TopicConfig::new().set("retention.ms", "-1").unwrap()).unwrap();
        wait_until("the leader is ready", || produce(&mut client, topic, &batch("a")).is_ok());
        Request::new(2, 1).i32(-1).partition(topic, 0).i64(timestamp)
    });

    let gate = Arc::new(Gate::default());
    let disk_gate = Arc::clone(&gate);
    disk.set_hook(HookPoint::BeforeRead, move |path| {
        if path.to_string_lossy().contains("hostile") {
            disk_gate.pass();
        }
        Ok(())
    });
    assert_eq!(count_admitted(&server, &gate, &requests[1..], &requests[0]), 3);
}
