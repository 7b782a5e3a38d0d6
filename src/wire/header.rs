//! Parses the header that precedes every request.

use bytes::Bytes;

use super::disconnect::Disconnect;
use crate::protocol::{Field, decode_prefix, structs};

structs! {
    /// The fields that every version of the request header starts with.
    struct RequestHeader {
        api_key: i16,
        version: i16,
        correlation_id: i32,
    }

    /// The tagged fields at the end of a flexible header, which are all skipped.
    struct HeaderTags {}
}

impl RequestHeader {
    pub(super) fn read(frame: &mut Bytes) -> Result<Self, Disconnect> {
        let mut header = Self::default();
        read_field(&mut header, /* is_flexible */ false, frame)?;
        Ok(header)
    }
}

/// Reads the rest of the header, and returns the client id. A null id is returned as an empty one.
pub(super) fn read_client_id(frame: &mut Bytes, is_flexible: bool) -> Result<String, Disconnect> {
    // The client id has a two-byte length even in flexible versions, and need not be valid UTF-8.
    let mut length = 0_i16;
    read_field(&mut length, /* is_flexible */ false, frame)?;
    let length = usize::try_from(length).unwrap_or(0);
    if length > frame.len() {
        return Err(malformed());
    }
    let bytes = frame.split_to(length);
    let client_id = String::from_utf8_lossy(&bytes).into_owned();
    read_field(&mut HeaderTags {}, is_flexible, frame)?;
    // Replacing invalid UTF-8 can make the id too long for the responses and records that repeat it.
    if i16::try_from(client_id.len()).is_err() {
        return Err(malformed());
    }
    Ok(client_id)
}

fn read_field(field: &mut dyn Field, is_flexible: bool, frame: &mut Bytes) -> Result<(), Disconnect> {
    decode_prefix(field, /* version */ 0, is_flexible, frame).map_err(|_| malformed())
}

fn malformed() -> Disconnect {
    Disconnect::InvalidRequest("malformed header".to_owned())
}
