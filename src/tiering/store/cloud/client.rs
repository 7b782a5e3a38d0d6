//! The four requests of a cloud store, with their time limits.

use std::collections::BTreeSet;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use object_store::path::Path;
use object_store::{GetOptions, GetResult, PutMode, PutPayload, UpdateVersion};
use tokio::time::{sleep, timeout};

use super::failure::Failure;
use super::response::Response;
use crate::tiering::store::{
    MAX_OBJECT_BYTES, OBJECT_TOO_LARGE, Object, ObjectVersion, PutCondition, PutOutcome, WRITE_INTERVAL,
};

/// The number of keys that S3 and GCS return for one request.
const KEYS_PER_LIST: usize = 1000;
/// A listing fails if it yields no key for this many times the timeout, even if empty pages keep arriving.
const MAX_TIMEOUTS_WITHOUT_KEY: u32 = 100;
/// The progress of an upload is unknown, so its time limit grows by one timeout for this many bytes.
const UPLOAD_BYTES_PER_TIMEOUT: usize = 4 << 20;
/// The most memory that a response gets before its bytes have arrived.
const MAX_RESERVED_BYTES: usize = 8 << 20;
/// How often a throttled write is repeated. This lets the nodes of a cluster take turns when they all probe the store.
const MAX_THROTTLED_RETRIES: u32 = 10;

#[derive(Clone)]
pub(super) struct Client {
    pub(super) store: Arc<dyn object_store::ObjectStore>,
    pub(super) timeout: Duration,
}

impl Client {
    pub(super) async fn get(self, key: String, range: Option<Range<u64>>) -> Result<Option<Object>, Failure> {
        let path = Path::parse(key)?;
        let has_range = range.is_some();
        let request = self.store.get_opts(&path, GetOptions::new().with_range(range));
        let response = match timeout(self.timeout, request).await?.map_err(Failure::from) {
            Ok(response) => response,
            Err(Failure::NoObject) => return Ok(None),
            Err(Failure::RangeAfterEnd) if has_range => {
                return Ok(Some(Object::new(Bytes::new(), ObjectVersion::default())));
            }
            Err(failure) => return Err(failure),
        };
        let version = encode_version(response.meta.e_tag.as_deref(), response.meta.version.as_deref());
        let bytes = self.read_body(response).await?;
        Ok(Some(Object::new(bytes, version)))
    }

    async fn read_body(&self, response: GetResult) -> Result<Bytes, Failure> {
        let len = usize::try_from(response.range.end - response.range.start).unwrap_or(usize::MAX);
        let mut bytes = Vec::with_capacity(len.min(MAX_RESERVED_BYTES));
        let mut body = response.into_stream();
        // Keep reading at the declared length, to detect a body that is too long.
        while bytes.len() <= len {
            let Some(part) = timeout(self.timeout, body.next()).await? else { break };
            bytes.extend_from_slice(&part?);
            if bytes.len() as u64 > MAX_OBJECT_BYTES {
                return Err(Failure::Other(OBJECT_TOO_LARGE));
            }
        }
        if bytes.len() != len {
            return Err(Failure::Other("the response does not have its declared length"));
        }
        bytes.shrink_to_fit();
        Ok(bytes.into())
    }

    /// Writes an object, and repeats the write if the store throttles it. If this returned the error instead, the log
    /// would repeat its whole sequence of writes, and be throttled at the same write again.
    pub(super) async fn put(
        self,
        key: String,
        payload: PutPayload,
        condition: PutCondition,
    ) -> Result<PutOutcome, Failure> {
        for _ in 0..MAX_THROTTLED_RETRIES {
            match self.put_once(&key, payload.clone(), &condition).await {
                Err(Failure::Rejected(_, Response { status: Some(429), .. })) => sleep(WRITE_INTERVAL).await,
                result => return result,
            }
        }
        self.put_once(&key, payload, &condition).await
    }

    async fn put_once(&self, key: &str, payload: PutPayload, condition: &PutCondition) -> Result<PutOutcome, Failure> {
        let path = Path::parse(key)?;
        let mode = match condition {
            PutCondition::Always => PutMode::Overwrite,
            PutCondition::IfAbsent => PutMode::Create,
            PutCondition::IfVersion(version) => PutMode::Update(decode_version(version)),
        };
        let timeouts = 1 + payload.content_length() / UPLOAD_BYTES_PER_TIMEOUT;
        let limit = self.timeout.saturating_mul(u32::try_from(timeouts).unwrap_or(u32::MAX));
        let result = timeout(limit, self.store.put_opts(&path, payload, mode.into())).await?;
        match result.map_err(Failure::from) {
            Ok(written) => {
                Ok(PutOutcome::Written(encode_version(written.e_tag.as_deref(), written.version.as_deref())))
            }
            Err(Failure::Conflict) if *condition != PutCondition::Always => Ok(PutOutcome::ConditionFailed),
            Err(Failure::NoObject) if matches!(condition, PutCondition::IfVersion(_)) => {
                Ok(PutOutcome::ConditionFailed)
            }
            Err(failure) => Err(failure),
        }
    }

    /// Returns the lowest keys that start with `prefix` and sort after `after`, at most [`KEYS_PER_LIST`] of them.
    /// `after` is empty for the first call.
    pub(super) async fn list(self, prefix: String, after: String) -> Result<Vec<String>, Failure> {
        let directory = Path::parse(&prefix)?;
        // Some servers reject a starting point outside of the prefix.
        let mut objects = if after <= prefix {
            self.store.list(Some(&directory))
        } else if after.starts_with(&prefix) {
            self.store.list_with_offset(Some(&directory), &Path::parse(&after)?)
        } else {
            return Ok(Vec::new());
        };
        let mut lowest = LowestKeys::new();
        let mut repeats = RepeatDetector::default();
        while !lowest.is_complete() {
            let Some(object) = self.across_pages(objects.next()).await? else { break };
            let key = String::from(object?.location);
            repeats.check(&key)?;
            // A web console stores the folder `a/` as an object, which is listed as `a`, and so lacks the prefix `a/`.
            if key.starts_with(&prefix) && key > after {
                lowest.insert(key);
            }
        }
        Ok(lowest.keys.into_iter().collect())
    }

    /// Waits for the next key of a listing, which can follow many empty pages.
    ///
    /// The stream does not show its pages, but it wakes this task whenever a response arrives. The time limit therefore
    /// starts again with each wake-up.
    async fn across_pages<T>(&self, next: impl Future<Output = T>) -> Result<T, Failure> {
        let mut next = pin!(next);
        let mut silence = pin!(sleep(self.timeout));
        let watched = poll_fn(|context| {
            if let Poll::Ready(value) = next.as_mut().poll(context) {
                return Poll::Ready(Ok(value));
            }
            // If the timer has not expired, something else has woken the task, so the store is still responding.
            if !silence.is_elapsed() {
                silence.set(sleep(self.timeout));
            }
            silence.as_mut().poll(context).map(|()| Err(Failure::TimedOut))
        });
        timeout(self.timeout.saturating_mul(MAX_TIMEOUTS_WITHOUT_KEY), watched).await?
    }

    pub(super) async fn delete(self, keys: Vec<String>) -> Result<(), Failure> {
        let paths = stream::iter(keys).map(|key| Ok(Path::parse(key)?));
        let mut results = self.store.delete_stream(paths.boxed());
        while let Some(result) = timeout(self.timeout, results.next()).await? {
            match result.map_err(Failure::from) {
                Ok(_) | Err(Failure::NoObject) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }
}

/// The lowest [`KEYS_PER_LIST`] keys that a listing has yielded so far.
struct LowestKeys {
    keys: BTreeSet<String>,
    /// Whether each key was higher than all earlier ones.
    is_ascending: bool,
}

impl LowestKeys {
    const fn new() -> Self {
        Self { keys: BTreeSet::new(), is_ascending: true }
    }

    fn insert(&mut self, key: String) {
        if self.keys.last().is_some_and(|highest| key <= *highest) {
            self.is_ascending = false;
        }
        self.keys.insert(key);
        if self.keys.len() > KEYS_PER_LIST {
            self.keys.pop_last();
        }
    }

    /// Returns whether the rest of the listing can be skipped.
    ///
    /// Most stores list keys in ascending order, so the first keys are the lowest. Some, such as S3 Express, list them
    /// in no order. The lowest key can then come last, so the caller must read such a listing to its end.
    fn is_complete(&self) -> bool {
        self.is_ascending && self.keys.len() >= KEYS_PER_LIST
    }
}

/// Detects a listing that keeps starting over, by counting how often its first key occurs.
#[derive(Default)]
struct RepeatDetector {
    first_key: Option<String>,
    occurrences: u32,
}

impl RepeatDetector {
    /// A correct listing can have a key twice: as an object and as a folder.
    const MAX_OCCURRENCES: u32 = 2;

    /// Records the listing's next key, and fails if the listing has started over.
    fn check(&mut self, key: &str) -> Result<(), Failure> {
        let first_key = self.first_key.get_or_insert_with(|| key.to_owned());
        if first_key == key {
            self.occurrences += 1;
        }
        if self.occurrences > Self::MAX_OCCURRENCES {
            return Err(Failure::Other("the listing repeats itself; a proxy may ignore its continuation token"));
        }
        Ok(())
    }
}

/// Combines what a later conditional write must send: the `ETag` for S3 and Azure, and the generation number for GCS.
///
/// `version` is a number only on GCS. On S3 and Azure it is a version id, which is left out, because it can differ
/// between the responses to a write and to a read.
fn encode_version(e_tag: Option<&str>, version: Option<&str>) -> ObjectVersion {
    let e_tag = e_tag.unwrap_or("");
    match version {
        Some(generation) if generation.parse::<u64>().is_ok() => ObjectVersion(format!("{e_tag}\n{generation}")),
        _ => ObjectVersion(e_tag.to_owned()),
    }
}

fn decode_version(version: &ObjectVersion) -> UpdateVersion {
    match version.0.split_once('\n') {
        Some((e_tag, generation)) => {
            UpdateVersion { e_tag: Some(e_tag.to_owned()), version: Some(generation.to_owned()) }
        }
        None => UpdateVersion { e_tag: Some(version.0.clone()), version: None },
    }
}
