//! Fuzzes the codec for the messages between nodes, and for the *error details* that are sent along with a message to
//! describe its errors.

use bytes::Bytes;

use crate::cluster::rpc::admin_messages::{AdminRequest, AdminResponse};
use crate::protocol::{MessageType, Request as _, decode_error, encode_error, message_types};
use crate::types::NodeId;

/// The messages that are declared outside the `protocol` module.
const ADMIN_MESSAGES: &[MessageType] = &[
    MessageType::of::<AdminRequest>(AdminRequest::API_KEY, "AdminRequest"),
    MessageType::of::<AdminResponse>(AdminRequest::API_KEY, "AdminResponse"),
];

/// Parses `bytes` as an API key (2 bytes), a chunk size (1 byte), length-prefixed error details and a body.
///
/// The body is tried as a request and as a response, in every version. Checks that it decodes the same whole as when
/// split into chunks of the given size, and that accepted input round-trips.
pub fn messages(bytes: &[u8]) {
    let Some((&[key_high, key_low, chunk_size, details_size], rest)) = bytes.split_first_chunk() else { return };
    let (details, body) = rest.split_at(rest.len().min(details_size.into()));
    if let Ok(error) = decode_error(NodeId(0), details) {
        let decoded = decode_error(NodeId(0), &encode_error(&error)).expect("an encoded error should decode");
        assert_eq!(decoded.to_string(), error.to_string());
    }
    let chunks: Vec<_> = body.chunks(usize::from(chunk_size) + 1).map(Bytes::copy_from_slice).collect();
    let api_key = i16::from_be_bytes([key_high, key_low]);
    for message_type in message_types().chain(ADMIN_MESSAGES).filter(|message_type| message_type.api_key == api_key) {
        for version in message_type.format.versions.clone() {
            let reencode = |body: &[Bytes], details: &[u8]| decode_and_encode(message_type, version, body, details);
            let encoded = reencode(&[Bytes::copy_from_slice(body)], details);
            assert_eq!(reencode(&chunks, details), encoded);
            if let Some((body, details)) = &encoded {
                assert_eq!(reencode(body, details), encoded);
            }
        }
    }
}

/// Decodes a message, and returns its body and error details after encoding it again. Returns `None` if it is invalid.
fn decode_and_encode(
    message_type: &MessageType,
    version: i16,
    body: &[Bytes],
    details: &[u8],
) -> Option<(Vec<Bytes>, Vec<u8>)> {
    let mut message = (message_type.new)();
    message_type.format.decode(&mut *message, version, NodeId(0), body, details).ok()?;
    let encoded = message_type.format.encode(&*message, version);
    Some((encoded.body, encoded.error_details))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::sampler::Sampler;
    use crate::util::random::Random;

    #[test]
    fn admin_request_survives_corruption() {
        // Creates topic `t` with one partition on node 0, and `retention.ms=1`.
        let config = [&[0, 0, 0, 1][..], &[0xff; 8], b"\x01\x02\x0dretention.ms\x021\0"].concat();
        let body = [&b"\0\x02t"[..], &[1; 16], &config, &[2, 2, 0, 0, 0, 0], &[0, 0]].concat();
        assert!(decode_and_encode(&ADMIN_MESSAGES[0], 0, &[body.clone().into()], &[]).is_some());
        let input = [&AdminRequest::API_KEY.to_be_bytes()[..], &[2, 0], &body].concat();
        for bit in 0..8 * input.len() {
            let mut corrupted = input.clone();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            messages(&corrupted);
        }
    }

    #[test]
    fn every_message_round_trips_and_survives_corruption() {
        let mut random = Random::seeded(1);
        for (seed, message_type) in (0..).zip(message_types().flat_map(|message_type| [message_type; 8])) {
            let mut message = (message_type.new)();
            let mut decoded = (message_type.new)();
            let version = *message_type.format.versions.end();
            message.randomize(&mut Sampler::new(seed, version, message_type.format.is_flexible(version)));
            let encoded = message_type.format.encode(&*message, version);
            message_type
                .format
                .decode(&mut *decoded, version, NodeId(0), &encoded.body, &encoded.error_details)
                .unwrap();
            assert_eq!(format!("{decoded:?}"), format!("{message:?}"));

            let details_size = u8::try_from(encoded.error_details.len()).unwrap_or(u8::MAX);
            let details = &encoded.error_details[..details_size.into()];
            let input =
                [&message_type.api_key.to_be_bytes(), &[2, details_size], details, &encoded.body.concat()].concat();
            for _ in 0..20 {
                let mut corrupted = input.clone();
                let bit = random.below(8);
                let position = usize::try_from(random.below(input.len() as u64)).unwrap();
                corrupted[position] ^= 1 << bit;
                messages(&corrupted);
            }
        }
    }
}
