//! The object store of both simulators: a bucket with seeded faults, and a checker of its contents.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::{fmt, mem};

use bytes::Bytes;
use parking_lot::Mutex;
use taffrail::record::Batches;
use taffrail::testkit::bucket::{BucketListing, ListedObject, ListedPartition, list_bucket};
use taffrail::tiering::{
    MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome, StoreFault, StoreMethod, StoreRequest,
};
use taffrail::types::TopicId;
use taffrail::{Offset, TopicPartition};

/// The faults of single requests, which also serve as outages: a timeout, a 503, a 403, and three less obvious ones.
pub(crate) const STORE_FAULTS: &[StoreFault] = &[
    StoreFault::Fail(ErrorKind::TimedOut),
    StoreFault::Fail(ErrorKind::ResourceBusy),
    StoreFault::Fail(ErrorKind::PermissionDenied),
    StoreFault::LoseReply,
    StoreFault::Delay,
    StoreFault::ShortRead,
];

/// The way in which an object appears damaged to its readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    Missing,
    FlippedBit,
}

/// A request, for the trace and the coverage counters.
pub(crate) struct StoreEvent {
    /// The name of a counter.
    pub(crate) name: &'static str,
    pub(crate) line: String,
}

/// A bucket whose requests fail at random. It starts without faults. Clones share everything.
#[derive(Clone)]
pub(crate) struct FaultyBucket {
    /// A client without faults.
    store: Arc<MemoryObjectStore>,
    state: Arc<Mutex<State>>,
}

struct State {
    rng: fastrand::Rng,
    one_fault_in: u64,
    outage: Option<StoreFault>,
    /// The outage of each connection, by its index.
    connection_outages: Vec<Option<StoreFault>>,
    damage: Option<(String, Damage)>,
    substitute: Option<Arc<MemoryObjectStore>>,
    is_suspended: bool,
    events: Vec<StoreEvent>,
    /// The first attempt to write each page and data object.
    writes: BTreeMap<String, Write>,
    /// The checker reports these, because the log would catch a panic in a request.
    violations: Vec<String>,
}

#[derive(PartialEq, Eq)]
struct Write {
    connection: usize,
    bytes: Vec<u8>,
}

impl FaultyBucket {
    pub(crate) fn new(seed: u64) -> Self {
        let state = State {
            rng: fastrand::Rng::with_seed(seed),
            one_fault_in: 0,
            outage: None,
            connection_outages: Vec::new(),
            damage: None,
            substitute: None,
            is_suspended: false,
            events: Vec::new(),
            writes: BTreeMap::new(),
            violations: Vec::new(),
        };
        Self { store: Arc::default(), state: Arc::new(Mutex::new(state)) }
    }

    /// Returns a client whose requests neither fail nor are checked.
    pub(crate) fn store(&self) -> Arc<MemoryObjectStore> {
        Arc::clone(&self.store)
    }

    /// Returns the client for one run of one node.
    pub(crate) fn connect(&self) -> Arc<Connection> {
        let mut state = self.state.lock();
        let index = state.connection_outages.len();
        state.connection_outages.push(None);
        let client = Arc::new(self.store.connect());
        let shared = Arc::clone(&self.state);
        client.intercept(move |request| shared.lock().on_request(index, request));
        Arc::new(Connection { bucket: self.clone(), index, client })
    }

    /// Gives one in this many requests one of the [`STORE_FAULTS`]. 0 disables that.
    pub(crate) fn set_fault_rate(&self, one_in: u64) {
        self.state.lock().one_fault_in = one_in;
    }

    /// Gives every request of every connection this fault.
    pub(crate) fn set_outage(&self, fault: Option<StoreFault>) {
        self.state.lock().outage = fault;
    }

    /// Makes the object with this key appear damaged to all connections, in place of any earlier one.
    pub(crate) fn set_damage(&self, damage: Option<(String, Damage)>) {
        self.state.lock().damage = damage;
    }

    /// Sends the requests of all connections to another bucket.
    pub(crate) fn set_substitute(&self, store: Option<Arc<MemoryObjectStore>>) {
        self.state.lock().substitute = store;
    }

    /// Runs `work` without faults or events, so that a check can read through the log.
    pub(crate) fn without_faults<T>(&self, work: impl FnOnce() -> T) -> T {
        let was_suspended = mem::replace(&mut self.state.lock().is_suspended, true);
        let result = work();
        self.state.lock().is_suspended = was_suspended;
        result
    }

    /// Lets a random write or deletion take effect that timed out earlier. Returns `false` if there is none.
    pub(crate) fn complete_late_request(&self) -> bool {
        let count = self.store.delayed_count();
        if count == 0 {
            return false;
        }
        let mut state = self.state.lock();
        let index = state.rng.usize(..count);
        self.store.complete_delayed(index);
        let line = format!("store: delayed request {index} of {count} arrives");
        state.events.push(StoreEvent { name: "late store requests", line });
        true
    }

    /// Ends all faults, and completes the late requests.
    pub(crate) fn stop_faults(&self) {
        while self.complete_late_request() {}
        let mut state = self.state.lock();
        state.one_fault_in = 0;
        state.outage = None;
        state.connection_outages.fill(None);
        state.damage = None;
        state.substitute = None;
    }

    /// Returns the requests since the previous call.
    pub(crate) fn take_events(&self) -> Vec<StoreEvent> {
        mem::take(&mut self.state.lock().events)
    }
}

impl State {
    fn on_request(&mut self, connection: usize, request: &StoreRequest<'_>) -> Option<StoreFault> {
        if self.is_suspended {
            return None;
        }
        let mut fault = self.connection_outages[connection].or(self.outage);
        if fault.is_none() && self.one_fault_in > 0 && self.rng.u64(..self.one_fault_in) == 0 {
            fault = self.rng.choice(STORE_FAULTS).copied();
        }
        let name = match (fault, request.method) {
            (Some(StoreFault::Fail(ErrorKind::PermissionDenied)), _) => "denied store requests",
            (Some(StoreFault::Fail(_) | StoreFault::Delay), _) => "failed store requests",
            (Some(StoreFault::LoseReply), _) => "lost store replies",
            (Some(StoreFault::ShortRead), StoreMethod::Get) => "short store reads",
            (_, StoreMethod::Get) if request.key.ends_with(".data") => "downloads",
            (_, StoreMethod::Put) if request.key.ends_with(".data") => "uploads",
            (_, StoreMethod::Put) if request.key.ends_with(".page") => "manifest pages",
            (_, StoreMethod::Delete) => "object deletions",
            _ => "other store requests",
        };
        let line = format!("store: client {connection}: {:?} {}, fault {fault:?}", request.method, request.key);
        self.events.push(StoreEvent { name, line });
        fault
    }
}

/// A client of a [`FaultyBucket`]. It also notices the requests that would do harm if they arrived late.
pub(crate) struct Connection {
    bucket: FaultyBucket,
    index: usize,
    client: Arc<MemoryObjectStore>,
}

impl Connection {
    /// Gives every request of this connection this fault.
    pub(crate) fn set_outage(&self, fault: Option<StoreFault>) {
        self.bucket.state.lock().connection_outages[self.index] = fault;
    }

    fn target(&self) -> Arc<MemoryObjectStore> {
        let state = self.bucket.state.lock();
        match &state.substitute {
            Some(substitute) if !state.is_suspended => Arc::clone(substitute),
            _ => Arc::clone(&self.client),
        }
    }
}

impl ObjectStore for Connection {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        let Some(object) = self.target().get(key, range)? else { return Ok(None) };
        let mut state = self.bucket.state.lock();
        let damage = match &state.damage {
            Some((damaged, damage)) if damaged == key && !state.is_suspended => *damage,
            _ => return Ok(Some(object)),
        };
        state.events.push(StoreEvent { name: "reads of damaged objects", line: format!("store: {key}: {damage:?}") });
        if damage == Damage::Missing {
            return Ok(None);
        }
        let mut bytes = object.bytes.to_vec();
        if let Some(byte) = state.rng.choice(&mut bytes) {
            *byte ^= 1;
        }
        Ok(Some(Object::new(bytes.into(), object.version)))
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        if key.ends_with(".data") || key.ends_with(".page") {
            let write = Write { connection: self.index, bytes: parts.concat() };
            let mut state = self.bucket.state.lock();
            match state.writes.get(key) {
                None => {
                    state.writes.insert(key.to_owned(), write);
                }
                Some(first) if *first == write => {}
                Some(_) => state.violations.push(format!("the key {key} was reused by another run or for other bytes")),
            }
        }
        self.target().put(key, parts, condition)
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.target().list(prefix, after)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        // The next check would be too late if the manifest stopped listing the keys before it.
        if let Ok(listing) = list_bucket(self.bucket.store())
            && let Some(key) = keys.iter().find(|key| listing.keys.binary_search(key).is_ok())
        {
            self.bucket.state.lock().violations.push(format!("{key} was deleted while it was listed"));
        }
        self.target().delete(keys)
    }
}

impl fmt::Display for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.client, f)
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({})", self.index)
    }
}

/// Checks that a restore skips no input: unless it warns, it has every record that preceded its committed offsets.
#[derive(Default)]
pub(crate) struct OutputChecker {
    /// For each partition of `__consumer_offsets` and each end that it has had, the output before its next record.
    history: BTreeMap<u32, BTreeMap<Offset, BTreeMap<TopicPartition, Offset>>>,
}

impl OutputChecker {
    /// `offsets_ends` has the committed end of each partition of `__consumer_offsets`. `output` has the retained and
    /// committed offsets of each other partition whose uploads are enabled.
    pub(crate) fn check(
        &mut self,
        listing: &BucketListing,
        offsets_ends: &[(u32, Offset)],
        output: &BTreeMap<TopicPartition, Range<Offset>>,
    ) {
        for &(index, end) in offsets_ends {
            let history = self.history.entry(index).or_default();
            if history.keys().all(|earlier| *earlier <= end) {
                history.insert(end, output.iter().map(|(name, offsets)| (name.clone(), offsets.end)).collect());
            }
        }
        let manifest = |name: &TopicPartition| listing.partitions.iter().find(|listed| listed.name == *name);
        for (&index, history) in &mut self.history {
            // Forget the output that was uploaded, lost or deleted, or that should no longer be uploaded.
            for pending in history.values_mut() {
                pending.retain(|name, end| {
                    let uploaded = manifest(name).map_or(Offset(0), |listed| listed.offsets.end);
                    output.get(name).is_some_and(|offsets| offsets.start.max(uploaded) < *end && *end <= offsets.end)
                });
            }
            if let Some(listed) = manifest(&("__consumer_offsets", index).into())
                && !listed.may_skip_input
                && let Some((_, pending)) = history.range(..listed.offsets.end).next_back()
            {
                assert!(pending.is_empty(), "skipped input: the bucket has {listed:?}, but not {pending:?}");
            }
        }
    }
}

/// A data object that a manifest lists for the first time.
#[derive(Debug)]
pub(crate) struct NewObject {
    pub(crate) key: String,
    pub(crate) partition: TopicPartition,
    pub(crate) topic_id: TopicId,
    /// The offsets that it covers. The first batch can start below them, and compaction can leave gaps.
    pub(crate) offsets: Range<Offset>,
    pub(crate) batches: Batches,
}

/// Checks the rules that hold for every bucket. Its caller compares the records with a model.
pub(crate) struct BucketChecker {
    bucket: FaultyBucket,
    change_count: u64,
    listing: BucketListing,
}

impl BucketChecker {
    pub(crate) fn new(bucket: &FaultyBucket) -> Self {
        Self { bucket: bucket.clone(), change_count: 0, listing: BucketListing::default() }
    }

    /// Returns the listing at the latest check.
    pub(crate) const fn listing(&self) -> &BucketListing {
        &self.listing
    }

    /// Checks the bucket if it has changed, and returns the objects that the previous check did not find listed. Those
    /// of each partition are in the order of their offsets.
    pub(crate) fn check(&mut self) -> Vec<NewObject> {
        let violations = mem::take(&mut self.bucket.state.lock().violations);
        assert!(violations.is_empty(), "{}", violations.join("; "));
        let mut new_objects = Vec::new();
        let change_count = self.bucket.store.change_count();
        if change_count == self.change_count {
            return new_objects;
        }
        let listing = list_bucket(self.bucket.store()).unwrap_or_else(|error| panic!("the bucket is invalid: {error}"));
        let stored = self.bucket.store.keys();
        let mut remaining = stored.iter();
        for key in &listing.keys {
            assert!(remaining.any(|stored| stored == key), "{key} is listed, but does not exist");
        }
        for partition in &listing.partitions {
            let previous = self.listing.partitions.iter().find(|previous| previous.key == partition.key);
            if let Some(previous) = previous {
                if previous == partition {
                    continue;
                }
                let has_advanced = partition.sequence > previous.sequence && partition.claim >= previous.claim;
                assert!(has_advanced, "a manifest went back from {previous:?} to {partition:?}");
            }
            assert_contiguous(partition);
            for object in &partition.objects {
                if self.listing.keys.binary_search(&object.key).is_err() {
                    new_objects.push(self.download(partition, object));
                }
            }
        }
        self.change_count = change_count;
        self.listing = listing;
        new_objects
    }

    /// Returns the keys of the objects that the latest check did not find listed.
    pub(crate) fn orphans(&self) -> BTreeSet<String> {
        let stored = self.bucket.store.keys().into_iter();
        stored.filter(|key| self.listing.keys.binary_search(key).is_err()).collect()
    }

    fn download(&self, partition: &ListedPartition, object: &ListedObject) -> NewObject {
        let key = object.key.clone();
        let stored = self.bucket.store.get(&key, None).unwrap().unwrap();
        let bytes = stored.bytes.slice(..usize::try_from(object.bytes).unwrap());
        let batches = Batches::parse(bytes, 1 << 30).unwrap_or_else(|error| panic!("{key} is corrupt: {error}"));
        let mut previous_end = Offset(0);
        for batch in &batches {
            let header = batch.header();
            let is_in_place = header.base_offset() >= previous_end && object.offsets.contains(&header.last_offset());
            assert!(is_in_place, "{object:?} has {header:?} after offset {previous_end}");
            previous_end = header.next_offset();
        }
        let offsets = object.offsets.clone();
        NewObject { key, partition: partition.name.clone(), topic_id: partition.topic_id, offsets, batches }
    }
}

fn assert_contiguous(partition: &ListedPartition) {
    let mut next = partition.offsets.start;
    for (index, object) in partition.objects.iter().enumerate() {
        let follows = if index == 0 { object.offsets.contains(&next) } else { object.offsets.start == next };
        assert!(follows, "a manifest has a gap or an overlap at offset {next}: {partition:?}");
        next = object.offsets.end;
    }
    assert_eq!(next, partition.offsets.end, "a manifest does not end with its last object: {partition:?}");
}
