//! Kafka's message encoding, which coordinator records use. Integers are big-endian.
//!
//! ```text
//!           non-flexible versions              flexible versions (KIP-482)
//!  string   i16 length (-1 = null), UTF-8      uvarint length + 1 (0 = null), UTF-8
//!  array    i32 count (-1 = null)              uvarint count + 1 (0 = null)
//!  struct   fields                             fields, uvarint tag count, then for each tag in
//!                                              ascending order: uvarint tag, uvarint size, payload
//! ```
//!
//! A uvarint is unsigned LEB128 of at most 5 bytes. Unknown tags are skipped.
//!
//! Reading never panics, and never allocates based on a length in the input.

use crate::util::field_reader::FieldReader;

type DecodeResult<T> = Result<T, String>;

/// Whether a message version uses compact lengths and tagged fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Encoding {
    NonFlexible,
    Flexible,
}

/// Reads consecutive fields from an untrusted message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageReader<'a> {
    encoding: Encoding,
    fields: FieldReader<'a>,
}

impl<'a> MessageReader<'a> {
    pub(crate) const fn new(bytes: &'a [u8], encoding: Encoding) -> Self {
        Self { encoding, fields: FieldReader::new(bytes) }
    }

    pub(crate) fn i8(&mut self, field: &str) -> DecodeResult<i8> {
        self.fields.array(field).map(i8::from_be_bytes)
    }

    pub(crate) fn i16(&mut self, field: &str) -> DecodeResult<i16> {
        self.fields.array(field).map(i16::from_be_bytes)
    }

    pub(crate) fn i32(&mut self, field: &str) -> DecodeResult<i32> {
        self.fields.i32(field)
    }

    pub(crate) fn i64(&mut self, field: &str) -> DecodeResult<i64> {
        self.fields.i64(field)
    }

    /// Reads a big-endian UUID.
    pub(crate) fn uuid(&mut self, field: &str) -> DecodeResult<[u8; 16]> {
        self.fields.array(field)
    }

    /// Reads a string that must not be null.
    pub(crate) fn string(&mut self, field: &str) -> DecodeResult<&'a str> {
        self.nullable_string(field)?.ok_or_else(|| format!("{field} is missing"))
    }

    pub(crate) fn nullable_string(&mut self, field: &str) -> DecodeResult<Option<&'a str>> {
        let length = match self.encoding {
            Encoding::NonFlexible => i32::from(self.i16(field)?),
            Encoding::Flexible => self.compact_length(field)?,
        };
        if length == -1 {
            return Ok(None);
        }
        let length = usize::try_from(length).map_err(|_| format!("invalid length {length} for {field}"))?;
        let bytes = self.bytes(length, field)?;
        let text = std::str::from_utf8(bytes).map_err(|error| format!("{field} is not valid UTF-8: {error}"))?;
        Ok(Some(text))
    }

    /// Reads a field of type `bytes`, which must not be null. Its length is encoded like that of an array.
    pub(crate) fn byte_string(&mut self, field: &str) -> DecodeResult<&'a [u8]> {
        let length = self.array_len(field)?.ok_or_else(|| format!("{field} is missing"))?;
        self.bytes(length as usize, field)
    }

    /// Reads the length of an array. Returns `None` for a null array.
    pub(crate) fn array_len(&mut self, field: &str) -> DecodeResult<Option<u32>> {
        let count = match self.encoding {
            Encoding::NonFlexible => self.i32(field)?,
            Encoding::Flexible => self.compact_length(field)?,
        };
        if count == -1 {
            return Ok(None);
        }
        let count = u32::try_from(count).map_err(|_| format!("invalid length {count} for {field}"))?;
        Ok(Some(count))
    }

    /// Reads the tagged fields at the end of a struct. Does nothing for non-flexible versions.
    ///
    /// `read_field` receives each tag and a reader over its payload. It either consumes the whole payload and returns
    /// `true`, or returns `false` to skip the tag.
    pub(crate) fn tagged_fields(
        &mut self,
        mut read_field: impl FnMut(u32, &mut Self) -> DecodeResult<bool>,
    ) -> DecodeResult<()> {
        if self.encoding == Encoding::NonFlexible {
            return Ok(());
        }
        let count = self.uvarint("the number of tagged fields")?;
        let mut min_tag = 0;
        for _ in 0..count {
            let tag = self.uvarint("a tag")?;
            if tag < min_tag {
                return Err(format!("tag {tag} is out of order"));
            }
            min_tag = tag.saturating_add(1);
            let size = self.uvarint("the size of a tagged field")?;
            let size = usize::try_from(size).map_err(|_| "a tagged field is too long")?;
            let payload = self.bytes(size, "a tagged field")?;
            let mut field = Self::new(payload, self.encoding);
            let is_known = read_field(tag, &mut field)?;
            if is_known {
                field.finish()?;
            }
        }
        Ok(())
    }

    /// Checks that all input was consumed.
    pub(crate) fn finish(self) -> DecodeResult<()> {
        self.fields.finish()
    }

    /// Reads the length of a compact string or array. Returns -1 for null.
    fn compact_length(&mut self, field: &str) -> DecodeResult<i32> {
        let encoded = self.uvarint(field)?;
        i32::try_from(i64::from(encoded) - 1).map_err(|_| format!("invalid length {encoded} for {field}"))
    }

    fn uvarint(&mut self, field: &str) -> DecodeResult<u32> {
        let mut value = 0_u64;
        for shift in (0..35).step_by(7) {
            let byte = self.fields.u8(field)?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return u32::try_from(value).map_err(|_| format!("varint for {field} is out of range: {value}"));
            }
        }
        Err(format!("varint for {field} is longer than 5 bytes"))
    }

    fn bytes(&mut self, length: usize, field: &str) -> DecodeResult<&'a [u8]> {
        let rest = self.fields.remaining();
        let Some((bytes, remaining)) = rest.split_at_checked(length) else {
            return Err(format!("cannot read {field}: expected {length} bytes, found {}", rest.len()));
        };
        self.fields = FieldReader::new(remaining);
        Ok(bytes)
    }
}

/// Writes a message in the flexible encoding.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlexibleWriter {
    bytes: Vec<u8>,
}

impl FlexibleWriter {
    pub(crate) fn put(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn string(&mut self, text: &str) {
        self.uvarint(text.len() as u64 + 1);
        self.put(text.as_bytes());
    }

    pub(crate) fn nullable_string(&mut self, text: Option<&str>) {
        match text {
            Some(text) => self.string(text),
            None => self.uvarint(0),
        }
    }

    /// Writes the length of an array, or a null array for `None`.
    pub(crate) fn array_len(&mut self, count: Option<usize>) {
        match count {
            Some(count) => self.uvarint(count as u64 + 1),
            None => self.uvarint(0),
        }
    }

    /// Writes the tagged fields at the end of a struct. `fields` must be sorted by tag.
    pub(crate) fn tagged_fields(&mut self, fields: &[(u32, &[u8])]) {
        self.uvarint(fields.len() as u64);
        for (tag, payload) in fields {
            self.uvarint(u64::from(*tag));
            self.uvarint(payload.len() as u64);
            self.put(payload);
        }
    }

    pub(crate) fn into_bytes(self) -> Vec<u8> {
        self.bytes
    }

    fn uvarint(&mut self, mut value: u64) {
        loop {
            let low = u8::try_from(value & 0x7f).unwrap_or_default();
            value >>= 7;
            if value == 0 {
                self.bytes.push(low);
                return;
            }
            self.bytes.push(low | 0x80);
        }
    }
}

/// Writes a string with an `i16` length, truncated to at most 32,767 bytes.
pub(crate) fn put_non_flexible_string(text: &str, into: &mut Vec<u8>) {
    let length = i16::try_from(text.len()).unwrap_or(i16::MAX);
    into.extend_from_slice(&length.to_be_bytes());
    let end = usize::from(length.unsigned_abs());
    into.extend_from_slice(&text.as_bytes()[..end]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flexible_message_round_trips() {
        let mut writer = FlexibleWriter::default();
        writer.string(&"é".repeat(100));
        writer.nullable_string(None);
        writer.nullable_string(Some("b"));
        writer.put(&[9; 16]);
        writer.array_len(None);
        writer.array_len(Some(0));
        writer.array_len(Some(300));
        writer.tagged_fields(&[(0, &[7]), (5, &[1, 2]), (200, &[])]);
        let bytes = writer.into_bytes();
        let mut reader = MessageReader::new(&bytes, Encoding::Flexible);
        assert_eq!(reader.string("text").map(str::len), Ok(200));
        assert_eq!([reader.nullable_string("none"), reader.nullable_string("some")], [Ok(None), Ok(Some("b"))]);
        assert_eq!(reader.uuid("id"), Ok([9; 16]));
        assert_eq!(
            [reader.array_len("a"), reader.array_len("b"), reader.array_len("c")],
            [Ok(None), Ok(Some(0)), Ok(Some(300))]
        );
        let mut seen = Vec::new();
        let tagged = reader.tagged_fields(|tag, field| match tag {
            0 => field.i8("zero").map(|value| seen.push(value)).map(|()| true),
            _ => Ok(false),
        });
        assert_eq!((tagged, seen, reader.finish()), (Ok(()), vec![7], Ok(())));
    }

    #[test]
    fn rejects_malformed_messages() {
        let flexible = |bytes: &'static [u8]| MessageReader::new(bytes, Encoding::Flexible);
        assert_eq!(flexible(&[0]).string("the name"), Err("the name is missing".to_owned()));
        assert_eq!(
            flexible(&[9, 1]).string("the name"),
            Err("cannot read the name: expected 8 bytes, found 1".to_owned())
        );
        assert_eq!(
            flexible(&[0x80; 9]).array_len("the count"),
            Err("varint for the count is longer than 5 bytes".to_owned())
        );
        assert_eq!(
            flexible(&[0xff, 0xff, 0xff, 0xff, 0x1f]).array_len("n"),
            Err("varint for n is out of range: 8589934591".to_owned())
        );
        assert_eq!(flexible(&[2, 1, 0, 0, 0]).tagged_fields(|_, _| Ok(true)), Err("tag 0 is out of order".to_owned()));
        assert_eq!(
            flexible(&[1, 0, 1, 9]).tagged_fields(|_, _| Ok(true)),
            Err("unexpected trailing bytes: 1".to_owned())
        );
        let mut non_flexible = MessageReader::new(&[0xff, 0xff, 0xff, 0xff, 0xff, 0xfe], Encoding::NonFlexible);
        assert_eq!(non_flexible.string("the name"), Err("the name is missing".to_owned()));
        assert_eq!(non_flexible.array_len("n"), Err("invalid length -2 for n".to_owned()));
        let mut non_flexible = MessageReader::new(&[0xff, 0xfe], Encoding::NonFlexible);
        assert_eq!(non_flexible.string("the name"), Err("invalid length -2 for the name".to_owned()));
    }
}
