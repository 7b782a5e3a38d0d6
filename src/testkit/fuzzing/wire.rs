//! Fuzzes a server's connections with the requests of Kafka clients.

use std::task::{Context, Poll, Waker};

use bytes::{Buf as _, Bytes};

use super::take_up_to;
use super::wire_nodes::{CLUSTER_ID, Nodes, TOPIC};
use crate::protocol::sampler::{FieldValues, Sampler};
use crate::protocol::{self, MessageType};
use crate::wire::operator::messages as operator;
use crate::wire::{Connection, Disconnect, Server};

/// The byte in the input that stands for the first API key of an *operator request*, which an `AdminClient` sends.
const FIRST_OPERATOR_BYTE: u8 = 200;
/// The first byte of an input for a cluster.
const CLUSTER_BYTE: u8 = 199;
/// The byte that stands for the newest version of a request.
const NEWEST_VERSION: u8 = 255;

// The sizes that have a special meaning.
const RANDOM_BODY: u8 = 0;
const PLAUSIBLE_BODY: u8 = 254;
const RAW_INPUT: u8 = 255;

/// The result of [`wire`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct WireReport {
    /// The number of requests that were rejected as malformed or unsupported.
    pub invalid_requests: usize,
    /// The API key of each request that got a response. A request of an `AdminClient` counts only if it has succeeded.
    pub answered_keys: Vec<i16>,
}

/// Parses `bytes` as a sequence of requests, and sends them to a new log that has the topic `t`. Checks that every
/// response decodes. If the input starts with the byte 199, the log is node 0 of a cluster of three.
///
/// A request is an API key, a version, a size and a body, where the first three have one byte each. The keys from 200
/// up stand for the requests of an `AdminClient`, and version 255 for the newest one. Three sizes are special:
///
/// | Size | What follows |
/// |--:|---|
/// | 0 | The seed of a random, well-formed body |
/// | 254 | The seed of a body with known names and small numbers, a position in that body, and the bits to flip there |
/// | 255 | The rest of the input, which is sent without a header |
#[expect(clippy::must_use_candidate, reason = "the fuzzer needs only the checks")]
pub fn wire(bytes: &[u8]) -> WireReport {
    let (nodes, mut bytes) = match bytes {
        [CLUSTER_BYTE, rest @ ..] => (Nodes::cluster(), rest),
        _ => (Nodes::standalone(), bytes),
    };
    let server = Server::builder(nodes.first()).auto_create_topics(true).build().expect("the server should be valid");
    let mut report = WireReport::default();
    while let Some((&[key, version, size], rest)) = bytes.split_first_chunk() {
        bytes = rest;
        let key = api_key_for(key);
        let version = version_for(key, version);
        let is_raw = size == RAW_INPUT;
        let frame = if is_raw {
            take_up_to(&mut bytes, usize::MAX).to_vec()
        } else {
            request_frame(key, version, size, &mut bytes)
        };
        // A node of a cluster can stop once its storage fails.
        let Ok(mut connection) = server.accept("client") else { break };
        let mut result = exchange(&mut connection, &frame);
        // Let a delayed response arrive or time out, or abandon it.
        nodes.run_until(&mut || {
            if matches!(result, Ok(Poll::Pending)) {
                result = exchange(&mut connection, &[]);
            }
            !matches!(result, Ok(Poll::Pending))
        });
        match result {
            Ok(Poll::Ready(response)) if !is_raw && !response.is_empty() => {
                let body = check_response(key, version, response);
                // The response to an operator starts with an optional failure, whose prefix is 1 if it is present.
                let is_failure = key >= operator::FIRST_KEY && body.starts_with(&[1]);
                if !is_failure {
                    report.answered_keys.push(key);
                }
            }
            Err(Disconnect::InvalidRequest(_)) => report.invalid_requests += 1,
            _ => {}
        }
    }
    report
}

/// Returns the API key that a byte of the input stands for.
fn api_key_for(byte: u8) -> i16 {
    match byte.checked_sub(FIRST_OPERATOR_BYTE) {
        Some(index) => operator::FIRST_KEY + i16::from(index),
        None => i16::from(byte),
    }
}

/// Returns the version of the request `key` that a byte of the input stands for.
fn version_for(key: i16, byte: u8) -> i16 {
    match message_types().find(|other| other.api_key == key) {
        Some(request) if byte == NEWEST_VERSION => *request.format.versions.end(),
        _ => i16::from(byte),
    }
}

fn message_types() -> impl DoubleEndedIterator<Item = &'static MessageType> {
    protocol::message_types().chain(operator::MESSAGE_TYPES)
}

/// Returns the strings that the server may know for the field at `path`.
fn vocabulary(path: &str) -> &'static [&'static str] {
    match path {
        "cluster_id" => &[CLUSTER_ID],
        "entries.0.ops.0.key" => &["producer_byte_rate", "consumer_byte_rate"],
        "resources.0.resource_name" => &[TOPIC, "0"],
        _ if path.ends_with("entity_type") => &["user", "client-id"],
        _ if path.ends_with("configs.0.name") => &["retention.ms", "leader.replication.throttled.rate"],
        _ if path.ends_with("value") => &["1"],
        _ => &[TOPIC, TOPIC, TOPIC, "u"],
    }
}

fn generate_body(request: &MessageType, version: i16, mut sampler: Sampler) -> Vec<u8> {
    let mut message = (request.new)();
    message.randomize(&mut sampler);
    request.format.encode(&*message, version).body.concat()
}

/// Takes a request's body from `input`, and returns the request with its size and header.
fn request_frame(key: i16, version: i16, size: u8, input: &mut &[u8]) -> Vec<u8> {
    let request = message_types().find(|other| other.api_key == key && other.format.versions.contains(&version));
    let is_flexible = request.is_some_and(|request| request.format.is_flexible(version));
    let input_size = match size {
        RANDOM_BODY => 1,
        PLAUSIBLE_BODY => 3,
        _ => usize::from(size),
    };
    let body = match (request, size, take_up_to(input, input_size)) {
        (Some(request), RANDOM_BODY, &[seed]) => {
            generate_body(request, version, Sampler::new(seed.into(), version, is_flexible))
        }
        (Some(request), PLAUSIBLE_BODY, &[seed, position, bits]) => {
            let mut sampler = Sampler::new(seed.into(), version, is_flexible);
            sampler.set_vocabulary(vocabulary);
            let mut body = generate_body(request, version, sampler);
            if let Some(position) = usize::from(position).checked_rem(body.len()) {
                body[position] ^= bits;
            }
            body
        }
        (_, _, body) => body.to_vec(),
    };
    with_header(key, version, is_flexible, &body)
}

/// Returns a request whose fields have `values`, with its size and header.
///
/// # Panics
///
/// Panics if the API key is unknown.
#[must_use]
pub fn generate_request(key: i16, version: i16, values: Box<dyn FieldValues>) -> Vec<u8> {
    let request = message_types().find(|other| other.api_key == key).expect("the API key should be known");
    let is_flexible = request.format.is_flexible(version);
    let mut sampler = Sampler::new(0, version, is_flexible);
    sampler.source = Some(values);
    with_header(key, version, is_flexible, &generate_body(request, version, sampler))
}

fn with_header(key: i16, version: i16, is_flexible: bool, body: &[u8]) -> Vec<u8> {
    // The correlation id is 0, the client id is empty, and there are no tagged fields.
    let zeros = vec![0; 6 + usize::from(is_flexible)];
    let frame = [&key.to_be_bytes()[..], &version.to_be_bytes(), &zeros, body].concat();
    let size = u32::try_from(frame.len()).unwrap_or(u32::MAX);
    [&size.to_be_bytes()[..], &frame].concat()
}

/// Sends `input`, and returns the output up to the first delayed response, or `Pending` if there is no such output.
fn exchange(connection: &mut Connection, mut input: &[u8]) -> Result<Poll<Bytes>, Disconnect> {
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
            Poll::Ready(None) if input.is_empty() => return Ok(Poll::Ready(received.into())),
            Poll::Ready(None) => {}
            Poll::Pending if received.is_empty() => return Ok(Poll::Pending),
            Poll::Pending => return Ok(Poll::Ready(received.into())),
        }
    }
}

/// Checks that a response decodes, and returns its body.
fn check_response(key: i16, version: i16, mut frame: Bytes) -> Bytes {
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
    let decoded = response.format.decode_as_client(&mut *message, version, &frame);
    assert_eq!(decoded, Ok(()), "version {version} of {}", response.name);
    frame
}
