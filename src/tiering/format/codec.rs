//! The frame and the fields that all objects share. Integers are big-endian.
//!
//! Most fields are encoded as in a Kafka message that is not flexible, so their structs cannot have tagged fields.
//! Flags, checksums and the ranges of an index have their own encoding. So do strings, because they can be longer than
//! a Kafka message allows.

use bytes::{BufMut, Bytes};

use crate::error::Unreadable;
use crate::protocol::{Encoder, Field, decode_prefix};
use crate::storage::checkpoint::framed;
use crate::types::Offset;
use crate::util::field_reader::{FieldReader, put_string};

const VERSION: u16 = 2;

/// An object, or a part of one, that is stored with a version and a checksum. Its key is stored too, so that an object
/// that was copied to another key is not mistaken for the one that belongs there.
pub(crate) trait Encoded: Sized {
    fn write(&self, out: &mut Vec<u8>);

    /// Reads and validates the fields. An error describes what is wrong.
    fn read(reader: &mut FieldReader<'_>) -> Result<Self, Unreadable>;

    fn encode(&self, key: &str) -> Bytes {
        let mut content = Vec::new();
        put_string(key, &mut content);
        self.write(&mut content);
        framed::frame(VERSION, &content).into()
    }

    fn decode(key: &str, bytes: &Bytes) -> Result<Self, Unreadable> {
        let content = framed::unframe(bytes, VERSION)?;
        let mut reader = FieldReader::new(&content);
        let stored_key = reader.string("the key")?;
        if stored_key != key {
            return Err(Unreadable::Invalid(format!("it was written as {stored_key:?}")));
        }
        let value = Self::read(&mut reader)?;
        reader.finish()?;
        Ok(value)
    }
}

pub(super) fn put_fields(fields: &[&dyn Field], out: &mut Vec<u8>) {
    let mut encoder = Encoder::for_record(0, /* is_flexible */ false);
    for field in fields {
        field.write(&mut encoder);
    }
    out.extend(encoder.finish_record());
}

/// Overwrites `fields`, and rejects negative offsets and epochs. Copies the remaining input, so it is not for loops.
pub(super) fn read_fields(fields: &mut [&mut dyn Field], reader: &mut FieldReader<'_>) -> Result<(), String> {
    let input = reader.remaining();
    let mut rest = Bytes::copy_from_slice(input);
    for field in fields {
        decode_prefix(*field, 0, /* is_flexible */ false, &mut rest)?;
    }
    *reader = FieldReader::new(&input[input.len() - rest.len()..]);
    Ok(())
}

pub(super) fn put_count(count: usize, out: &mut Vec<u8>) {
    out.put_u32(u32::try_from(count).expect("a list in an object has fewer than 2^32 entries"));
}

pub(super) fn read_offset(reader: &mut FieldReader<'_>, field: &str) -> Result<Offset, String> {
    let offset = Offset(reader.u64(field)?);
    if offset > Offset::MAX {
        return Err(format!("{field} is out of range"));
    }
    Ok(offset)
}

/// Checks a size or a counter. Its limit keeps sums and increments from overflowing.
pub(super) fn check_bounded(value: u64, field: &str) -> Result<(), String> {
    if value > 1 << 48 {
        return Err(format!("{field} is out of range"));
    }
    Ok(())
}
