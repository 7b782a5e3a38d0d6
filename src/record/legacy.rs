//! Detects messages in the v0 and v1 formats, which Kafka used before 0.11. Reading them is not supported.
//!
//! ```text
//! offset i64, size i32, crc u32, magic i8, attributes i8, [timestamp i64 if magic 1],
//! key length i32 (−1 null), key, value length i32 (−1 null), value
//! ```
//!
//! The checksum is a CRC-32 (IEEE) of the bytes from the magic to the end. A valid checksum distinguishes a legacy
//! message from a corrupt v2 batch.

use crate::error::Corruption;

/// Size of the offset and size fields.
const PREFIX_BYTES: usize = 12;
const MAGIC_POSITION: usize = 16;
/// Combined size of the CRC, magic and attributes.
const HEADER_BYTES_V0: usize = 6;
/// Combined size of the v0 header and the timestamp.
const HEADER_BYTES_V1: usize = 14;
/// Combined size of the key length and the value length.
const LENGTH_FIELDS_BYTES: usize = 8;

/// Validates the framing and checksum of the message at the start of `bytes`, and returns its size in bytes.
///
/// # Errors
///
/// Returns [`Corruption::Magic`] if the magic byte is not 0 or 1, and another [`Corruption`] if the message is
/// incomplete or invalid.
pub(crate) fn validate(bytes: &[u8]) -> Result<u64, Corruption> {
    let truncated = |needed: u64| Corruption::Truncated { needed, available: bytes.len() as u64 };
    let Some((prefix, _)) = bytes.split_first_chunk::<{ MAGIC_POSITION + 1 }>() else {
        return Err(truncated(MAGIC_POSITION as u64 + 1));
    };
    let size = i32::from_be_bytes([prefix[8], prefix[9], prefix[10], prefix[11]]);
    let stored = u32::from_be_bytes([prefix[12], prefix[13], prefix[14], prefix[15]]);
    let header_bytes = match prefix[MAGIC_POSITION].cast_signed() {
        0 => HEADER_BYTES_V0,
        1 => HEADER_BYTES_V1,
        other => return Err(Corruption::Magic { magic: other }),
    };
    let payload_size = match usize::try_from(size) {
        Ok(payload_size) if payload_size >= header_bytes + LENGTH_FIELDS_BYTES => payload_size,
        _ => return Err(Corruption::Length { length: size }),
    };
    let total = PREFIX_BYTES as u64 + payload_size as u64;
    let Some(message) = bytes[PREFIX_BYTES..].get(..payload_size) else { return Err(truncated(total)) };
    let computed = crc32fast::hash(&message[4..]);
    if computed != stored {
        return Err(Corruption::Checksum { stored, computed });
    }
    let after_key = skip_field(&message[header_bytes..], "key")?;
    let trailing = skip_field(after_key, "value")?;
    if !trailing.is_empty() {
        return Err(Corruption::Header { field: "size", value: i64::try_from(trailing.len()).unwrap_or(i64::MAX) });
    }
    Ok(total)
}

/// Skips a length-prefixed field and returns the remaining bytes. A length of −1 means null.
fn skip_field<'a>(bytes: &'a [u8], field: &'static str) -> Result<&'a [u8], Corruption> {
    let Some((length, rest)) = bytes.split_first_chunk::<4>() else {
        return Err(Corruption::Truncated { needed: 4, available: bytes.len() as u64 });
    };
    let length = i32::from_be_bytes(*length);
    if length == -1 {
        return Ok(rest);
    }
    match usize::try_from(length) {
        Ok(size) if size <= rest.len() => Ok(&rest[size..]),
        _ => Err(Corruption::Header { field, value: i64::from(length) }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(magic: u8, key: Option<&[u8]>, value: Option<&[u8]>) -> Vec<u8> {
        let mut body = vec![magic, 0];
        if magic == 1 {
            body.extend_from_slice(&1_700_000_000_000_i64.to_be_bytes());
        }
        for field in [key, value] {
            body.extend_from_slice(&field.map_or(-1, |f| i32::try_from(f.len()).unwrap()).to_be_bytes());
            body.extend_from_slice(field.unwrap_or_default());
        }
        let mut bytes = 42_i64.to_be_bytes().to_vec();
        bytes.extend_from_slice(&i32::try_from(body.len() + 4).unwrap().to_be_bytes());
        bytes.extend_from_slice(&crc32fast::hash(&body).to_be_bytes());
        bytes.extend_from_slice(&body);
        bytes
    }

    #[test]
    fn recognizes_v0_and_v1_messages() {
        for magic in [0, 1] {
            for (key, value) in [(None, None), (Some(&b"k"[..]), Some(&b"value"[..])), (None, Some(&b""[..]))] {
                let mut bytes = message(magic, key, value);
                let size = bytes.len() as u64;
                bytes.extend_from_slice(b"the next one");
                assert_eq!(validate(&bytes), Ok(size), "magic {magic}");
            }
        }
    }

    #[test]
    fn detects_any_bit_flip_after_offset_field() {
        let bytes = message(1, Some(b"k"), Some(b"value"));
        for position in 8..bytes.len() {
            for bit in 0..8 {
                let mut corrupted = bytes.clone();
                corrupted[position] ^= 1 << bit;
                assert!(validate(&corrupted).is_err(), "bit {bit} of byte {position}");
            }
        }
    }

    #[test]
    fn rejects_truncated_messages_and_zeros() {
        let bytes = message(0, Some(b"k"), Some(b"value"));
        for len in 0..bytes.len() {
            assert!(matches!(validate(&bytes[..len]), Err(Corruption::Truncated { .. })), "{len}");
        }
        assert_eq!(validate(&[0; 64]), Err(Corruption::Length { length: 0 }));
    }

    #[test]
    fn rejects_field_longer_than_message() {
        let mut bytes = message(0, None, Some(b"value"));
        bytes[22..26].copy_from_slice(&1000_i32.to_be_bytes());
        let crc = crc32fast::hash(&bytes[16..]);
        bytes[12..16].copy_from_slice(&crc.to_be_bytes());
        assert_eq!(validate(&bytes), Err(Corruption::Header { field: "value", value: 1000 }));
    }
}
