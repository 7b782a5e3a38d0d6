//! Exposes the codec for messages between nodes, so that tests can compare it with an independent implementation of
//! Kafka's protocol. Not part of the public API.

use bytes::Bytes;

use crate::protocol::message_types;
use crate::protocol::sampler::Sampler;
use crate::protocol::schema::FIRST_EXTENSION;
use crate::types::NodeId;

/// A message with random field values.
#[derive(Debug)]
#[non_exhaustive]
pub struct Sample {
    /// The name of the type, such as `FetchRequest`.
    pub name: &'static str,
    pub api_key: i16,
    pub version: i16,
    pub bytes: Bytes,
    /// The path and value of each field that is part of Kafka's protocol.
    pub values: Vec<(String, String)>,
    /// The `Debug` output of the message.
    pub debug: String,
}

/// Returns a sample of every version of every message that is part of Kafka's protocol.
#[must_use]
pub fn samples(seed: u64) -> Vec<Sample> {
    let mut all = Vec::new();
    for message_type in message_types() {
        if message_type.api_key >= FIRST_EXTENSION.cast_signed() {
            continue;
        }
        for version in message_type.format.versions.clone() {
            let mut sampler = Sampler::new(seed, version, message_type.format.is_flexible(version));
            let mut message = (message_type.new)();
            message.randomize(&mut sampler);
            let encoded = message_type.format.encode(&*message, version);
            all.push(Sample {
                name: message_type.name,
                api_key: message_type.api_key,
                version,
                bytes: encoded.body.concat().into(),
                values: sampler.into_values(),
                debug: format!("{message:?}"),
            });
        }
    }
    all
}

/// Decodes a message of the named type, and returns its `Debug` output.
pub fn decode(name: &str, version: i16, bytes: Bytes) -> Result<String, String> {
    let message_type = message_types().find(|message_type| message_type.name == name).ok_or("unknown message")?;
    let mut message = (message_type.new)();
    message_type.format.decode(&mut *message, version, NodeId(0), &[bytes], &[]).map_err(|error| error.to_string())?;
    Ok(format!("{message:?}"))
}
