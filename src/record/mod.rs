//! Records, and the batches that store them in Kafka's record format (v2).
//!
//! To write, create a [`Record`] and send it with a `Producer`, or collect records in a
//! [`BatchBuilder`] and append it to a [`Partition`](crate::Partition).
//!
//! Reads return views that borrow the fetched bytes. [`Batches`] is a sequence of [`Batch`]es, each with a
//! [`BatchHeader`] and its [`Records`]. A [`RecordView`] gives a record's offset, timestamp, key, value and
//! [`Headers`]. An [`OwnedRecord`] gives the same without a lifetime.
//!
//! A batch is validated and decompressed once, before it is returned, so iterating over its records cannot fail.
//! Corrupt or untrusted input causes an error, never a panic or an unbounded allocation.
//!
//! [`set_base_offset`], [`set_leader_epoch`], [`verify_checksum`] and [`marker_batch`] work on encoded batches. They
//! are for tools, and for applications that implement their own replication.

pub(crate) mod batches;
pub(crate) mod builder;
pub(crate) mod compression;
pub(crate) mod control;
pub(crate) mod decode;
pub(crate) mod encode;
pub(crate) mod header;
mod into_bytes;
pub(crate) mod legacy;
pub(crate) mod owned;
pub(crate) mod rewrite;
pub(crate) mod varint;

pub use batches::{Batch, BatchIter, Batches};
pub(crate) use builder::negative_timestamp_error;
pub use builder::{BatchBuilder, Record};
pub use control::{ControlRecord, EndTxnMarker, TransactionResult, TransactionVersion, marker_batch};
pub use decode::{Header, Headers, RecordView, Records};
pub use header::{BatchHeader, HEADER_BYTES, set_base_offset, set_leader_epoch, verify_checksum};
pub use into_bytes::IntoBytes;
pub use owned::{OwnedRecord, OwnedRecords};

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
