//! A Kafka client that keeps writing while a cluster changes. It finds a leader by trying every node.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use taffrail::record::Batches;
use taffrail::{BatchBuilder, Record};

use crate::support::{WATCHDOG, wait_until};
use crate::wire::{Request, Response, fetch_request, produce_request, produce_result};

/// The pause before a writer tries the next node.
const RETRY_BACKOFF: Duration = Duration::from_millis(5);

/// Offsets with their values.
type Records = Vec<(u64, String)>;

/// One thread per topic, each of which sends its next record as soon as the previous one is acknowledged.
pub(super) struct Load {
    acknowledged: Arc<Mutex<Acknowledged>>,
    /// The threads stop when this is dropped.
    running: Arc<()>,
    threads: Vec<JoinHandle<()>>,
}

impl Load {
    pub(super) fn start(addresses: &[String], topics: &[&'static str]) -> Self {
        let records = topics.iter().map(|topic| (*topic, Vec::new())).collect();
        let acknowledged = Arc::new(Mutex::new(Acknowledged(records)));
        let running = Arc::new(());
        let mut threads = Vec::new();
        for &topic in topics {
            let writer = Writer { topic, acknowledged: Arc::clone(&acknowledged), running: Arc::downgrade(&running) };
            let addresses = addresses.to_vec();
            threads.push(thread::spawn(move || writer.run(&addresses)));
        }
        Self { acknowledged, running, threads }
    }

    /// Waits until every topic has acknowledged more records.
    pub(super) fn wait_for_writes(&self) {
        let counts = || -> Vec<usize> { self.acknowledged.lock().unwrap().0.values().map(Vec::len).collect() };
        let before = counts();
        wait_until("every topic accepts writes", || {
            counts().iter().zip(&before).all(|(now, before)| *now > before + 1)
        });
    }

    pub(super) fn stop(self) -> Acknowledged {
        drop(self.running);
        for thread in self.threads {
            thread.join().unwrap();
        }
        Arc::into_inner(self.acknowledged).unwrap().into_inner().unwrap()
    }
}

struct Writer {
    topic: &'static str,
    acknowledged: Arc<Mutex<Acknowledged>>,
    running: Weak<()>,
}

impl Writer {
    fn is_running(&self) -> bool {
        self.running.strong_count() > 0
    }

    fn run(&self, addresses: &[String]) {
        while self.is_running() {
            for address in addresses {
                self.write_until_error(address);
                thread::sleep(RETRY_BACKOFF);
            }
        }
    }

    fn write_until_error(&self, address: &str) {
        static NEXT_VALUE: AtomicU64 = AtomicU64::new(0);
        let Some(mut socket) = connect(address) else { return };
        while self.is_running() {
            let value = format!("{} {}", self.topic, NEXT_VALUE.fetch_add(1, Ordering::Relaxed));
            let Some(offset) = append_on(&mut socket, self.topic, &value) else { return };
            self.acknowledged.lock().unwrap().0.get_mut(self.topic).unwrap().push((offset, value));
        }
    }
}

/// The records that each topic has acknowledged with `acks=all`.
pub(super) struct Acknowledged(BTreeMap<&'static str, Records>);

impl Acknowledged {
    pub(super) fn assert_readable(&self, addresses: &[String]) {
        for (topic, records) in &self.0 {
            let mut stored = BTreeMap::new();
            for (offset, value) in records {
                wait_until(&format!("offset {offset} of {topic} is readable"), || {
                    if !stored.contains_key(offset) {
                        stored.extend(
                            addresses.iter().find_map(|address| fetch(address, topic, *offset)).unwrap_or_default(),
                        );
                    }
                    stored.contains_key(offset)
                });
                assert_eq!(&stored[offset], value, "offset {offset} of {topic}");
            }
        }
    }
}

/// Writes a record with `acks=all`, and returns its offset, or `None` after any error.
pub(super) fn append(address: &str, topic: &str, value: &str) -> Option<u64> {
    append_on(&mut connect(address)?, topic, value)
}

fn append_on(socket: &mut TcpStream, topic: &str, value: &str) -> Option<u64> {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new(value)).unwrap();
    let response = call(socket, &produce_request(None, -1, topic, builder.encode().unwrap()))?;
    produce_result(response).ok().map(i64::cast_unsigned)
}

/// Returns the records of one fetch, or `None` after any error.
pub(super) fn fetch(address: &str, topic: &str, offset: u64) -> Option<Records> {
    let batches = fetch_batches(address, topic, offset)?;
    let records = batches.iter().flat_map(|batch| batch.records());
    Some(records.map(|record| (record.offset().0, record.value_str().unwrap().to_owned())).collect())
}

pub(super) fn fetch_batches(address: &str, topic: &str, offset: u64) -> Option<Batches> {
    let mut response = call(&mut connect(address)?, &fetch_request(topic, offset.cast_signed(), 0))?;
    let error = response.skip(4).partition().i16();
    if error != 0 {
        return None;
    }
    // Skip the high watermark, the last stable offset and the number of aborted transactions.
    Some(Batches::parse(response.skip(20).bytes(), 1 << 20).unwrap())
}

fn connect(address: &str) -> Option<TcpStream> {
    let socket = TcpStream::connect(address).ok()?;
    socket.set_read_timeout(Some(WATCHDOG)).ok()?;
    Some(socket)
}

fn call(socket: &mut TcpStream, request: &Request) -> Option<Response> {
    socket.write_all(&request.frame()).ok()?;
    let mut size = [0; 4];
    socket.read_exact(&mut size).ok()?;
    let mut frame = vec![0; u32::from_be_bytes(size) as usize];
    socket.read_exact(&mut frame).ok()?;
    Some(Response(frame.split_off(4).into()))
}
