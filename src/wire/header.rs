//! Parses the header that precedes every request.

use bytes::{Buf, Bytes};

use super::disconnect::Disconnect;

/// The fields that every version of the request header starts with.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestHeader {
    pub(super) api_key: i16,
    pub(super) version: i16,
    pub(super) correlation_id: i32,
}

impl RequestHeader {
    pub(super) fn read(frame: &mut Bytes) -> Result<Self, Disconnect> {
        let api_key = frame.try_get_i16().map_err(|_| malformed())?;
        let version = frame.try_get_i16().map_err(|_| malformed())?;
        let correlation_id = frame.try_get_i32().map_err(|_| malformed())?;
        Ok(Self { api_key, version, correlation_id })
    }
}

/// Reads the rest of the header, and returns the client id. A null id is returned as an empty one.
pub(super) fn read_client_id(frame: &mut Bytes, is_flexible: bool) -> Result<String, Disconnect> {
    // The client id has a two-byte length even in flexible versions.
    let length = frame.try_get_i16().map_err(|_| malformed())?;
    let length = usize::try_from(length).unwrap_or(0);
    let bytes = take(frame, length)?;
    let client_id = String::from_utf8_lossy(&bytes).into_owned();
    if is_flexible {
        skip_tagged_fields(frame)?;
    }
    // Replacing invalid UTF-8 can make the id too long for the responses and records that repeat it.
    if i16::try_from(client_id.len()).is_err() {
        return Err(malformed());
    }
    Ok(client_id)
}

fn skip_tagged_fields(frame: &mut Bytes) -> Result<(), Disconnect> {
    let count = varint(frame)?;
    for _ in 0..count {
        let _tag = varint(frame)?;
        let size = varint(frame)?;
        take(frame, size)?;
    }
    Ok(())
}

fn take(frame: &mut Bytes, length: usize) -> Result<Bytes, Disconnect> {
    if length > frame.len() {
        return Err(malformed());
    }
    Ok(frame.split_to(length))
}

fn varint(frame: &mut Bytes) -> Result<usize, Disconnect> {
    let mut value = 0;
    for shift in [0, 7, 14, 21, 28] {
        let byte = frame.try_get_u8().map_err(|_| malformed())?;
        value |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(value);
        }
    }
    Err(malformed())
}

fn malformed() -> Disconnect {
    Disconnect::InvalidRequest("malformed header".to_owned())
}
