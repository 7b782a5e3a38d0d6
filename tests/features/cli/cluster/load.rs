//! A Kafka client that keeps writing while a cluster changes. It finds a leader by trying every node.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use taffrail::record::Batches;
use taffrail::{BatchBuilder, Record};

use crate::support::{WATCHDOG, wait_until};
use crate::wire::client::{Request, Response};
use crate::wire::{fetch_request, produce_request, produce_result};

/// The pause after one write to each topic.
const PAUSE: Duration = Duration::from_millis(20);

/// Offsets with their values.
type Records = Vec<(u64, String)>;

pub(super) struct Load {
    acknowledged: Arc<Mutex<Acknowledged>>,
    /// The thread stops when this is dropped.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl Load {
    pub(super) fn start(addresses: Vec<String>, topics: &'static [&str]) -> Self {
        let records = topics.iter().map(|topic| (*topic, Vec::new())).collect();
        let acknowledged = Arc::new(Mutex::new(Acknowledged(records)));
        let shared = Arc::clone(&acknowledged);
        let (running, stopped) = mpsc::channel();
        let thread = thread::spawn(move || {
            let mut round = 0;
            while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                round += 1;
                for topic in topics {
                    let value = format!("{topic} {round}");
                    if let Some(offset) = addresses.iter().find_map(|address| append(address, topic, &value)) {
                        shared.lock().unwrap().0.get_mut(topic).unwrap().push((offset, value));
                    }
                }
            }
        });
        Self { acknowledged, running, thread }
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
        self.thread.join().unwrap();
        Arc::into_inner(self.acknowledged).unwrap().into_inner().unwrap()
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
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new(value)).unwrap();
    let response = call(address, &produce_request(None, -1, topic, builder.encode().unwrap()))?;
    produce_result(response).ok().map(i64::cast_unsigned)
}

/// Returns the records of one fetch, or `None` after any error.
pub(super) fn fetch(address: &str, topic: &str, offset: u64) -> Option<Records> {
    let mut response = call(address, &fetch_request(topic, offset.cast_signed(), 0))?;
    let error = response.skip(4).partition().i16();
    if error != 0 {
        return None;
    }
    // Skip the high watermark, the last stable offset and the number of aborted transactions.
    let batches = Batches::parse(response.skip(20).bytes(), 1 << 20).unwrap();
    let records = batches.iter().flat_map(|batch| batch.records());
    Some(records.map(|record| (record.offset().0, record.value_str().unwrap().to_owned())).collect())
}

fn call(address: &str, request: &Request) -> Option<Response> {
    let mut socket = TcpStream::connect(address).ok()?;
    socket.set_read_timeout(Some(WATCHDOG)).ok()?;
    socket.write_all(&request.frame()).ok()?;
    let mut size = [0; 4];
    socket.read_exact(&mut size).ok()?;
    let mut frame = vec![0; u32::from_be_bytes(size) as usize];
    socket.read_exact(&mut frame).ok()?;
    Some(Response(frame.split_off(4).into()))
}
