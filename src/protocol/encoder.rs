//! Writes Kafka's primitive types.
//!
//! The output is a list of chunks, so that record batches are not copied. Small values go into one buffer. A large byte
//! string is *shared*: the encoder only notes its position, and [`Encoder::finish`] splits the buffer around it.

use bytes::Bytes;

/// Byte strings of at least this size become separate chunks instead of being copied. Shorter ones are cheaper to copy.
const MIN_SHARED_BYTES: usize = 512;

/// An encoded message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Encoded {
    /// The message in Kafka's layout, as non-empty chunks.
    pub(crate) body: Vec<Bytes>,
    /// The variant and fields of the error for each non-zero error code in the body, in order.
    pub(crate) error_details: Vec<u8>,
}

/// The type of a length prefix in versions that are not flexible.
#[derive(Clone, Copy, Debug)]
pub(crate) enum LengthType {
    Int16,
    Int32,
}

/// Encodes one message.
#[derive(Debug, Default)]
pub(crate) struct Encoder {
    version: i16,
    is_flexible: bool,
    destination: Destination,
    /// Whether a number did not fit its field, so that decoding would return a different number. This is reliable only
    /// for an encoder from [`Self::for_record`].
    pub(super) is_lossy: bool,
    buffer: Vec<u8>,
    shared: Vec<SharedBytes>,
    error_details: Vec<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Destination {
    #[default]
    Node,
    Client,
    /// See [`Encoder::for_record`].
    Record,
}

/// A byte string that is not copied into the encoder's buffer.
#[derive(Debug)]
struct SharedBytes {
    /// The position in the buffer where the string belongs.
    position: usize,
    bytes: Bytes,
}

/// The place of a size or count that precedes some output, but is known only once that output has been written.
/// [`Encoder::begin_prefix`] reserves one byte for this varint, and [`Encoder::end_prefix`] fills it in.
#[derive(Clone, Copy)]
pub(super) struct Prefix {
    /// The position in the buffer after the reserved byte.
    end: usize,
    /// The index in `Encoder::shared` of the first byte string that follows the prefix.
    first_shared: usize,
}

impl Encoder {
    pub(super) fn new(version: i16, is_flexible: bool) -> Self {
        Self { version, is_flexible, buffer: Vec::with_capacity(256), ..Self::default() }
    }

    /// Creates an encoder for the key or value of a record. It copies all byte strings, and truncates a string that is
    /// too long for its length prefix, so that the record stays readable.
    pub(crate) fn for_record(version: i16, is_flexible: bool) -> Self {
        let buffer = Vec::with_capacity(64);
        Self { version, is_flexible, destination: Destination::Record, buffer, ..Self::default() }
    }

    /// Creates an encoder for a response to a Kafka client.
    pub(super) fn for_client(version: i16, is_flexible: bool) -> Self {
        Self { destination: Destination::Client, ..Self::new(version, is_flexible) }
    }

    pub(super) fn is_for_client(&self) -> bool {
        self.destination == Destination::Client
    }

    pub(super) fn is_stored(&self) -> bool {
        self.destination == Destination::Record
    }

    /// Returns the output of an encoder from [`Self::for_record`].
    pub(crate) fn finish_record(self) -> Vec<u8> {
        debug_assert!(self.is_stored());
        self.buffer
    }

    pub(super) fn version(&self) -> i16 {
        self.version
    }

    pub(super) fn is_flexible(&self) -> bool {
        self.is_flexible
    }

    pub(super) fn error_details(&mut self) -> &mut Vec<u8> {
        &mut self.error_details
    }

    #[inline]
    pub(super) fn put(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    pub(super) fn put_string(&mut self, mut text: &str) {
        if self.is_stored() && !self.is_flexible {
            text = &text[..text.floor_char_boundary(i16::MAX as usize)];
        }
        self.put_length(text.len(), LengthType::Int16);
        self.put(text.as_bytes());
    }

    /// Writes a byte string. A large one is not copied, but becomes a chunk of the encoded message.
    pub(super) fn put_shared(&mut self, bytes: &Bytes) {
        if self.is_stored() || bytes.len() < MIN_SHARED_BYTES {
            self.put(bytes);
        } else {
            self.shared.push(SharedBytes { position: self.buffer.len(), bytes: bytes.clone() });
        }
    }

    pub(super) fn put_unsigned_varint(&mut self, mut value: usize) {
        while value >= 0x80 {
            self.buffer.push(value.to_le_bytes()[0] | 0x80);
            value >>= 7;
        }
        self.buffer.push(value.to_le_bytes()[0]);
    }

    /// Writes a length prefix. If `length` does not fit, writes an invalid value so that the receiver rejects it.
    pub(super) fn put_length(&mut self, length: usize, length_type: LengthType) {
        if self.is_flexible {
            self.put_unsigned_varint(length + 1);
            return;
        }
        match length_type {
            LengthType::Int16 => self.put(&i16::try_from(length).unwrap_or(i16::MIN).to_be_bytes()),
            LengthType::Int32 => self.put(&i32::try_from(length).unwrap_or(i32::MIN).to_be_bytes()),
        }
    }

    /// Prefixes the output of `write` with its size.
    pub(super) fn put_sized(&mut self, write: impl FnOnce(&mut Self)) {
        let prefix = self.begin_prefix();
        write(self);
        let shared_size: usize = self.shared[prefix.first_shared..].iter().map(|shared| shared.bytes.len()).sum();
        self.end_prefix(prefix, self.buffer.len() - prefix.end + shared_size);
    }

    /// Leaves room for a varint whose value is known only after the output that follows it.
    pub(super) fn begin_prefix(&mut self) -> Prefix {
        self.buffer.push(0);
        Prefix { end: self.buffer.len(), first_shared: self.shared.len() }
    }

    pub(super) fn end_prefix(&mut self, prefix: Prefix, value: usize) {
        let low_bits = value.to_le_bytes()[0];
        if value < 0x80 {
            self.buffer[prefix.end - 1] = low_bits;
            return;
        }
        // The varint needs more bytes, so append them and then rotate them into place. For example, 300 is `ac 02`. The
        // buffer changes from `00 <output>` to `ac <output> 02`, and then to `ac 02 <output>`.
        self.buffer[prefix.end - 1] = low_bits | 0x80;
        let previous_len = self.buffer.len();
        self.put_unsigned_varint(value >> 7);
        let added = self.buffer.len() - previous_len;
        self.buffer[prefix.end..].rotate_right(added);
        for shared in &mut self.shared[prefix.first_shared..] {
            shared.position += added;
        }
    }

    pub(super) fn finish(self) -> Encoded {
        let mut rest = Bytes::from(self.buffer);
        // Each shared string makes two chunks: the part of the buffer before it, and the string. Two more chunks are
        // the rest of the buffer, and the header of the frame, which is added later.
        let mut body = Vec::with_capacity(2 * self.shared.len() + 2);
        let mut start = 0;
        for SharedBytes { position, bytes } in self.shared {
            body.push(rest.split_to(position - start));
            body.push(bytes);
            start = position;
        }
        if !rest.is_empty() {
            body.push(rest);
        }
        Encoded { body, error_details: self.error_details }
    }
}
