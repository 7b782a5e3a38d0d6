//! Fuzzes a server's connections with the requests of Kafka clients.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf as _, Bytes};

use super::take_up_to;
use crate::clock::ManualClock;
use crate::config::TopicConfig;
use crate::log::handle::Log;
use crate::protocol::sampler::Sampler;
use crate::protocol::{MESSAGE_TYPES, MessageType};
use crate::storage::{Fault, MemoryStorage};
use crate::types::NodeId;
use crate::wire::operator::messages as operator;
use crate::wire::{Connection, Disconnect, Server};

/// The storage fails after this many operations, which bounds the time that creating partitions can take.
const MAX_STORAGE_OPERATIONS: u64 = 20_000;
/// The byte in the input that stands for the first API key of remote administration.
const FIRST_OPERATOR_BYTE: u8 = 200;

/// The result of [`wire`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct WireReport {
    /// The number of requests that were rejected as malformed or unsupported.
    pub invalid_requests: usize,
}

/// Parses `bytes` as a sequence of requests, and sends them to a new log that has the topic `t`. Checks that every
/// response decodes.
///
/// A request is an API key, a version, a size and a body, where the first three have one byte each. If the size is 0,
/// the next byte is the seed of a random, well-formed body. If it is 255, the rest of the input is sent without a
/// header. The keys from 200 up stand for the requests of an `AdminClient`.
#[expect(clippy::must_use_candidate, reason = "the fuzzer needs only the checks")]
pub fn wire(mut bytes: &[u8]) -> WireReport {
    let storage = MemoryStorage::new(0);
    let clock = Arc::new(ManualClock::default());
    let log = Log::builder("/log")
        .storage(storage.shared())
        .clock(Arc::clone(&clock) as _)
        .seed(0)
        .background_threads(false)
        .disk_reserve_bytes(0)
        .advertised_address("host", 9092)
        .open()
        .expect("the log should open");
    log.create_topic("t", TopicConfig::new()).expect("the topic should be created");
    storage.fail_from(MAX_STORAGE_OPERATIONS, Fault::Io);
    let server = Server::builder(&log).auto_create_topics(true).build().expect("the server should be valid");
    let mut report = WireReport::default();
    while let Some((&[key, version, size], rest)) = bytes.split_first_chunk() {
        bytes = rest;
        let key = match key.checked_sub(FIRST_OPERATOR_BYTE) {
            Some(index) => operator::FIRST_KEY + i16::from(index),
            None => i16::from(key),
        };
        let version = i16::from(version);
        let is_raw = size == u8::MAX;
        let frame = if is_raw {
            take_up_to(&mut bytes, usize::MAX).to_vec()
        } else {
            let is_seed = size == 0;
            let body_size = if is_seed { 1 } else { usize::from(size) };
            let body = take_up_to(&mut bytes, body_size);
            request_frame(key, version, body, is_seed)
        };
        let mut connection = server.accept("client").expect("the server should accept a connection");
        match exchange(&mut connection, &frame) {
            Ok(Some(response)) if !is_raw && !response.is_empty() => check_response(key, version, response),
            Ok(None) => {
                // Let a delayed response time out, or abandon it.
                clock.advance(Duration::from_secs(1));
                log.tick();
                let _ = exchange(&mut connection, &[]);
            }
            Err(Disconnect::InvalidRequest(_)) => report.invalid_requests += 1,
            _ => {}
        }
    }
    report
}

fn message_types() -> impl DoubleEndedIterator<Item = &'static MessageType> {
    MESSAGE_TYPES.iter().chain(operator::MESSAGE_TYPES)
}

/// Returns a request with its size and header. If `is_seed` is set, `body` is the seed from which to generate the body.
fn request_frame(key: i16, version: i16, body: &[u8], is_seed: bool) -> Vec<u8> {
    let request = message_types().find(|other| other.api_key == key && other.format.versions.contains(&version));
    let is_flexible = request.is_some_and(|request| request.format.is_flexible(version));
    let body = match (request, body) {
        (Some(request), [seed]) if is_seed => {
            let mut message = (request.new)();
            message.randomize(&mut Sampler::new((*seed).into(), version, is_flexible));
            request.format.encode(&*message, version).body.concat()
        }
        _ => body.to_vec(),
    };
    // The correlation id is 0, the client id is empty, and there are no tagged fields.
    let zeros = vec![0; 6 + usize::from(is_flexible)];
    let frame = [&key.to_be_bytes()[..], &version.to_be_bytes(), &zeros, &body].concat();
    let size = u32::try_from(frame.len()).unwrap_or(u32::MAX);
    [&size.to_be_bytes()[..], &frame].concat()
}

/// Sends `input` and returns all output, or `None` if a response is delayed.
fn exchange(connection: &mut Connection, mut input: &[u8]) -> Result<Option<Bytes>, Disconnect> {
    let context = &mut Context::from_waker(Waker::noop());
    let mut received = Vec::new();
    loop {
        if let Poll::Ready(buffer) = connection.poll_input(context)? {
            let count = buffer.len().min(input.len());
            input.copy_to_slice(&mut buffer[..count]);
            connection.advance_input(count);
        }
        match connection.poll_output(context)? {
            Poll::Ready(Some(mut output)) => output.write_to(&mut received).expect("a vector accepts all writes"),
            Poll::Ready(None) if input.is_empty() => return Ok(Some(received.into())),
            Poll::Ready(None) => {}
            Poll::Pending => return Ok(None),
        }
    }
}

fn check_response(key: i16, version: i16, mut frame: Bytes) {
    const API_VERSIONS: i16 = 18;
    // The table lists each request before its response, so search from the end.
    let response = message_types().rfind(|other| other.api_key == key).expect("the API key should be known");
    // Only `ApiVersions` responds to an unsupported version, and it does so in version 0.
    let version = if response.format.versions.contains(&version) { version } else { 0 };
    let size = frame.get_u32() as usize;
    assert_eq!(size, frame.len());
    // Skip the header: the correlation id and, if it has them, the number of tagged fields.
    let has_tagged_fields = key != API_VERSIONS && response.format.is_flexible(version);
    frame.advance(4 + usize::from(has_tagged_fields));
    let mut message = (response.new)();
    let decoded = response.format.decode(&mut *message, version, NodeId(0), &[frame], &[]);
    assert_eq!(decoded, Ok(()), "version {version} of {}", response.name);
}
