//! Reads and writes the objects of a tiered log, and turns failures into errors that name the store and the key.
//!
//! The *catalog* is the object that lists the log's topics. Each partition has a *manifest*, which lists its data
//! objects, and *pages*, which hold the manifest's older entries. A *data object* holds batches, and is downloaded in
//! *chunks* of consecutive batches.
//!
//! Two kinds of errors get special treatment:
//!
//! - A *fault* is any answer that contradicts the log, such as a missing object or the manifest of another log. The
//!   [`FaultObserver`] passes it on to the affected replicas, which then keep their local segments.
//! - *Damage* is the kind of fault in which one particular object is missing or corrupt.

use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;

use super::format::{
    CATALOG_KEY, Catalog, Chunk, Encoded, Manifest, ObjectEntry, ObjectId, ObjectIndex, Page, PageEntry,
    PartitionPrefix, ProducerSnapshot, ScannedObject, is_partition_key,
};
use super::retries::{Failures, Retries, RetryMode, Sleep};
use super::store::{Object, ObjectStore, ObjectVersion, PutCondition, PutOutcome};
use crate::clock::{Clock as _, SystemClock};
use crate::error::{Error, Result, TierProblem, Unreadable};
use crate::segment::AbortedRange;
use crate::types::Timestamp;
use crate::util::metrics;

const MAX_KEYS_PER_DELETE: usize = 1000;
/// Starts the detail of each error that the store itself has returned. [`is_damage`] uses it to tell a missing bucket
/// from a missing object.
const FAILED_REQUEST: &str = "failed to";
/// The attempts before an object counts as missing or corrupt. A transfer can end early, and the manifest that listed
/// the object can be out of date.
pub(crate) const CORRUPT_ATTEMPTS: u32 = 5;

/// An object store that holds a tiered log. All methods block. Everything that they return has been verified.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    store: Arc<dyn ObjectStore>,
    retries: Retries,
    observer: Option<Arc<dyn FaultObserver>>,
}

/// Is notified of every [fault](is_fault) that the users of a [`Bucket`] find.
pub(crate) trait FaultObserver: fmt::Debug + Send + Sync {
    /// May write to the disk if `key` is that of a page or a data object.
    fn on_fault(&self, key: &str);
}

/// Returns `true` if the store has contradicted the log, rather than failed to answer.
pub(crate) const fn is_fault(error: &Error) -> bool {
    use TierProblem::{Corrupt, Diverged, Fenced, Missing, OtherFormat, OtherLog};
    matches!(error, Error::Tier { problem: Missing | Corrupt | OtherFormat | OtherLog | Fenced | Diverged, .. })
}

/// The catalog or a manifest, with the version that a conditional write must name to replace it.
#[derive(Clone, Debug)]
pub(crate) struct Stored<T> {
    pub(crate) value: T,
    pub(crate) version: ObjectVersion,
}

/// The catalog or a manifest that may be missing or corrupt.
pub(crate) struct Found<T> {
    /// `None` if the object is missing or corrupt.
    pub(crate) value: Option<T>,
    /// The version to pass to [`Bucket::replace`]. A corrupt object has one too, so `None` means that it is missing.
    pub(crate) version: Option<ObjectVersion>,
}

/// Returns `true` if an object is missing or corrupt.
///
/// A request fails with `TierProblem::Missing` if the whole bucket is missing. That is not damage, because the objects
/// may be intact: the store's disk may not be mounted, or the wrong server may have answered.
pub(crate) fn is_damage(error: &Error) -> bool {
    match error {
        Error::Tier { problem: TierProblem::Missing, detail, .. } => !detail.starts_with(FAILED_REQUEST),
        Error::Tier { problem: TierProblem::Corrupt, .. } => true,
        _ => false,
    }
}

/// Calls `read` until it finds no damage, up to [`CORRUPT_ATTEMPTS`] times, and returns the last result. A single bad
/// transfer must not make the caller treat an intact object as lost.
pub(crate) fn confirm_damage<T>(read: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 1..CORRUPT_ATTEMPTS {
        match read() {
            Err(error) if is_damage(&error) => {}
            result => return result,
        }
    }
    read()
}

/// Returns `None` if `read` keeps finding its object missing or corrupt.
pub(crate) fn unless_damaged<T>(read: impl Fn() -> Result<T>) -> Result<Option<T>> {
    match confirm_damage(read) {
        Err(error) if is_damage(&error) => Ok(None),
        result => result.map(Some),
    }
}

/// The result of [`Bucket::replace`].
#[derive(Debug)]
pub(crate) enum Replacement<T> {
    Written(ObjectVersion),
    /// Somebody else has changed or deleted the object. This is its current content.
    Conflict(Option<Stored<T>>),
}

/// What an empty replica needs to continue at the end of a manifest.
#[derive(Clone, Debug)]
pub(crate) struct RestartPoint {
    pub(crate) prefix: PartitionPrefix,
    pub(crate) manifest: Arc<Manifest>,
    /// `None` if the manifest lists no objects.
    pub(crate) producers: Option<ProducerSnapshot>,
    /// The aborted transactions of the last object. Any other transaction that is open in `producers` was committed.
    pub(crate) aborted: Vec<AbortedRange>,
}

impl Bucket {
    /// Creates a bucket that attempts each request once.
    pub(crate) fn new(store: Arc<dyn ObjectStore>) -> Self {
        Self { store, retries: Retries::default(), observer: None }
    }

    pub(crate) fn observed_by(self, observer: Arc<dyn FaultObserver>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// Returns a bucket that does not report its faults to the observer.
    pub(crate) fn unobserved(&self) -> Self {
        Self { observer: None, ..self.clone() }
    }

    /// Returns a bucket that sleeps and retries while the store is unavailable. Use it only on an application's
    /// thread.
    pub(crate) fn retrying(&self) -> Self {
        self.with_retries(RetryMode::WithPauses(Arc::new(Sleep)))
    }

    pub(crate) fn with_retries(&self, mode: RetryMode) -> Self {
        let mut bucket = self.clone();
        bucket.retries.mode = mode;
        bucket
    }

    /// Returns the store's name followed by `key`.
    pub(crate) fn location(&self, key: &str) -> String {
        format!("{}/{key}", self.store.to_string().trim_end_matches('/'))
    }

    /// Returns an error about `key`, and reports a fault to the observer, which may write to the disk.
    pub(crate) fn raise(&self, key: &str, problem: TierProblem, detail: impl fmt::Display) -> Error {
        let error = Error::Tier { location: self.location(key), problem, detail: detail.to_string() };
        if let Some(observer) = &self.observer
            && is_fault(&error)
        {
            observer.on_fault(key);
        }
        error
    }

    pub(crate) fn catalog(&self) -> Result<Option<Stored<Catalog>>> {
        self.load(CATALOG_KEY)
    }

    pub(crate) fn manifest(&self, prefix: PartitionPrefix) -> Result<Option<Stored<Manifest>>> {
        self.load(&prefix.manifest_key())
    }

    /// Like [`Self::manifest`], but returns `None` only for a new partition, which has no objects at all.
    ///
    /// Fails with `if_lost` if the partition has objects but no manifest. The caller would otherwise start with an
    /// empty manifest, and the leader would then delete those objects, because that manifest does not list them.
    pub(crate) fn manifest_unless_new(
        &self,
        prefix: PartitionPrefix,
        if_lost: impl FnOnce() -> Error,
    ) -> Result<Option<Stored<Manifest>>> {
        if let Some(stored) = self.manifest(prefix)? {
            return Ok(Some(stored));
        }
        if self.list(&prefix.to_string(), None)?.is_empty() {
            return Ok(None);
        }
        // A leader creates the manifest before any other object, and may have just done so.
        let stored = self.manifest(prefix)?.ok_or_else(if_lost)?;
        Ok(Some(stored))
    }

    /// Returns the version of a small object, if it exists.
    pub(crate) fn version(&self, key: &str) -> Result<Option<ObjectVersion>> {
        let object = self.get(key, None)?;
        Ok(object.map(|object| object.version))
    }

    /// Reads the catalog or a manifest for a caller that will replace it if it is damaged.
    pub(crate) fn load_even_if_corrupt<T: Encoded>(&self, key: &str) -> Result<Found<T>> {
        // Read the version before the content. In the other order, another writer could repair the object between the
        // two reads. The caller would then get the repaired object's version, and overwrite that object as corrupt.
        let version = self.version(key)?;
        match unless_damaged(|| self.load(key))?.flatten() {
            Some(Stored { value, version }) => Ok(Found { value: Some(value), version: Some(version) }),
            None => Ok(Found { value: None, version }),
        }
    }

    /// Downloads and verifies a whole data object. `now` stands in for missing timestamps.
    pub(crate) fn scan_object(&self, prefix: PartitionPrefix, id: ObjectId, now: Timestamp) -> Result<ScannedObject> {
        let key = prefix.data_key(id);
        let object = self.get(&key, None)?.ok_or_else(|| self.missing(&key))?;
        let scanned = ScannedObject::parse(prefix, id, &object.bytes, now);
        scanned.ok_or_else(|| self.raise(&key, TierProblem::Corrupt, "the object is corrupt"))
    }

    pub(crate) fn changed_meanwhile(&self, key: &str) -> Error {
        self.raise(key, TierProblem::Unavailable, "another writer has changed the object meanwhile")
    }

    /// Replaces the version `expected` of an object, or creates the object if `expected` is `None`.
    ///
    /// After an error, the write may still take effect at any time. Repeat the call with the same arguments until it
    /// has a result.
    pub(crate) fn replace<T: Encoded>(
        &self,
        key: &str,
        value: &T,
        expected: Option<&ObjectVersion>,
    ) -> Result<Replacement<T>> {
        let bytes = value.encode(key);
        let condition = match expected {
            Some(version) => PutCondition::IfVersion(version.clone()),
            None => PutCondition::IfAbsent,
        };
        if let PutOutcome::Written(version) = self.put(key, std::slice::from_ref(&bytes), &condition)? {
            return Ok(Replacement::Written(version));
        }
        let current = self.load::<T>(key)?;
        let condition_still_holds = match (&current, expected) {
            (Some(current), Some(expected)) => current.version == *expected,
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        if condition_still_holds {
            // The store has rejected the write only because a concurrent one was in progress.
            return Err(self.raise(key, TierProblem::Unavailable, "another write is in progress"));
        }
        match current {
            // An earlier attempt has succeeded, although its reply was lost.
            Some(current) if current.value.encode(key) == bytes => Ok(Replacement::Written(current.version)),
            current => Ok(Replacement::Conflict(current)),
        }
    }

    pub(crate) fn page(&self, prefix: PartitionPrefix, entry: &PageEntry) -> Result<Page> {
        let key = prefix.page_key(entry.id);
        let page: Page = self.load(&key)?.ok_or_else(|| self.missing(&key))?.value;
        let start = page.objects.first().map(|object| object.id.start);
        let end = page.objects.last().map(|object| object.end);
        if start != Some(entry.id.start) || end != Some(entry.end) {
            return Err(self.raise(&key, TierProblem::Corrupt, "the page does not match the manifest"));
        }
        Ok(page)
    }

    /// Returns all objects that `manifest` lists, oldest first. Reads each of its pages.
    pub(crate) fn listed_objects(&self, prefix: PartitionPrefix, manifest: &Manifest) -> Result<Vec<ObjectEntry>> {
        let mut objects = Vec::new();
        for entry in &manifest.pages {
            let page = self.page(prefix, entry)?;
            objects.extend_from_slice(page.listed(manifest.log_start));
        }
        objects.extend_from_slice(&manifest.objects);
        Ok(objects)
    }

    pub(crate) fn index(&self, prefix: PartitionPrefix, object: &ObjectEntry) -> Result<ObjectIndex> {
        let key = prefix.data_key(object.id);
        let bytes = self.get_range(&key, object.bytes..object.bytes + u64::from(object.index_bytes))?;
        let index: ObjectIndex = self.decode(&key, &bytes)?;
        if index.offsets() != Some(object.id.start..object.end) || index.bytes() != object.bytes {
            return Err(self.raise(&key, TierProblem::Corrupt, "the index does not match the manifest"));
        }
        Ok(index)
    }

    /// Returns the batches of a chunk. Verifies the chunk's checksum, but does not parse them.
    pub(crate) fn chunk(&self, prefix: PartitionPrefix, object: &ObjectEntry, chunk: &Chunk) -> Result<Bytes> {
        let key = prefix.data_key(object.id);
        let bytes = self.get_range(&key, chunk.bytes.clone())?;
        if crc_fast::crc32_iscsi(&bytes) != chunk.checksum {
            let detail = format!("the bytes {:?} do not match their checksum", chunk.bytes);
            return Err(self.raise(&key, TierProblem::Corrupt, detail));
        }
        Ok(bytes)
    }

    pub(crate) fn producers(&self, prefix: PartitionPrefix, object: &ObjectEntry) -> Result<ProducerSnapshot> {
        let key = prefix.data_key(object.id);
        let start = object.bytes + u64::from(object.index_bytes);
        let bytes = self.get_range(&key, start..start + u64::from(object.snapshot_bytes))?;
        self.decode(&key, &bytes)
    }

    pub(crate) fn restart_point(&self, prefix: PartitionPrefix, manifest: Arc<Manifest>) -> Result<RestartPoint> {
        let mut point = RestartPoint { prefix, manifest, producers: None, aborted: Vec::new() };
        if let Some(last) = point.manifest.objects.last() {
            point.producers = Some(self.producers(prefix, last)?);
            point.aborted = self.index(prefix, last)?.aborted;
        }
        Ok(point)
    }

    /// Writes a page or a data object. Its key is never used for other bytes, so the write needs no condition.
    pub(crate) fn create(&self, key: &str, parts: &[Bytes]) -> Result<()> {
        match self.put(key, parts, &PutCondition::Always)? {
            PutOutcome::Written(_) => Ok(()),
            PutOutcome::ConditionFailed => {
                Err(self.raise(key, TierProblem::Unavailable, "another write is in progress"))
            }
        }
    }

    pub(crate) fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> Result<PutOutcome> {
        let outcome = self.request("write", key, &|| self.store.put(key, parts, condition))?;
        metrics::TIER_BYTES.increment(&["write"], parts.iter().map(|part| part.len() as u64).sum());
        Ok(outcome)
    }

    /// Like [`Self::list_any`], but returns only the keys of manifests, pages and data objects. This leaves out, for
    /// example, the folders that a web console creates. The result is empty only if no further such keys exist.
    pub(crate) fn list(&self, prefix: &str, after: Option<&str>) -> Result<Vec<String>> {
        let mut keys = self.list_any(prefix, after)?;
        loop {
            let Some(last_listed) = keys.last().cloned() else { return Ok(keys) };
            keys.retain(|key| is_partition_key(key));
            if !keys.is_empty() {
                return Ok(keys);
            }
            // All of these keys were left out. The caller would take an empty result for the end, so list further ones.
            keys = self.list_any(prefix, Some(&last_listed))?;
        }
    }

    /// Returns the first keys after `after`, whoever has written them. The store chooses how many.
    pub(crate) fn list_any(&self, prefix: &str, after: Option<&str>) -> Result<Vec<String>> {
        let keys = self.request("list", prefix, &|| self.store.list(prefix, after))?;
        // Callers delete the keys or continue after the last one, so do not trust them.
        let is_requested = |key: &String| key.starts_with(prefix) && after.is_none_or(|after| key.as_str() > after);
        if !keys.iter().all(is_requested) {
            return Err(self.raise(prefix, TierProblem::Unsupported, "the store listed keys that were not requested"));
        }
        Ok(keys)
    }

    /// Returns all keys of a partition, in ascending order.
    pub(crate) fn list_partition(&self, prefix: PartitionPrefix) -> Result<Vec<String>> {
        let mut keys: Vec<String> = Vec::new();
        loop {
            let next_keys = self.list(&prefix.to_string(), keys.last().map(String::as_str))?;
            if next_keys.is_empty() {
                break;
            }
            keys.extend(next_keys);
        }
        // The store's client can mistake a proxy's error response for the end of a listing. The manifest's key sorts
        // after all others, so a listing that lacks an existing manifest has ended too early.
        let manifest = prefix.manifest_key();
        if keys.last() != Some(&manifest) && self.exists(&manifest)? {
            return Err(self.raise(&manifest, TierProblem::Unavailable, "the listing lacks this object, which exists"));
        }
        Ok(keys)
    }

    pub(super) fn exists(&self, key: &str) -> Result<bool> {
        Ok(self.get(key, Some(&(0..1)))?.is_some())
    }

    /// Returns the ids of a partition's data objects, in the order of their keys.
    pub(crate) fn list_data_objects(&self, prefix: PartitionPrefix) -> Result<Vec<ObjectId>> {
        let mut ids = Vec::new();
        for key in self.list_partition(prefix)? {
            // The keys of pages contain ids too.
            if let Some(id) = prefix.parse_key(&key)
                && key == prefix.data_key(id)
            {
                ids.push(id);
            }
        }
        Ok(ids)
    }

    pub(crate) fn delete(&self, keys: &[String]) -> Result<()> {
        for keys in keys.chunks(MAX_KEYS_PER_DELETE) {
            self.request("delete", &keys[0], &|| self.store.delete(keys))?;
        }
        Ok(())
    }

    fn load<T: Encoded>(&self, key: &str) -> Result<Option<Stored<T>>> {
        let Some(object) = self.get(key, None)? else { return Ok(None) };
        let value = self.decode(key, &object.bytes)?;
        Ok(Some(Stored { value, version: object.version }))
    }

    pub(super) fn get(&self, key: &str, range: Option<&Range<u64>>) -> Result<Option<Object>> {
        let object = self.request("read", key, &|| self.store.get(key, range.cloned()))?;
        if let Some(object) = &object {
            metrics::TIER_BYTES.increment(&["read"], object.bytes.len() as u64);
        }
        Ok(object)
    }

    fn get_range(&self, key: &str, range: Range<u64>) -> Result<Bytes> {
        if range.is_empty() {
            return Ok(Bytes::new());
        }
        let object = self.get(key, Some(&range))?;
        let bytes = object.ok_or_else(|| self.missing(key))?.bytes;
        if bytes.len() as u64 != range.end - range.start {
            return Err(self.raise(key, TierProblem::Corrupt, format!("the object lacks some of the bytes {range:?}")));
        }
        Ok(bytes)
    }

    pub(super) fn missing(&self, key: &str) -> Error {
        self.raise(key, TierProblem::Missing, "the manifest lists this object, but it does not exist")
    }

    fn decode<T: Encoded>(&self, key: &str, bytes: &Bytes) -> Result<T> {
        T::decode(key, bytes).map_err(|error| match error {
            Unreadable::Invalid(reason) => {
                self.raise(key, TierProblem::Corrupt, format!("the object is corrupt: {reason}"))
            }
            Unreadable::Version { found, supported } if found < supported => {
                let origin = "was written by a build from before the first release";
                self.raise(
                    key,
                    TierProblem::OtherFormat,
                    format!("the object has version {found}, not {supported}, and {origin}"),
                )
            }
            reason => self.raise(
                key,
                TierProblem::OtherFormat,
                format!("the object was written by a newer release: {reason}"),
            ),
        })
    }

    /// Calls `attempt`, and repeats it while the store is unavailable, as far as the [`RetryMode`] allows.
    fn request<T>(&self, action: &str, key: &str, attempt: &dyn Fn() -> io::Result<T>) -> Result<T> {
        let mut failures = Failures::new(SystemClock.monotonic());
        loop {
            let result = attempt();
            metrics::TIER_REQUESTS.increment(&[action], 1);
            metrics::TIER_ERRORS.increment(&[action], result.is_err().into());
            let cause = match result {
                Ok(value) => {
                    self.retries.record_success();
                    return Ok(value);
                }
                Err(cause) => cause,
            };
            let problem = match cause.kind() {
                io::ErrorKind::PermissionDenied => TierProblem::AccessDenied,
                io::ErrorKind::NotFound => TierProblem::Missing,
                io::ErrorKind::Unsupported => TierProblem::Unsupported,
                io::ErrorKind::InvalidInput => TierProblem::Misconfigured,
                _ => TierProblem::Unavailable,
            };
            let error = self.raise(key, problem, format!("{FAILED_REQUEST} {action}: {cause}"));
            if problem != TierProblem::Unavailable {
                return Err(error);
            }
            // This waits until the next attempt is due, or returns `error` if no further attempt is allowed.
            self.retries.prepare_retry(&mut failures, cause.kind(), error)?;
        }
    }
}
