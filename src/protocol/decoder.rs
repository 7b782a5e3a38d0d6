//! Reads Kafka's primitive types from untrusted input. The input is a list of buffers, called *chunks*, and any value
//! can span several of them.
//!
//! Every length is checked against the remaining input before anything is allocated. An array element can be far larger
//! in memory than on the wire, so allocations are also charged to a budget that is proportional to the input.

use std::fmt;

use bytes::Bytes;

use super::encoder::LengthType;
use super::error_details::DetailReader;
use crate::error::Unreadable;
use crate::record::varint;

/// The bytes that decoding may allocate per byte of input. This suffices for the valid input that expands the most:
/// arrays of empty strings, or of structs with little more than an error code.
const BUDGET_PER_INPUT_BYTE: usize = 32;
/// The bytes that decoding may allocate regardless of the input size.
const BASE_BUDGET: usize = 256 << 10;
/// The maximum number of elements in all arrays of a client's request. The memory budget does not bound the cost of a
/// request: an element of only four bytes can cause work, and a far larger entry in the response.
const MAX_CLIENT_ELEMENTS: usize = 1 << 17;
/// The maximum length of a string from a client. As in Kafka, it also applies to the flexible versions, which could
/// encode a longer string.
const MAX_CLIENT_STRING_BYTES: usize = i16::MAX as usize;

/// The reason why a message is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DecodeError {
    reason: &'static str,
    /// The innermost field that was being decoded.
    field: Option<&'static str>,
}

impl DecodeError {
    pub(crate) const fn new(reason: &'static str) -> Self {
        Self { reason, field: None }
    }

    pub(super) fn in_field(self, name: &'static str) -> Self {
        Self { field: self.field.or(Some(name)), ..self }
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.reason)?;
        if let Some(field) = self.field {
            write!(f, " in field {field}")?;
        }
        Ok(())
    }
}

const TRUNCATED: DecodeError = DecodeError::new("unexpected end of input");

/// Decodes one message.
#[derive(Debug)]
pub(crate) struct Decoder<'a> {
    version: i16,
    is_flexible: bool,
    is_from_client: bool,
    /// Set for stored data, in which skipping an unknown tagged field would silently drop state.
    pub(super) rejects_unknown_tags: bool,
    /// The reason that was passed to [`Self::reject`].
    pub(super) rejection: Option<Unreadable>,
    input: Cursor<'a>,
    /// The number of bytes that may still be allocated.
    pub(super) budget: usize,
    /// The number of elements in the arrays so far.
    elements: usize,
    error_details: DetailReader<'a>,
}

impl<'a> Decoder<'a> {
    pub(super) fn new(version: i16, is_flexible: bool, chunks: &'a [Bytes], error_details: DetailReader<'a>) -> Self {
        let remaining: usize = chunks.iter().map(Bytes::len).sum();
        let budget = remaining.saturating_mul(BUDGET_PER_INPUT_BYTE).saturating_add(BASE_BUDGET);
        let input = Cursor { chunks, unread: chunks.first().map_or(&[], |chunk| chunk), remaining };
        Self {
            version,
            is_flexible,
            is_from_client: false,
            rejects_unknown_tags: false,
            rejection: None,
            input,
            budget,
            elements: 0,
            error_details,
        }
    }

    /// Makes this decoder apply the rules for Kafka clients, and allocate at most `max_bytes`, however large the input
    /// is.
    pub(super) fn for_client(self, max_bytes: usize) -> Self {
        Self { is_from_client: true, budget: self.budget.min(max_bytes), ..self }
    }

    pub(super) fn is_from_client(&self) -> bool {
        self.is_from_client
    }

    pub(super) fn version(&self) -> i16 {
        self.version
    }

    pub(super) fn is_flexible(&self) -> bool {
        self.is_flexible
    }

    pub(super) fn error_details(&mut self) -> &mut DetailReader<'a> {
        &mut self.error_details
    }

    /// Returns the error for a value that this build cannot accept. The decoder keeps `reason`, so that errors stay
    /// `Copy`.
    pub(crate) fn reject(&mut self, reason: impl Into<Unreadable>) -> DecodeError {
        self.rejection = Some(reason.into());
        DecodeError::new("unknown or invalid value")
    }

    /// Returns the number of unread bytes.
    pub(super) fn remaining(&self) -> usize {
        self.input.remaining
    }

    /// Returns the next byte without consuming it.
    pub(crate) fn peek(&self) -> Option<u8> {
        let mut input = self.input;
        input.take(1).ok()?.first().copied()
    }

    /// Reads the next `N` bytes.
    #[inline]
    pub(super) fn fixed<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        if let Some(bytes) = self.input.unread.first_chunk()
            && N <= self.input.remaining
        {
            self.input.advance(N);
            return Ok(*bytes);
        }
        let mut bytes = [0; N];
        self.input.copy_to(&mut bytes)?;
        Ok(bytes)
    }

    /// Consumes `prefix` and returns `true` if the input starts with it.
    pub(super) fn skip_prefix(&mut self, mut prefix: &[u8]) -> bool {
        // Most values differ from the prefix in their first byte.
        if let (Some(next), Some(first)) = (self.input.unread.first(), prefix.first())
            && next != first
        {
            return false;
        }
        let mut input = self.input;
        while !prefix.is_empty() {
            let Ok(part) = input.take(prefix.len()) else { return false };
            let Some(rest) = prefix.strip_prefix(part) else { return false };
            prefix = rest;
        }
        self.input = input;
        true
    }

    pub(super) fn unsigned_varint(&mut self) -> Result<usize, DecodeError> {
        // The varint can span chunks, so gather its bytes first.
        let mut bytes = [0; varint::MAX_VARINT_BYTES];
        for byte in &mut bytes {
            *byte = u8::from_be_bytes(self.fixed()?);
            if *byte < 0x80 {
                break;
            }
        }
        let value = varint::decode_unsigned(bytes).ok_or(DecodeError::new("varint exceeds 32 bits"))?;
        Ok(value as usize)
    }

    /// Reads the length of a string or an array. Rejects a length that exceeds the number of remaining bytes.
    pub(super) fn length(&mut self, length_type: LengthType) -> Result<usize, DecodeError> {
        let length = if self.is_flexible {
            // A compact length is stored plus one, so that 0 can mean null.
            self.unsigned_varint()?.checked_sub(1)
        } else {
            let signed = match length_type {
                LengthType::Int16 => i32::from(i16::from_be_bytes(self.fixed()?)),
                LengthType::Int32 => i32::from_be_bytes(self.fixed()?),
            };
            usize::try_from(signed).ok()
        };
        let length = length.ok_or(DecodeError::new("invalid length"))?;
        if length <= self.input.remaining { Ok(length) } else { Err(TRUNCATED) }
    }

    /// Reads the length of an array, and charges the memory of its elements to the budget.
    pub(super) fn array_length(&mut self, element_bytes: usize) -> Result<usize, DecodeError> {
        let length = self.length(LengthType::Int32)?;
        self.charge(length.saturating_mul(element_bytes))?;
        self.elements = self.elements.saturating_add(length);
        if self.is_from_client && self.elements > MAX_CLIENT_ELEMENTS {
            return Err(DecodeError::new("too many entries"));
        }
        Ok(length)
    }

    pub(super) fn string(&mut self) -> Result<String, DecodeError> {
        let length = self.length(LengthType::Int16)?;
        if self.is_from_client && length > MAX_CLIENT_STRING_BYTES {
            return Err(DecodeError::new("string exceeds 32,767 bytes"));
        }
        let bytes = self.copy(length)?;
        String::from_utf8(bytes).map_err(|_| DecodeError::new("invalid UTF-8"))
    }

    /// Reads a byte string. It is copied only if it spans several chunks.
    pub(super) fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.length(LengthType::Int32)?;
        if length == 0 {
            return Ok(Bytes::new());
        }
        let chunk = self.input.chunk()?;
        if length <= self.input.unread.len() {
            let bytes = self.input.take(length)?;
            Ok(chunk.slice_ref(bytes))
        } else {
            self.copy(length).map(Bytes::from)
        }
    }

    /// Reads a size in bytes, and calls `read` with the input limited to that size. Fails unless `read` consumes all of
    /// it.
    pub(super) fn sized(&mut self, read: impl FnOnce(&mut Self) -> Result<(), DecodeError>) -> Result<(), DecodeError> {
        let size = self.unsigned_varint()?;
        let remaining_after = self.input.remaining.checked_sub(size).ok_or(TRUNCATED)?;
        self.input.remaining = size;
        read(self)?;
        self.expect_end()?;
        self.input.remaining = remaining_after;
        Ok(())
    }

    pub(super) fn skip_to_end(&mut self) -> Result<(), DecodeError> {
        while self.input.remaining > 0 {
            self.input.take(self.input.remaining)?;
        }
        Ok(())
    }

    pub(super) fn expect_end(&self) -> Result<(), DecodeError> {
        if self.input.remaining == 0 { Ok(()) } else { Err(DecodeError::new("trailing bytes")) }
    }

    /// Deducts `bytes` from the allocation budget. Must be called before allocating them.
    pub(super) fn charge(&mut self, bytes: usize) -> Result<(), DecodeError> {
        self.budget = self.budget.checked_sub(bytes).ok_or(DecodeError::new("memory limit exceeded"))?;
        Ok(())
    }

    fn copy(&mut self, length: usize) -> Result<Vec<u8>, DecodeError> {
        self.charge(length)?;
        let mut bytes = vec![0; length];
        self.input.copy_to(&mut bytes)?;
        Ok(bytes)
    }
}

/// A position in a list of chunks.
#[derive(Clone, Copy, Debug)]
struct Cursor<'a> {
    chunks: &'a [Bytes],
    /// The rest of the first chunk.
    unread: &'a [u8],
    /// The number of bytes left in the message, or in the current tagged field. In a tagged field, this can be less
    /// than the length of `unread`.
    remaining: usize,
}

impl<'a> Cursor<'a> {
    /// Moves to the chunk that holds the next byte, and returns it.
    fn chunk(&mut self) -> Result<&'a Bytes, DecodeError> {
        while self.unread.is_empty() {
            self.chunks = self.chunks.get(1..).ok_or(TRUNCATED)?;
            self.unread = self.chunks.first().ok_or(TRUNCATED)?;
        }
        self.chunks.first().ok_or(TRUNCATED)
    }

    /// Consumes `length` bytes of the current chunk and the current field.
    #[inline]
    fn advance(&mut self, length: usize) {
        self.unread = self.unread.get(length..).unwrap_or_default();
        self.remaining -= length;
    }

    /// Consumes as many of the next `length` bytes as are contiguous.
    fn take(&mut self, length: usize) -> Result<&'a [u8], DecodeError> {
        if length > self.remaining {
            return Err(TRUNCATED);
        }
        self.chunk()?;
        let part = self.unread.get(..length).unwrap_or(self.unread);
        self.advance(part.len());
        Ok(part)
    }

    fn copy_to(&mut self, mut out: &mut [u8]) -> Result<(), DecodeError> {
        while !out.is_empty() {
            let part = self.take(out.len())?;
            let (head, rest) = out.split_at_mut(part.len());
            head.copy_from_slice(part);
            out = rest;
        }
        Ok(())
    }
}
