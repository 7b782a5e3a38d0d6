//! The traits that requests and responses implement, and the macro that pairs a request with its response.

use std::fmt::Debug;
use std::ops::RangeInclusive;

use bytes::{Buf, Bytes};

use super::decoder::{DecodeError, Decoder};
use super::encoder::{Encoded, Encoder};
use super::error_details::DetailReader;
use super::field::Field;
use crate::error::Unreadable;
use crate::types::NodeId;

/// A request or a response.
pub(crate) trait Message: Field + Debug + Default + Clone + Send + Sync + 'static {
    const FORMAT: Format;
    /// The version in which nodes send this message, which is the newest one that is supported.
    const VERSION: i16 = *Self::FORMAT.versions.end();

    /// Encodes the message in [`Self::VERSION`].
    fn encode(&self) -> Encoded {
        Self::FORMAT.encode(self, Self::VERSION)
    }

    /// Decodes a message of [`Self::VERSION`]. `from` is the node that sent it. `body` can be split into chunks
    /// anywhere. `error_details` is the sender's [`Encoded::error_details`], which holds the variant and fields of each
    /// error in the body. If it is empty, errors keep only their Kafka error code.
    fn decode(from: NodeId, body: &[Bytes], error_details: &[u8]) -> Result<Self, DecodeError> {
        let mut message = Self::default();
        Self::FORMAT.decode(&mut message, Self::VERSION, from, body, error_details)?;
        Ok(message)
    }
}

/// A message that has a response.
pub(crate) trait Request: Message {
    const API_KEY: i16;
    type Response: Message;
}

/// The versions of a message.
#[derive(Debug)]
pub(crate) struct Format {
    pub(crate) versions: RangeInclusive<i16>,
    /// The first version with compact lengths and tagged fields (KIP-482).
    pub(crate) flexible_since: Option<i16>,
}

impl Format {
    pub(crate) fn encode(&self, message: &dyn Field, version: i16) -> Encoded {
        debug_assert!(self.versions.contains(&version));
        let mut encoder = Encoder::new(version, self.is_flexible(version));
        message.write(&mut encoder);
        encoder.finish()
    }

    /// Decodes into `message`, which must have its default value.
    pub(crate) fn decode(
        &self,
        message: &mut dyn Field,
        version: i16,
        from: NodeId,
        body: &[Bytes],
        error_details: &[u8],
    ) -> Result<(), DecodeError> {
        if !self.versions.contains(&version) {
            return Err(DecodeError::new("unsupported version"));
        }
        let error_details = DetailReader { rest: error_details, from, depth: 0 };
        let mut decoder = Decoder::new(version, self.is_flexible(version), body, error_details);
        message.read(&mut decoder)?;
        decoder.expect_end()
    }

    /// Decodes a Kafka client's request, in a supported `version`, into `message`. Like Kafka, this ignores trailing
    /// bytes, which librdkafka sends in some requests. Returns the number of bytes that it has allocated.
    pub(crate) fn decode_from_client(
        &self,
        message: &mut dyn Field,
        version: i16,
        body: Bytes,
    ) -> Result<usize, DecodeError> {
        /// The limit on the memory that decoding may allocate. Record batches are slices of `body` and do not count, so
        /// even the largest valid requests need far less than this.
        const MAX_ALLOCATED_BYTES: usize = 8 << 20;
        let chunks = [body];
        let mut decoder = self.client_decoder(version, &chunks, MAX_ALLOCATED_BYTES);
        // The decoder deducts each allocation from its budget.
        let initial_budget = decoder.budget;
        message.read(&mut decoder)?;
        Ok(initial_budget - decoder.budget)
    }

    /// Decodes a response as a Kafka client would. Unlike [`Self::decode`], this accepts a negative partition index,
    /// which a response repeats if the request had one.
    #[cfg(feature = "internals")]
    pub(crate) fn decode_as_client(
        &self,
        message: &mut dyn Field,
        version: i16,
        body: &Bytes,
    ) -> Result<(), DecodeError> {
        let mut decoder = self.client_decoder(version, std::slice::from_ref(body), usize::MAX);
        message.read(&mut decoder)?;
        decoder.expect_end()
    }

    /// Returns a decoder for a message from or to a Kafka client. It allocates at most `max_bytes`.
    fn client_decoder<'a>(&self, version: i16, body: &'a [Bytes], max_bytes: usize) -> Decoder<'a> {
        Decoder::new(version, self.is_flexible(version), body, DetailReader::empty()).for_client(max_bytes)
    }

    /// Encodes the body of a response to a Kafka client.
    pub(crate) fn encode_for_client(&self, message: &dyn Field, version: i16) -> Vec<Bytes> {
        debug_assert!(self.versions.contains(&version));
        let mut encoder = Encoder::for_client(version, self.is_flexible(version));
        message.write(&mut encoder);
        encoder.finish().body
    }

    /// Encodes the key or value of a coordinator's record: an `int16` version, followed by the message.
    pub(crate) fn encode_record(&self, message: &dyn Field, version: i16) -> Vec<u8> {
        debug_assert!(self.versions.contains(&version));
        let mut encoder = Encoder::for_record(version, self.is_flexible(version));
        version.write(&mut encoder);
        message.write(&mut encoder);
        encoder.finish_record()
    }

    /// Decodes the output of [`Self::encode_record`].
    pub(crate) fn decode_record<M: Field + Default>(&self, bytes: &[u8]) -> Result<M, Unreadable> {
        let (version, body) = split_version(bytes)?;
        let latest = *self.versions.end();
        if version > latest {
            return Err(Unreadable::Version { found: version.into(), supported: latest.into() });
        }
        if !self.versions.contains(&version) {
            return Err(format!("invalid record version {version}").into());
        }
        let mut body = Bytes::copy_from_slice(body);
        let mut message = M::default();
        decode_prefix(&mut message, version, self.is_flexible(version), &mut body)?;
        if !body.is_empty() {
            return Err(format!("unexpected trailing bytes: {}", body.len()).into());
        }
        Ok(message)
    }

    pub(crate) fn is_flexible(&self, version: i16) -> bool {
        self.flexible_since.is_some_and(|first| version >= first)
    }
}

/// Splits the key or value of a coordinator's record into its version and its message.
pub(crate) fn split_version(bytes: &[u8]) -> Result<(i16, &[u8]), String> {
    let (version, body) = bytes.split_first_chunk().ok_or("unexpected end of input in field version")?;
    Ok((i16::from_be_bytes(*version), body))
}

/// Decodes the start of `input` into `message`, which must have its default value. Leaves the rest in `input`.
pub(crate) fn decode_prefix(
    message: &mut dyn Field,
    version: i16,
    is_flexible: bool,
    input: &mut Bytes,
) -> Result<(), String> {
    let mut decoder = Decoder::new(version, is_flexible, std::slice::from_ref(input), DetailReader::empty());
    message.read(&mut decoder).map_err(|error| error.to_string())?;
    let consumed = input.len() - decoder.remaining();
    input.advance(consumed);
    Ok(())
}

/// Implements [`Request`] and [`Message`]: `request!(10000: PingRequest => PingResponse, 0..=0, flexible 0)`.
macro_rules! request {
    ($key:literal: $request:ty => $response:ty, $versions:expr $(, flexible $flexible:literal)?) => {
        impl $crate::protocol::Request for $request {
            const API_KEY: i16 = $key;
            type Response = $response;
        }

        impl $crate::protocol::Message for $request {
            const FORMAT: $crate::protocol::Format = $crate::protocol::Format {
                versions: $versions,
                flexible_since: $crate::protocol::structs!(@first $(Some($flexible),)? None),
            };
        }

        impl $crate::protocol::Message for $response {
            const FORMAT: $crate::protocol::Format = <$request as $crate::protocol::Message>::FORMAT;
        }
    };
}
pub(crate) use request;

/// A message that tests can print.
#[cfg(feature = "internals")]
pub(crate) trait DebugField: Field + Debug {}

#[cfg(feature = "internals")]
impl<M: Message> DebugField for M {}

/// Describes a type of message, for tests that cover all of them.
#[cfg(feature = "internals")]
pub(crate) struct MessageType {
    pub(crate) api_key: i16,
    pub(crate) name: &'static str,
    pub(crate) format: Format,
    pub(crate) new: fn() -> Box<dyn DebugField>,
}

#[cfg(feature = "internals")]
impl MessageType {
    pub(crate) const fn of<M: Message>(api_key: i16, name: &'static str) -> Self {
        Self { api_key, name, format: M::FORMAT, new: || Box::new(M::default()) }
    }
}
