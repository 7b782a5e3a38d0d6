//! Field encoding for taffrail's own record formats.
//!
//! Integers are big-endian. A string is an unsigned 2-byte length followed by that many bytes of UTF-8.
//!
//! Reading never panics, and never allocates based on a length in the input. Errors name the field that could not be
//! read.

/// Reads consecutive fields from untrusted bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FieldReader<'a> {
    remaining: &'a [u8],
}

impl<'a> FieldReader<'a> {
    pub(crate) const fn new(bytes: &'a [u8]) -> Self {
        Self { remaining: bytes }
    }

    /// Reads the next `N` bytes.
    pub(crate) fn array<const N: usize>(&mut self, field: &str) -> Result<[u8; N], String> {
        let (bytes, rest) = self.remaining.split_first_chunk().ok_or_else(|| self.truncated_error(field, N))?;
        self.remaining = rest;
        Ok(*bytes)
    }

    pub(crate) fn u8(&mut self, field: &str) -> Result<u8, String> {
        self.array(field).map(u8::from_be_bytes)
    }

    pub(crate) fn u16(&mut self, field: &str) -> Result<u16, String> {
        self.array(field).map(u16::from_be_bytes)
    }

    pub(crate) fn u32(&mut self, field: &str) -> Result<u32, String> {
        self.array(field).map(u32::from_be_bytes)
    }

    pub(crate) fn u64(&mut self, field: &str) -> Result<u64, String> {
        self.array(field).map(u64::from_be_bytes)
    }

    pub(crate) fn i32(&mut self, field: &str) -> Result<i32, String> {
        self.array(field).map(i32::from_be_bytes)
    }

    pub(crate) fn i64(&mut self, field: &str) -> Result<i64, String> {
        self.array(field).map(i64::from_be_bytes)
    }

    /// Reads a byte that must be 0 or 1.
    pub(crate) fn flag(&mut self, field: &str) -> Result<bool, String> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(format!("invalid value {other} for {field}: expected 0 or 1")),
        }
    }

    pub(crate) fn string(&mut self, field: &str) -> Result<&'a str, String> {
        let length = usize::from(self.u16(field)?);
        let Some((bytes, rest)) = self.remaining.split_at_checked(length) else {
            return Err(self.truncated_error(field, length));
        };
        self.remaining = rest;
        std::str::from_utf8(bytes).map_err(|error| format!("{field} is not valid UTF-8: {error}"))
    }

    /// Returns the unread bytes.
    pub(crate) const fn remaining(self) -> &'a [u8] {
        self.remaining
    }

    /// Checks that all input was consumed.
    pub(crate) fn finish(self) -> Result<(), String> {
        match self.remaining.len() {
            0 => Ok(()),
            count => Err(format!("unexpected trailing bytes: {count}")),
        }
    }

    fn truncated_error(&self, field: &str, needed: usize) -> String {
        format!("cannot read {field}: expected {needed} bytes, found {}", self.remaining.len())
    }
}

/// Writes a string, truncated at a character boundary to at most 65,535 bytes.
pub(crate) fn put_string(text: &str, into: &mut Vec<u8>) {
    let end = text.floor_char_boundary(usize::from(u16::MAX));
    let length = u16::try_from(end).unwrap_or(u16::MAX);
    into.extend_from_slice(&length.to_be_bytes());
    into.extend_from_slice(&text.as_bytes()[..end]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_round_trip() {
        let mut bytes = vec![1, 2, 3];
        put_string("né", &mut bytes);
        bytes.extend_from_slice(&[0, 0, 0, 9]);
        let mut reader = FieldReader::new(&bytes);
        assert_eq!((reader.flag("a"), reader.u16("b"), reader.string("c")), (Ok(true), Ok(0x203), Ok("né")));
        assert_eq!((reader.i32("d"), reader.finish()), (Ok(9), Ok(())));
    }

    #[test]
    fn errors_name_the_field() {
        assert_eq!(
            FieldReader::new(&[0, 1]).u32("the count"),
            Err("cannot read the count: expected 4 bytes, found 2".to_owned())
        );
        assert_eq!(
            FieldReader::new(&[0, 9, b'a']).string("the name"),
            Err("cannot read the name: expected 9 bytes, found 1".to_owned())
        );
        assert!(
            FieldReader::new(&[0, 1, 0xff])
                .string("the name")
                .is_err_and(|reason| reason.contains("UTF-8") || reason.contains("utf-8"))
        );
        assert_eq!(FieldReader::new(&[2]).flag("set"), Err("invalid value 2 for set: expected 0 or 1".to_owned()));
        assert_eq!(FieldReader::new(&[2]).finish(), Err("unexpected trailing bytes: 1".to_owned()));
    }

    #[test]
    fn long_string_is_truncated_at_char_boundary() {
        let mut bytes = Vec::new();
        put_string(&"é".repeat(40_000), &mut bytes);
        assert_eq!(FieldReader::new(&bytes).string("text").map(str::len), Ok(65_534));
    }
}
