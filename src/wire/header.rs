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
        let mut read = || {
            let (api_key, version) = (frame.try_get_i16().ok()?, frame.try_get_i16().ok()?);
            Some(Self { api_key, version, correlation_id: frame.try_get_i32().ok()? })
        };
        read().ok_or_else(malformed)
    }
}

/// Reads the rest of the header, and returns the client id. A null id is returned as an empty one.
pub(super) fn read_client_id(frame: &mut Bytes, is_flexible: bool) -> Result<String, Disconnect> {
    let mut read = || {
        // The client id has a two-byte length even in flexible versions.
        let length = usize::try_from(frame.try_get_i16().ok()?).unwrap_or(0);
        let client_id = String::from_utf8_lossy(&take(frame, length)?).into_owned();
        let tagged_fields = if is_flexible { varint(frame)? } else { 0 };
        for _ in 0..tagged_fields {
            let (_tag, size) = (varint(frame)?, varint(frame)?);
            take(frame, size)?;
        }
        // Replacing invalid UTF-8 can make the id too long for the responses and records that repeat it.
        i16::try_from(client_id.len()).is_ok().then_some(client_id)
    };
    read().ok_or_else(malformed)
}

fn take(frame: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= frame.len()).then(|| frame.split_to(length))
}

fn varint(frame: &mut Bytes) -> Option<usize> {
    let mut value = 0;
    for shift in [0, 7, 14, 21, 28] {
        let byte = frame.try_get_u8().ok()?;
        value |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

fn malformed() -> Disconnect {
    Disconnect::InvalidRequest("malformed header".to_owned())
}
