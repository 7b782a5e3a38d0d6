//! The interface to an object store, and its implementations.

#[cfg(feature = "cloud")]
pub(super) mod cloud;
pub(super) mod directory;
pub(crate) mod guarded;
#[cfg(feature = "internals")]
pub(super) mod memory;

use std::ops::Range;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;

/// Larger objects are not read into memory. The log writes none, and S3 would not accept one in a single request.
const MAX_OBJECT_BYTES: u64 = 5 << 30;
const OBJECT_TOO_LARGE: &str = "the object is larger than any that a log writes";
/// Google Cloud Storage allows one write to an object in this time, and rejects others with the status 429.
pub(crate) const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// A bucket, or a prefix in one, that holds the tiered data of one log.
///
/// Keys consist of lowercase ASCII letters, digits, `-`, `.` and `/`. A store must be strongly consistent, as S3, GCS
/// and Azure are: once a write or a deletion has returned, every later request sees it. A write is atomic and durable.
///
/// Every method blocks, makes one attempt, and must give up after a time limit. The log retries. A request that has
/// failed may still take effect, even much later. Return [`io::ErrorKind::PermissionDenied`] if the credentials were
/// rejected, because reads report that without retrying, and [`io::ErrorKind::NotFound`] if the bucket does not exist.
/// Return [`io::ErrorKind::InvalidInput`] if the settings of the client or the store prevent the request. If the
/// service limits the rate of writes to one object, a write should wait for its turn, because the log tests the store
/// with four writes in a row.
///
/// The [`Display`](fmt::Display) output names the store in errors, for example `s3://bucket/prefix`. Neither it nor an
/// error may contain credentials. `testkit::object_store_suite` tests an implementation.
pub trait ObjectStore: fmt::Debug + fmt::Display + Send + Sync {
    /// Returns an object or a byte range of it, or `None` if it does not exist.
    ///
    /// The range is never empty. If it extends beyond the object, the result has only the bytes that exist, which may
    /// be none.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or rejects the request.
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>>;

    /// Stores the concatenation of `parts` under `key`, if `condition` holds.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or rejects the request. A condition that does not hold is not an error.
    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome>;

    /// Returns the first keys that start with `prefix` and are greater than `after`, in ascending order. The store
    /// chooses how many, and returns none only if there are none. `prefix` is empty or ends with `/`.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or rejects the request.
    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>>;

    /// Deletes up to 1,000 objects, and ignores those that do not exist.
    ///
    /// # Errors
    ///
    /// Fails if the store is unreachable or rejects the request. Some of the objects may have been deleted.
    fn delete(&self, keys: &[String]) -> io::Result<()>;
}

/// The result of [`ObjectStore::get`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Object {
    /// The requested bytes.
    pub bytes: Bytes,
    /// The version of the object. It may be empty if a range was requested.
    pub version: ObjectVersion,
}

impl Object {
    /// Creates the result of a read.
    #[must_use]
    pub const fn new(bytes: Bytes, version: ObjectVersion) -> Self {
        Self { bytes, version }
    }
}

/// An opaque value that changes whenever an object's content does, such as an `ETag`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ObjectVersion(pub String);

/// The condition under which [`ObjectStore::put`] writes. Checking it and writing are one atomic step.
///
/// The enum is exhaustive on purpose: a store that ignored a condition could overwrite the objects of another log.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum PutCondition {
    /// Write in any case.
    Always,
    /// Write if the object does not exist (`If-None-Match: *`).
    IfAbsent,
    /// Write if the object has this version (`If-Match`).
    IfVersion(ObjectVersion),
}

/// The result of [`ObjectStore::put`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum PutOutcome {
    /// The object was written, and now has this version. The version may be empty for [`PutCondition::Always`].
    Written(ObjectVersion),
    /// The condition did not hold, or another write was in progress. If a client has sent the request twice, the cause
    /// can be its own first attempt, so the log reads the object back.
    ConditionFailed,
}
