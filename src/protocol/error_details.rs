//! Encodes the variant and fields of an error. These *details* are sent alongside Kafka's error code, so that the
//! receiver can rebuild the same error.
//!
//! Unlike the fields of a message, the fields of an error are not clamped to the range of a Kafka type, because an
//! error often reports an out-of-range value. Numbers are varints, strings have a length prefix, and an enum is a
//! *variant code* followed by the fields.
//!
//! Variant codes are part of the protocol, so never change or reuse one. A new variant takes the next unused code of
//! its enum. A node that does not know a variant code keeps only Kafka's error code. The codes start at 100, because
//! earlier versions sent the length of the variant's name in this position.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Corruption, ErrorKind, LogDirProblem, MembershipProblem, TierProblem, classify_io_error};
use crate::record::varint;
use crate::types::{
    LeaderEpoch, NodeId, Offset, ProducerEpoch, ProducerId, Sequence, Timestamp, TopicId, TopicPartition,
};
use crate::util::collections::SortedSet;
use crate::util::sync::StaticMutex;

/// An error, or a field of one, that can be encoded and decoded.
pub(super) trait Detail {
    fn put(&self, out: &mut Vec<u8>);

    /// Returns `None` if the input is malformed or has an unknown variant code.
    fn take(input: &mut DetailReader<'_>) -> Option<Self>
    where
        Self: Sized;
}

#[derive(Debug)]
pub(super) struct DetailReader<'a> {
    pub(super) rest: &'a [u8],
    /// The node that sent the details.
    pub(super) from: NodeId,
    /// The nesting depth of the error being read, which increases with each cause.
    pub(super) depth: u8,
}

impl<'a> DetailReader<'a> {
    /// Creates a reader for input that comes without details, such as stored data or a Kafka client's request. No node
    /// has sent that input, so `from` is a placeholder.
    pub(super) const fn empty() -> Self {
        Self { rest: &[], from: NodeId(0), depth: 0 }
    }

    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = usize::take(self)?;
        self.rest.split_off(..length)
    }

    fn text(&mut self) -> Option<&'a str> {
        str::from_utf8(self.bytes()?).ok()
    }
}

pub(super) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    bytes.len().put(out);
    out.extend_from_slice(bytes);
}

#[inline(never)]
pub(super) fn put_variant(code: i64, fields: &[&dyn Detail], out: &mut Vec<u8>) {
    code.put(out);
    for field in fields {
        field.put(out);
    }
}

/// Expands to a pattern or an expression for an enum variant, which may be nested in a variant of `Error`:
///
/// - `Error::UnknownTopic { name }` stays as it is.
/// - `Error::NotController { node } in Other` becomes `Error::Other(OtherError::NotController { node })`.
/// - `Error::Request { node } in TimedOut` becomes `Error::TimedOut { reason: TimeoutReason::Request { node } }`.
macro_rules! variant {
    ($type:ident::$name:ident $({ $($field:tt)* })?) => {
        $type::$name $({ $($field)* })?
    };
    ($type:ident::$name:ident $({ $($field:tt)* })? in Other) => {
        $type::Other(OtherError::$name $({ $($field)* })?)
    };
    ($type:ident::$name:ident $({ $($field:tt)* })? in TimedOut) => {
        $type::TimedOut { reason: TimeoutReason::$name $({ $($field)* })? }
    };
}
pub(super) use variant;

/// Implements [`Detail`] for an enum, from one row per variant.
///
/// For example, the row `Truncated { needed, available } = 101` encodes that variant as the code 101, followed by
/// `needed` and `available`. A row for a nested variant has an `in` clause, as in [`variant!`]. For variants that match
/// the pattern after `except`, no bytes are written.
macro_rules! variants {
    (
        $type:ident {
            $($name:ident $({ $($field:ident),* })? $(in $wrapper:ident)? = $code:literal,)*
        }
        $(except $other:pat)?
    ) => {
        #[cfg(test)]
        impl $type {
            pub(super) const VARIANT_CODES: &[(i64, &str)] = &[$(($code, stringify!($name))),*];
        }

        impl Detail for $type {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $(variant!($type::$name $({ $($field),* })? $(in $wrapper)?) => {
                        put_variant($code, &[$($($field),*)?], out);
                    })*
                    $($other => {})?
                }
            }

            fn take(input: &mut DetailReader<'_>) -> Option<Self> {
                match i64::take(input)? {
                    $($code => {
                        $($(let $field = Detail::take(input)?;)*)?
                        Some(variant!($type::$name $({ $($field),* })? $(in $wrapper)?))
                    })*
                    _ => None,
                }
            }
        }
    };
}
pub(super) use variants;

variants! {
    TierProblem {
        Unavailable = 100,
        AccessDenied = 101,
        Missing = 102,
        Corrupt = 103,
        OtherFormat = 104,
        Unsupported = 105,
        OtherLog = 106,
        Fenced = 107,
        Diverged = 108,
        NotOwner = 109,
        NoStore = 110,
        FeatureDisabled = 111,
        Misconfigured = 112,
    }
}

variants! {
    ErrorKind {
        NonRetriable = 100,
        Retriable = 101,
        Poisoned = 102,
        Corruption = 103,
        OutcomeUnknown = 104,
    }
}

variants! {
    Corruption {
        Missing = 100,
        Truncated { needed, available } = 101,
        Length { length } = 102,
        Magic { magic } = 103,
        Checksum { stored, computed } = 104,
        Header { field, value } = 105,
        Record { index, reason } = 106,
        Compression { codec, reason } = 107,
        UnexpectedBaseOffset { found, expected } = 108,
        Epoch { found, expected } = 109,
        Malformed { reason } = 110,
        Unreadable = 111,
    }
}

variants! {
    LogDirProblem {
        PathExists = 100,
        IsPartition = 101,
        NotAPartition { reason } = 102,
        NotFormatted = 104,
        AlreadyFormatted = 105,
        InCluster = 106,
        Standalone = 107,
        WrongNodeId { found, expected } = 108,
        MetadataLogReplaced = 109,
        MetadataLogRolledBack = 110,
        OutdatedVoter = 111,
        UnfinishedConversion = 112,
        NothingToConvert = 113,
        KafkaBroker = 114,
        UnfinishedImport = 115,
        NothingToImport = 116,
        InvalidImportTarget = 117,
        ChangedDuringImport = 118,
        InvalidExportTarget = 119,
        NodeNotExportable = 120,
        IncompletePartition = 121,
        NotALog = 122,
        NotABackup = 123,
        UnfinishedBackup = 124,
        PendingBackup = 125,
        UnreplayedJournal = 126,
        UnfinishedRepair = 127,
        NoPartitions = 128,
        IsLog = 129,
        DanglingLink = 130,
        BackupInsideLog = 132,
        NoTopicConfigs = 133,
        IdsTooHighToExport = 134,
        NoReplica = 135,
        IsBackup = 136,
        NoMetadataLog = 137,
        PartitionOfLog = 138,
        NothingToRestore = 139,
        InvalidRestoreTarget = 140,
        UnfinishedRestore = 141,
        NothingToRecover = 142,
        UnfinishedRecovery = 143,
        Superseded = 144,
        OtherHistory = 146,
        PartialBackup { reason } = 147,
    }
}

variants! {
    MembershipProblem {
        NotJoined = 100,
        NotSubscribed = 101,
        MaxPollInterval { interval } = 102,
        SessionTimeout { timeout } = 103,
        RebalanceTimeout { timeout } = 104,
        PartitionReassigned = 105,
        Removed = 106,
    }
}

/// Implements [`Detail`] by converting to and from another type that implements it.
///
/// In each row, `encode` converts a value to the other type. `decode` converts back, or returns `None` if the value
/// is invalid.
macro_rules! conversions {
    ($($type:ty as $other:ty, encode: |$value:ident| $to:expr, decode: |$encoded:ident| $from:expr;)*) => {$(
        impl Detail for $type {
            fn put(&self, out: &mut Vec<u8>) {
                let $value = self;
                <$other as Detail>::put(&$to, out);
            }

            fn take(input: &mut DetailReader<'_>) -> Option<Self> {
                let $encoded = <$other as Detail>::take(input)?;
                $from
            }
        }
    )*};
}

conversions! {
    bool as i64, encode: |v| (*v).into(), decode: |v| Some(v != 0);
    i8 as i64, encode: |v| (*v).into(), decode: |v| v.try_into().ok();
    i16 as i64, encode: |v| (*v).into(), decode: |v| v.try_into().ok();
    i32 as i64, encode: |v| (*v).into(), decode: |v| v.try_into().ok();
    u32 as i64, encode: |v| (*v).into(), decode: |v| v.try_into().ok();
    u64 as i64, encode: |v| v.cast_signed(), decode: |v| Some(v.cast_unsigned());
    usize as u64, encode: |v| *v as u64, decode: |v| v.try_into().ok();
    Offset as u64, encode: |v| v.0, decode: |v| Some(Self(v));
    Timestamp as i64, encode: |v| v.0, decode: |v| Some(Self(v));
    LeaderEpoch as i32, encode: |v| v.0, decode: |v| Some(Self(v));
    ProducerId as i64, encode: |v| v.0, decode: |v| Some(Self(v));
    ProducerEpoch as i16, encode: |v| v.0, decode: |v| Some(Self(v));
    Sequence as i32, encode: |v| v.0, decode: |v| Some(Self(v));
    NodeId as u32, encode: |v| v.0, decode: |v| Some(Self(v));
    TopicId as String, encode: |v| v.to_string(), decode: |v| v.parse().ok();
    PathBuf as String, encode: |v| v.display().to_string(), decode: |v| Some(v.into());
    TopicPartition as (String, u32), encode: |v| (v.topic.clone(), v.partition), decode: |v| Some(v.into());
    Range<Offset> as (Offset, Offset), encode: |v| (v.start, v.end), decode: |v| Some(v.0..v.1);
}

impl Detail for Duration {
    fn put(&self, out: &mut Vec<u8>) {
        self.as_secs().put(out);
        self.subsec_nanos().put(out);
    }

    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        let seconds = u64::take(input)?;
        let nanos = u32::take(input)?;
        if nanos < 1_000_000_000 { Some(Self::new(seconds, nanos)) } else { None }
    }
}

impl Detail for Arc<io::Error> {
    fn put(&self, out: &mut Vec<u8>) {
        io_kind_index(self).put(out);
        self.to_string().put(out);
    }

    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        let kind_index = usize::take(input)?;
        let message = String::take(input)?;
        let kind = IO_KINDS.get(kind_index)?;
        Some(Self::new(io::Error::new(*kind, message)))
    }
}

/// The kind of an I/O error is sent as an index into this list. The raw OS error number is not sent, because error
/// numbers differ between operating systems.
const IO_KINDS: &[io::ErrorKind] = &[
    io::ErrorKind::Other,
    io::ErrorKind::InvalidInput,
    io::ErrorKind::NotFound,
    io::ErrorKind::AlreadyExists,
    io::ErrorKind::PermissionDenied,
    io::ErrorKind::ReadOnlyFilesystem,
    io::ErrorKind::StorageFull,
    io::ErrorKind::QuotaExceeded,
    io::ErrorKind::FileTooLarge,
    io::ErrorKind::OutOfMemory,
    io::ErrorKind::UnexpectedEof,
    io::ErrorKind::InvalidData,
    io::ErrorKind::TimedOut,
];

/// Returns the index in [`IO_KINDS`]. An unlisted kind becomes `Other` if it is retriable, and `InvalidInput` if not.
fn io_kind_index(source: &io::Error) -> usize {
    const OTHER: usize = 0;
    const INVALID_INPUT: usize = 1;
    if let Some(index) = IO_KINDS.iter().position(|kind| *kind == source.kind()) {
        return index;
    }
    if classify_io_error(source) == ErrorKind::Retriable { OTHER } else { INVALID_INPUT }
}

impl Detail for i64 {
    fn put(&self, out: &mut Vec<u8>) {
        let mut buffer = [0; 10];
        let end = varint::put(&mut buffer, 0, varint::zigzag64(*self));
        out.extend_from_slice(&buffer[..end]);
    }

    #[inline(never)]
    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        varint::read_i64(&mut input.rest)
    }
}

impl<A: Detail, B: Detail> Detail for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        let first = A::take(input)?;
        let second = B::take(input)?;
        Some((first, second))
    }
}

impl<T: Detail> Detail for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.len().put(out);
        for element in self {
            element.put(out);
        }
    }

    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        // The list grows with the elements that are present, whatever length the sender has declared.
        let mut elements = Self::new();
        for _ in 0..usize::take(input)? {
            elements.push(T::take(input)?);
        }
        Some(elements)
    }
}

impl<T: Detail> Detail for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        let is_present = bool::take(input)?;
        let value = if is_present { Some(T::take(input)?) } else { None };
        Some(value)
    }
}

impl Detail for String {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(self.as_bytes(), out);
    }

    #[inline(never)]
    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        input.text().map(str::to_owned)
    }
}

impl Detail for &'static str {
    fn put(&self, out: &mut Vec<u8>) {
        put_bytes(self.as_bytes(), out);
    }

    fn take(input: &mut DetailReader<'_>) -> Option<Self> {
        static TABLE: StaticMutex<InternTable> = StaticMutex::new(InternTable(SortedSet::new()));
        let text = input.text()?;
        Some(TABLE.lock().intern(text))
    }
}

/// Gives received strings a static lifetime by leaking each distinct one once.
///
/// The limits below bound the memory that a faulty peer can leak. A correct peer never reaches them, because it sends
/// only the string literals in its source code.
struct InternTable(SortedSet<&'static str>);

impl InternTable {
    const MAX_ENTRIES: usize = 1024;
    const MAX_ENTRY_BYTES: usize = 512;
    const FALLBACK: &str = "(details omitted)";

    fn intern(&mut self, text: &str) -> &'static str {
        if let Some(known) = self.0.get(text) {
            return known;
        }
        if self.0.len() >= Self::MAX_ENTRIES || text.len() > Self::MAX_ENTRY_BYTES {
            return Self::FALLBACK;
        }
        let leaked: &str = text.to_owned().leak();
        self.0.insert(leaked);
        leaked
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intern_table_is_bounded() {
        let mut table = InternTable(SortedSet::new());
        assert_eq!(table.intern(&"x".repeat(InternTable::MAX_ENTRY_BYTES + 1)), InternTable::FALLBACK);
        let first = table.intern("0");
        for text in (0..InternTable::MAX_ENTRIES).map(|number| number.to_string()) {
            assert_eq!(table.intern(&text), text);
        }
        assert_eq!(table.intern("one more"), InternTable::FALLBACK);
        assert!(std::ptr::eq(table.intern("0"), first));
    }
}
