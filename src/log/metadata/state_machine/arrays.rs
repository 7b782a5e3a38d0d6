//! Encodes a list as a 4-byte count, followed by its elements.

use crate::util::field_reader::FieldReader;

pub(super) fn put_count(count: usize, into: &mut Vec<u8>) {
    into.extend_from_slice(&u32::try_from(count).unwrap_or(u32::MAX).to_be_bytes());
}

/// Reads a count and that many elements. Each element consumes input, so the input size bounds the allocation.
pub(super) fn read_array<T>(
    reader: &mut FieldReader<'_>,
    count_field: &str,
    read_element: fn(&mut FieldReader<'_>) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let count = reader.u32(count_field)?;
    let mut elements = Vec::new();
    for _ in 0..count {
        elements.push(read_element(reader)?);
    }
    Ok(elements)
}
