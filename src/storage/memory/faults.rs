//! Fault injection rules, which select operations by number, kind or path.

use std::fmt;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

/// A failure to inject into an operation of a [`MemoryStorage`](super::MemoryStorage).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Fault {
    /// The disk is full ([`io::ErrorKind::StorageFull`]). A prefix of a write may have been written.
    NoSpace,
    /// The disk reports an I/O error. Any part of a write may have been written. The missing part is never a single
    /// set bit, which would look like corruption.
    Io,
    /// A `write` or `extend` fails with [`io::ErrorKind::WriteZero`] after writing this many bytes.
    ShortWrite(u64),
    /// A sync fails. The unsynced bytes may or may not be on disk, and later syncs do not persist them unless they are
    /// rewritten.
    SyncFailure,
    /// Permission is denied ([`io::ErrorKind::PermissionDenied`]).
    PermissionDenied,
}

/// The storage method that an [`Operation`] called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum OperationKind {
    /// [`Storage::open`](crate::storage::Storage::open).
    Open,
    /// [`Storage::create`](crate::storage::Storage::create).
    Create,
    /// [`Storage::create_directory`](crate::storage::Storage::create_directory).
    CreateDirectory,
    /// [`Storage::remove`](crate::storage::Storage::remove).
    Remove,
    /// [`Storage::remove_directory`](crate::storage::Storage::remove_directory).
    RemoveDirectory,
    /// [`Storage::rename`](crate::storage::Storage::rename),
    /// [`StorageFile::rename`](crate::storage::StorageFile::rename).
    Rename,
    /// [`Storage::link`](crate::storage::Storage::link).
    Link,
    /// [`Storage::list`](crate::storage::Storage::list).
    List,
    /// [`Storage::modified`](crate::storage::Storage::modified).
    Modified,
    /// [`Storage::set_modified`](crate::storage::Storage::set_modified).
    SetModified,
    /// [`Storage::sync_directory`](crate::storage::Storage::sync_directory).
    SyncDirectory,
    /// [`Storage::lock`](crate::storage::Storage::lock).
    Lock,
    /// [`StorageFile::write`](crate::storage::StorageFile::write).
    Write,
    /// [`StorageFile::extend`](crate::storage::StorageFile::extend).
    Extend,
    /// [`StorageFile::read`](crate::storage::StorageFile::read).
    Read,
    /// [`StorageFile::truncate`](crate::storage::StorageFile::truncate).
    Truncate,
    /// [`StorageFile::sync`](crate::storage::StorageFile::sync).
    Sync,
    /// [`StorageFile::len`](crate::storage::StorageFile::len).
    Length,
}

impl OperationKind {
    /// Returns whether the operation changes the visible or durable state of the disk. This is true for everything
    /// except opening, reading, listing and metadata queries.
    #[must_use]
    pub const fn is_mutating(self) -> bool {
        !matches!(self, Self::Open | Self::Read | Self::List | Self::Modified | Self::Length)
    }

    const fn is_sync(self) -> bool {
        matches!(self, Self::Sync | Self::SyncDirectory)
    }

    const fn needs_space(self) -> bool {
        matches!(self, Self::Create | Self::CreateDirectory | Self::Link | Self::Write | Self::Extend)
    }

    const fn verb(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Create => "create",
            Self::CreateDirectory => "create directory",
            Self::Remove => "remove",
            Self::RemoveDirectory => "remove directory",
            Self::Rename => "rename",
            Self::Link => "link",
            Self::List => "list",
            Self::Modified => "get the modification time of",
            Self::SyncDirectory => "sync directory",
            Self::Lock => "lock",
            Self::Write => "write",
            Self::Extend => "extend",
            Self::Read => "read",
            Self::Truncate => "truncate",
            Self::Sync => "sync",
            Self::SetModified => "set the modification time of",
            Self::Length => "get the length of",
        }
    }
}

/// A storage operation, as passed to fault rules and recorded in the history.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Operation {
    /// The operation's sequence number, starting at 0.
    pub number: u64,
    /// The method that was called.
    pub kind: OperationKind,
    /// The path of the file or directory at the time of the operation.
    pub path: PathBuf,
    /// The destination of a rename or link.
    pub destination: Option<PathBuf>,
    /// The byte range that is written, zero-filled, read or truncated away. Empty for other operations.
    pub range: Range<u64>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "operation {}: {} {}", self.number, self.kind.verb(), self.path.display())?;
        if let Some(destination) = &self.destination {
            write!(f, " as {}", destination.display())?;
        }
        if !self.range.is_empty() {
            write!(f, ", bytes {} to {}", self.range.start, self.range.end)?;
        }
        Ok(())
    }
}

/// An operation about to run. It borrows its paths, because most operations are never recorded or reported.
#[derive(Clone, Debug)]
pub(super) struct PendingOperation<'a> {
    pub(super) kind: OperationKind,
    pub(super) path: &'a str,
    pub(super) destination: Option<&'a str>,
    pub(super) range: Range<u64>,
}

impl<'a> PendingOperation<'a> {
    pub(super) fn new(kind: OperationKind, path: &'a str) -> Self {
        Self { kind, path, destination: None, range: 0..0 }
    }

    pub(super) fn with_destination(self, destination: &'a str) -> Self {
        Self { destination: Some(destination), ..self }
    }

    pub(super) fn with_range(self, range: Range<u64>) -> Self {
        Self { range, ..self }
    }

    fn to_operation(&self, number: u64) -> Operation {
        Operation {
            number,
            kind: self.kind,
            path: PathBuf::from(self.path),
            destination: self.destination.map(PathBuf::from),
            range: self.range.clone(),
        }
    }
}

/// The result of evaluating the fault rules for an operation.
#[derive(Debug)]
pub(super) enum FaultDecision {
    Proceed,
    Fail(InjectedFailure),
    /// Power is lost during this operation.
    PowerLoss,
}

/// A fault and the operation that it was injected into.
#[derive(Debug)]
pub(super) struct InjectedFailure {
    pub(super) fault: Fault,
    operation: Operation,
}

impl InjectedFailure {
    pub(super) fn to_io_error(&self) -> io::Error {
        let (kind, message) = match self.fault {
            Fault::NoSpace => (io::ErrorKind::StorageFull, "no space left on device"),
            Fault::Io => (io::ErrorKind::Other, "simulated I/O error"),
            Fault::ShortWrite(_) => (io::ErrorKind::WriteZero, "short write"),
            Fault::SyncFailure => (io::ErrorKind::Other, "sync failed"),
            Fault::PermissionDenied => (io::ErrorKind::PermissionDenied, "permission denied"),
        };
        io::Error::new(kind, format!("{message} ({})", self.operation))
    }
}

type FaultFn = Arc<dyn Fn(&Operation) -> Option<Fault> + Send + Sync>;

#[derive(Clone)]
pub(super) enum FaultRule {
    /// Fails each operation whose number is in the range and whose kind is selected by `Fault::targets`.
    During(Range<u64>, Fault),
    /// Fails the operation with this number.
    At(u64, Fault),
    /// Fails each operation for which the function returns a fault.
    Custom(FaultFn),
}

impl fmt::Debug for FaultRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::During(numbers, fault) => write!(f, "{fault:?} during {numbers:?}"),
            Self::At(number, fault) => write!(f, "{fault:?} at {number}"),
            Self::Custom(_) => f.write_str("custom rule"),
        }
    }
}

/// Counts operations and applies the fault rules.
#[derive(Clone, Debug, Default)]
pub(super) struct FaultInjector {
    pub(super) operation_count: u64,
    pub(super) rules: Vec<FaultRule>,
    /// The number of the operation during which power is lost.
    pub(super) crash_at: Option<u64>,
    /// The process is killed before the first mutating operation that has at least this number.
    pub(super) kill_at: Option<u64>,
    pub(super) is_disk_full: bool,
    /// The operations so far, or `None` if they are not being recorded.
    pub(super) history: Option<Vec<Operation>>,
}

impl FaultInjector {
    /// Returns `true` if the process is killed before the operation starts.
    pub(super) fn kills_before(&self, pending: &PendingOperation<'_>) -> bool {
        pending.kind.is_mutating() && self.kill_at.is_some_and(|kill_at| kill_at <= self.operation_count)
    }

    /// Numbers and records the operation, then evaluates the rules.
    pub(super) fn evaluate(&mut self, pending: &PendingOperation<'_>) -> FaultDecision {
        let number = self.operation_count;
        self.operation_count += 1;
        if let Some(history) = &mut self.history {
            history.push(pending.to_operation(number));
        }
        if self.crash_at.is_some_and(|crash_at| crash_at <= number) {
            return FaultDecision::PowerLoss;
        }
        if self.rules.is_empty() {
            return FaultDecision::Proceed;
        }
        let operation = pending.to_operation(number);
        match self.rules.iter().find_map(|rule| rule.fault_for(&operation)) {
            Some(fault) => FaultDecision::Fail(InjectedFailure { fault, operation }),
            None => FaultDecision::Proceed,
        }
    }

    /// Creates a disk-full failure for the most recently numbered operation.
    pub(super) fn no_space(&self, pending: &PendingOperation<'_>) -> InjectedFailure {
        InjectedFailure {
            fault: Fault::NoSpace,
            operation: pending.to_operation(self.operation_count.saturating_sub(1)),
        }
    }
}

impl FaultRule {
    fn fault_for(&self, operation: &Operation) -> Option<Fault> {
        let fault = match self {
            Self::During(numbers, fault) if numbers.contains(&operation.number) && fault.targets(operation.kind) => {
                *fault
            }
            Self::At(number, fault) if *number == operation.number => *fault,
            Self::Custom(rule) => rule(operation)?,
            _ => return None,
        };
        if fault.can_affect(operation.kind) { Some(fault) } else { None }
    }
}

impl Fault {
    /// Returns whether this fault is possible for `kind`.
    const fn can_affect(self, kind: OperationKind) -> bool {
        match self {
            Self::NoSpace | Self::Io | Self::PermissionDenied => true,
            Self::ShortWrite(_) => matches!(kind, OperationKind::Write | OperationKind::Extend),
            Self::SyncFailure => kind.is_sync(),
        }
    }

    /// Returns whether a `FaultRule::During` with this fault selects operations of `kind`. This is narrower than
    /// `can_affect`. For example, a period of `NoSpace` does not fail reads.
    const fn targets(self, kind: OperationKind) -> bool {
        match self {
            Self::Io => true,
            Self::NoSpace => kind.needs_space(),
            Self::PermissionDenied => kind.is_mutating(),
            Self::ShortWrite(_) | Self::SyncFailure => self.can_affect(kind),
        }
    }
}
