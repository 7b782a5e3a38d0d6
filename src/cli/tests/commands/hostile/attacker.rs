//! A client that sends extreme requests, as a stranger and as an ordinary user.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use fastrand::Rng;
use taffrail::record::BatchBuilder;
use taffrail::testkit::fuzzing::generate_request;

use super::values::{BOMB, INTERNAL_TOPICS, NUMBERS, Values, batch};
use super::{create_topic, leader, log_in, lookup_request};
use crate::serve::{call, connect, receive};
use crate::support::{WATCHDOG, wait_until};
use crate::wire::{Request, fetch_request, produce_request, produce_result};

/// The number of connections that stay open, with a partial request or unread responses.
const MAX_ABANDONED: usize = 40;
/// The number of connections that send a request at once. A decompressed [`BOMB`] for each exceeds the bound on memory.
const PARALLEL_CONNECTIONS: usize = 28;
/// `Fetch`, `JoinGroup` and `SyncGroup`, which wait for as long as the client chooses.
const WAITING_KEYS: [i16; 3] = [1, 11, 14];
/// The values of the settings that are not numbers.
const WORDS: [&str; 8] = ["", "true", "compact", "delete", "zstd", "manual", "os", "LogAppendTime"];

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Length {
    /// One request of each kind, and a few values of each setting.
    Short,
    Long,
}

pub(super) struct Attacker<'a> {
    addresses: &'a [String],
    length: Length,
    rng: Rng,
    abandoned: VecDeque<TcpStream>,
}

impl<'a> Attacker<'a> {
    pub(super) fn new(addresses: &'a [String], seed: u64, length: Length) -> Self {
        Self { addresses, length, rng: Rng::with_seed(seed), abandoned: VecDeque::new() }
    }

    /// Sends each kind of request that the server advertises, and those of `taffrail cluster`.
    pub(super) fn send_every_request(&mut self) {
        let mut socket = log_in(&self.addresses[0], "mallory");
        for index in 0..60 {
            create_topic(&mut socket, &format!("{index:a>240}"));
        }
        let mut apis = call(&mut socket, &Request::new(18, 0)).skip(2).array(|api| (api.i16(), api.i16()..=api.i16()));
        apis.extend((10_500..=10_516).map(|key| (key, 0..=0)));
        self.rng.shuffle(&mut apis);
        for (key, versions) in apis {
            create_topic(&mut socket, "hostile");
            let count = if self.length == Length::Short { 1 } else { 4 + versions.len() };
            for _ in 0..count {
                self.send_request(key, versions.clone());
            }
        }
    }

    fn send_request(&mut self, key: i16, versions: RangeInclusive<i16>) {
        let version = self.rng.i16(versions);
        let seed = self.rng.u64(..);
        let address = self.rng.choice(self.addresses).unwrap();
        let generate = |serial| generate_request(key, version, Box::new(Values::new(seed, serial)));
        let frame = generate(0);
        println!("API key {key}, version {version}, values {seed}: {} bytes", frame.len());

        let mut socket = log_in(address, "mallory");
        let started = Instant::now();
        if !WAITING_KEYS.contains(&key) {
            expect_response(&mut socket, &frame);
        }
        let is_slow = started.elapsed() > Duration::from_millis(100);
        if is_slow {
            println!("responded after {:?}", started.elapsed());
        }

        let copies = if is_slow { 1 } else { ((4 << 20) / frame.len()).clamp(1, 50) };
        let bulk: Vec<_> = (0..copies).map(|_| generate(self.rng.u32(..))).collect();
        let partial = &frame[..self.rng.usize(..frame.len())];
        self.abandon(socket, &[&bulk.concat(), partial].concat());
        self.abandon(connect(address), &frame);
        self.abandon(connect(address), partial);
    }

    /// Sends `bytes`, and from then on only a byte now and then. Never reads.
    fn abandon(&mut self, mut socket: TcpStream, bytes: &[u8]) {
        socket.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
        // The server may stop reading, or close the connection.
        let _ = socket.write_all(bytes);
        socket.set_nonblocking(true).unwrap();
        self.abandoned.push_front(socket);
        self.abandoned.truncate(MAX_ABANDONED);
        let index = self.rng.usize(..self.abandoned.len());
        let _ = self.abandoned[index].write(&[0]);
    }

    /// Gives each setting that the server describes extreme values, and uses the topic with each.
    pub(super) fn change_every_setting(&mut self) {
        let mut socket = log_in(&self.addresses[0], "mallory");
        create_topic(&mut socket, "tuned");
        let mut socket = log_in(&self.addresses[leader(&mut socket, "tuned")], "mallory");
        for name in setting_names(&mut socket) {
            let mut values = [&NUMBERS.map(|number| number.to_string())[..], &WORDS.map(str::to_owned)].concat();
            self.rng.shuffle(&mut values);
            if self.length == Length::Short {
                values.truncate(5);
            }
            for value in &values {
                println!("{name}={value}");
                for topic in INTERNAL_TOPICS {
                    set(&mut socket, topic, &name, Some(value));
                }
                let error = set(&mut socket, "tuned", &name, Some(value));
                if error == 0 {
                    self.use_topic(&mut socket);
                }
            }
            // Keep some of the values, so that they are combined with later ones.
            if self.rng.u8(..4) > 0 {
                set(&mut socket, "tuned", &name, None);
            }
        }
    }

    fn use_topic(&mut self, socket: &mut TcpStream) {
        let timestamp = self.rng.choice(NUMBERS).unwrap().max(0);
        let records = if self.rng.u8(..20) == 0 { BOMB.clone() } else { batch(BatchBuilder::new(), timestamp) };
        for request in record_requests("tuned", &records, timestamp) {
            call(socket, &request);
        }
    }

    /// Stores a decompression bomb, and sends each request that handles records on many connections at once.
    pub(super) fn use_bombs_in_parallel(&self) {
        let mut socket = log_in(&self.addresses[0], "mallory");
        create_topic(&mut socket, "bombs");
        let address = &self.addresses[leader(&mut socket, "bombs")];
        let mut sockets: Vec<_> = (0..PARALLEL_CONNECTIONS).map(|_| log_in(address, "mallory")).collect();
        let produce = produce_request(None, -1, "bombs", &BOMB);
        wait_until("the bomb is stored", || produce_result(call(&mut sockets[0], &produce)).is_ok());
        for request in record_requests("bombs", &BOMB, 0) {
            for socket in &mut sockets {
                socket.write_all(&request.frame()).unwrap();
            }
            for socket in &mut sockets {
                receive(socket);
            }
        }
    }
}

/// Returns requests that write `records`, read the topic, and look up `timestamp` and the largest timestamp.
fn record_requests(topic: &str, records: &[u8], timestamp: i64) -> [Request; 4] {
    [
        produce_request(None, -1, topic, records),
        fetch_request(topic, 0, 0),
        lookup_request(topic, timestamp),
        lookup_request(topic, -3),
    ]
}

/// Checks that the server responds or closes the connection.
fn expect_response(socket: &mut TcpStream, frame: &[u8]) {
    // `ApiVersions` follows, because a produce request may have no response.
    let frames = [frame, &Request::new(18, 0).frame()].concat();
    socket.set_read_timeout(Some(2 * WATCHDOG)).unwrap();
    socket.set_write_timeout(Some(2 * WATCHDOG)).unwrap();
    let mut exchange = || {
        socket.write_all(&frames)?;
        let mut size = [0; 4];
        socket.read_exact(&mut size)?;
        io::copy(&mut socket.take(u32::from_be_bytes(size).into()), &mut io::sink())
    };
    if let Err(error) = exchange() {
        assert!(!matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "the request got no response");
    }
}

fn setting_names(socket: &mut TcpStream) -> Vec<String> {
    let mut response = call(socket, &Request::new(32, 1).i32(1).i8(2).string("tuned").i32(-1).i8(0));
    assert_eq!(response.skip(8).i16(), 0);
    response.string();
    response.skip(1).string();
    let mut names = response.array(|entry| {
        let name = entry.string();
        entry.string();
        entry.skip(7);
        name
    });
    names.push("internal.segment.bytes".to_owned());
    names
}

/// Sets or deletes a setting, and returns the error code.
fn set(socket: &mut TcpStream, topic: &str, name: &str, value: Option<&str>) -> i16 {
    let request = Request::new(44, 0).i32(1).i8(2).string(topic).i32(1).string(name);
    call(socket, &request.i8(value.is_none().into()).nullable(value).i8(0)).skip(8).i16()
}
