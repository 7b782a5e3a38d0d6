//! Encoding, validation and decoding of Kafka's record batches (format v2).
//!
//! ```text
//!   bytes ──► BatchHeader::parse ──► Batches::push ──► Batch ──► Records ──► RecordView ──► Headers
//!                (61 bytes)           CRC, framing,    borrows   infallible
//!                                     decompression
//!
//!   Record ──► BatchBuilder::push ──► encode ──► bytes
//!               (the only copy)        codec, header, CRC
//! ```
//!
//! All validation happens once, in the header parser and [`Batches::push`](batches::Batches::push), so later decoding
//! has no error path. Untrusted input never causes a panic or an allocation of unchecked size.

pub(crate) mod batches;
pub(crate) mod builder;
pub(crate) mod compression;
pub(crate) mod control;
pub(crate) mod decode;
pub(crate) mod encode;
pub(crate) mod header;
pub(crate) mod legacy;
pub(crate) mod rewrite;
pub(crate) mod varint;

pub use batches::{Batch, BatchIter, Batches};
pub use builder::{BatchBuilder, Record};
pub use control::{ControlRecord, EndTxnMarker, TransactionResult, TransactionVersion, marker_batch};
pub use decode::{Header, Headers, RecordView, Records};
pub use header::{BatchHeader, HEADER_BYTES, set_base_offset, set_leader_epoch, verify_checksum};

use crate::error::{Corruption, Error};

/// The reason a batch was rejected. The caller adds the batch's location when converting it to an [`Error`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BatchError {
    /// The batch is corrupt.
    Corrupt(Corruption),
    /// The batch uses a codec whose Cargo feature is disabled.
    CodecDisabled {
        /// The name of the codec and of its feature.
        codec: &'static str,
    },
    /// The decompressed batch exceeds the size limit.
    DecompressedSizeExceeded {
        codec: &'static str,
        /// The limit in bytes.
        limit: usize,
    },
}

impl BatchError {
    /// Converts to an [`Error`], using `with_location` to wrap a [`Corruption`].
    pub(crate) fn into_error(self, with_location: impl FnOnce(Corruption) -> Error) -> Error {
        match self {
            Self::Corrupt(reason) => with_location(reason),
            Self::CodecDisabled { codec } => Error::CodecDisabled { codec },
            Self::DecompressedSizeExceeded { codec, limit } => Error::DecompressedSizeExceeded { codec, limit },
        }
    }
}

impl From<Corruption> for BatchError {
    fn from(reason: Corruption) -> Self {
        Self::Corrupt(reason)
    }
}
