//! Kafka's variable-length integers: zigzag-encoded, seven bits per byte, least significant group first.
//!
//! ```text
//! value   0    −1    1    −2    63    −64    64      8191    8192
//! bytes   00   01    02   03    7e    7f     80 01   fe 7f   80 80 01
//! ```
//!
//! A varint (`i32`) has at most 5 bytes and a varlong (`i64`) at most 10. A continuation bit in the last allowed byte
//! is an error. Encodings that use more bytes than necessary are accepted, but never written.
//!
//! Decoding never panics or reads out of bounds. Almost all varints in a record have one or two bytes, so those cases
//! are inlined and the rest use a cold path.

pub(crate) const MAX_VARINT_BYTES: usize = 5;
pub(crate) const MAX_VARLONG_BYTES: usize = 10;

/// Maps 0, −1, 1, −2, … to 0, 1, 2, 3, …, so that small negative values also have short encodings.
#[inline]
pub(crate) const fn zigzag64(value: i64) -> u64 {
    (value.cast_unsigned() << 1) ^ (value >> 63).cast_unsigned()
}

#[inline]
pub(crate) const fn unzigzag32(value: u32) -> i32 {
    (value >> 1).cast_signed() ^ -((value & 1).cast_signed())
}

#[inline]
const fn unzigzag64(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -((value & 1).cast_signed())
}

/// Returns the encoded size in bytes of a zigzag-encoded `value`.
#[inline]
pub(crate) const fn size(value: u64) -> usize {
    let bits = 64 - (value | 1).leading_zeros();
    // Equal to `bits.div_ceil(7)` for 1 to 64 bits, but needs only a multiplication and a shift.
    ((bits * 9 + 64) / 64) as usize
}

/// Encodes a zigzag-encoded `value` in one or two bytes. Returns the bytes in little-endian order and their width in
/// bits, or `None` if the value needs more.
#[inline]
pub(crate) const fn encode_short(value: u64) -> Option<(u64, u32)> {
    if value < 0x80 {
        Some((value, 8))
    } else if value < 0x4000 {
        Some((0x80 | (value & 0x7f) | (value << 1 & 0x7f00), 16))
    } else {
        None
    }
}

/// Writes a zigzag-encoded `value` at `position` and returns the end position. `out` must be large enough.
#[inline]
pub(crate) fn put(out: &mut [u8], mut position: usize, mut value: u64) -> usize {
    while value >= 0x80 {
        out[position] = low_byte(value) | 0x80;
        value >>= 7;
        position += 1;
    }
    out[position] = low_byte(value);
    position + 1
}

#[inline]
const fn low_byte(value: u64) -> u8 {
    value.to_le_bytes()[0]
}

/// Reads a one- or two-byte varint and advances `bytes`. Returns the zigzag-encoded value, or `None` if the varint is
/// longer or truncated.
#[inline]
pub(crate) fn read_short(bytes: &mut &[u8]) -> Option<u32> {
    match *bytes {
        [a, rest @ ..] if *a < 0x80 => {
            *bytes = rest;
            Some(u32::from(*a))
        }
        [a, b, rest @ ..] if *b < 0x80 => {
            *bytes = rest;
            Some(u32::from(*a) - 0x80 + (u32::from(*b) << 7))
        }
        _ => None,
    }
}

/// Reads a varint and advances `bytes`. Returns `None` if it is truncated or too long.
#[inline]
pub(crate) fn read_i32(bytes: &mut &[u8]) -> Option<i32> {
    if let Some(value) = read_short(bytes) {
        return Some(unzigzag32(value));
    }
    let (value, rest) = read_slow::<MAX_VARINT_BYTES>(bytes)?;
    *bytes = rest;
    Some(unzigzag32(low_u32(value)))
}

/// Reads a varlong and advances `bytes`. Returns `None` if it is truncated or too long.
#[inline]
pub(crate) fn read_i64(bytes: &mut &[u8]) -> Option<i64> {
    if let Some(value) = read_short(bytes) {
        return Some(unzigzag64(value.into()));
    }
    let (value, rest) = read_slow::<MAX_VARLONG_BYTES>(bytes)?;
    *bytes = rest;
    Some(unzigzag64(value))
}

/// Decodes the unsigned varint at the start of `bytes`, which has no zigzag encoding. Returns `None` if it exceeds 32
/// bits.
#[inline]
pub(crate) fn decode_unsigned(bytes: [u8; MAX_VARINT_BYTES]) -> Option<u32> {
    if bytes[0] < 0x80 {
        return Some(u32::from(bytes[0]));
    }
    let (value, _) = read_slow::<MAX_VARINT_BYTES>(&bytes)?;
    u32::try_from(value).ok()
}

/// Discards the high bits, as Kafka does for an overflowing varint.
const fn low_u32(value: u64) -> u32 {
    let [a, b, c, d, ..] = value.to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// Reads a varint of any length. Takes the slice by value so that the caller can keep it in registers.
#[cold]
#[inline(never)]
fn read_slow<const MAX_BYTES: usize>(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0_u64;
    for (index, byte) in bytes.iter().take(MAX_BYTES).enumerate() {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            return Some((value, bytes.get(index + 1..)?));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encode(value: u64) -> Vec<u8> {
        let mut out = [0; MAX_VARLONG_BYTES];
        let end = put(&mut out, 0, value);
        assert_eq!(end, size(value), "{value:x}");
        out[..end].to_vec()
    }

    #[test]
    fn varints_match_kafka() {
        let vectors: [(i32, &[u8]); 12] = [
            (0, &[0]),
            (-1, &[1]),
            (1, &[2]),
            (-2, &[3]),
            (63, &[0x7e]),
            (-64, &[0x7f]),
            (64, &[0x80, 1]),
            (-65, &[0x81, 1]),
            (8191, &[0xfe, 0x7f]),
            (8192, &[0x80, 0x80, 1]),
            (i32::MAX, &[0xfe, 0xff, 0xff, 0xff, 0x0f]),
            (i32::MIN, &[0xff, 0xff, 0xff, 0xff, 0x0f]),
        ];
        for (value, bytes) in vectors {
            assert_eq!(encode(zigzag64(i64::from(value))), bytes, "{value}");
            let mut rest = bytes;
            assert_eq!(read_i32(&mut rest), Some(value));
            assert!(rest.is_empty());
        }
    }

    #[test]
    fn varlongs_match_kafka() {
        let vectors: [(i64, &[u8]); 3] = [
            (i64::MAX, &[0xfe, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]),
            (i64::MIN, &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1]),
            (1 << 40, &[0x80, 0x80, 0x80, 0x80, 0x80, 0x40]),
        ];
        for (value, bytes) in vectors {
            assert_eq!(encode(zigzag64(value)), bytes, "{value}");
            let mut rest = bytes;
            assert_eq!(read_i64(&mut rest), Some(value));
            assert!(rest.is_empty());
        }
    }

    #[test]
    fn every_length_round_trips() {
        for shift in 0..64 {
            for value in [1_i64 << shift, (1_i64 << shift).wrapping_sub(1), -(1_i64 << (shift % 63))] {
                let bytes = encode(zigzag64(value));
                let mut rest = &bytes[..];
                assert_eq!(read_i64(&mut rest), Some(value));
            }
        }
    }

    #[test]
    fn accepts_overlong_and_rejects_unterminated_varints() {
        assert_eq!(read_i32(&mut &[0x82, 0x80, 0x00][..]), Some(1));
        assert_eq!(read_i32(&mut &[0x80; 5][..]), None);
        assert_eq!(read_i64(&mut &[0x80; 10][..]), None);
        assert_eq!(read_i32(&mut &[][..]), None);
        assert_eq!(read_i32(&mut &[0x80][..]), None);
    }
}
