//! A bucket that can be damaged, and that records which node has received a response that shows the damage.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::{fmt, io};

use bytes::Bytes;
use fastrand::Rng;
use parking_lot::Mutex;
use taffrail::storage::MemoryStorage;
use taffrail::tiering::{MemoryObjectStore, Object, ObjectStore, PutCondition, PutOutcome, StoreMethod};

use super::census::Census;
use super::formats::{Records, prefix_of};
use super::plan::{Fault, Objects, Topic};
use crate::trace;

pub(super) const METADATA: &str = "metadata";

pub(super) type Contents = BTreeMap<String, Bytes>;

/// A running node has received a damaged object, or has learned that it is missing.
#[derive(Clone, Debug)]
pub(super) struct Sighting {
    pub(super) node: u32,
    pub(super) key: String,
    /// The records in the node's segments at that moment.
    pub(super) local: Records,
}

/// Clones share everything.
#[derive(Clone)]
pub(super) struct Store {
    topic: Topic,
    inner: Arc<MemoryObjectStore>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// What the bucket would contain without damage.
    intact: Contents,
    /// The damaged objects whose loss an operator has accepted, and which therefore stay as they are.
    given_up: Vec<String>,
    /// The latest write to each key, even if the object was deleted later.
    written: Contents,
    /// The prefixes that the topic has had, with the latest at the end.
    prefixes: Vec<String>,
    /// The versions of the catalog since the last takeover.
    catalogs: Vec<Bytes>,
    disks: BTreeMap<u32, MemoryStorage>,
    sightings: Vec<Sighting>,
    connection: Connection,
    first_request_after_damage: Option<StoreMethod>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Connection {
    #[default]
    Up,
    Down,
    /// Writes take effect, but time out.
    LosesReplies,
}

impl Store {
    pub(super) fn new(topic: Topic) -> Self {
        Self { topic, inner: Arc::default(), state: Arc::default() }
    }

    /// Returns the client of a node, or that of a tool.
    pub(super) fn connect(&self, node: Option<u32>) -> Arc<dyn ObjectStore> {
        Arc::new(Client { store: self.clone(), node })
    }

    /// Records that a node starts on `disk`, and has seen nothing yet.
    pub(super) fn register(&self, node: u32, disk: MemoryStorage) {
        let mut state = self.state.lock();
        state.disks.insert(node, disk);
        state.sightings.retain(|sighting| sighting.node != node);
    }

    pub(super) fn set_connection(&self, connection: Connection) {
        self.state.lock().connection = connection;
    }

    pub(super) fn is_down(&self) -> bool {
        self.state.lock().connection == Connection::Down
    }

    pub(super) fn objects(&self) -> Contents {
        self.inner.keys().into_iter().map(|key| (key.clone(), self.object(&key).unwrap())).collect()
    }

    pub(super) fn prefixes(&self) -> Vec<String> {
        self.state.lock().prefixes.clone()
    }

    pub(super) fn is_as_written(&self, key: &str, bytes: &Bytes) -> bool {
        self.state.lock().written.get(key) == Some(bytes)
    }

    /// Returns the bytes that the store has last acknowledged for `key`.
    pub(super) fn written(&self, key: &str) -> Option<Bytes> {
        self.state.lock().written.get(key).cloned()
    }

    /// Returns the keys of the objects that are missing, corrupt or outdated.
    pub(super) fn damaged_keys(&self) -> Vec<String> {
        let mut intact = self.state.lock().intact.clone();
        intact.retain(|key, bytes| key != "probe" && self.object(key).as_ref() != Some(bytes));
        intact.into_keys().collect()
    }

    /// Returns the sightings of damage that still exists.
    pub(super) fn sightings(&self) -> Vec<Sighting> {
        self.state.lock().sightings.clone()
    }

    pub(super) fn first_request_after_damage(&self) -> Option<StoreMethod> {
        self.state.lock().first_request_after_damage
    }

    pub(super) fn damage(&self, objects: Objects, fault: Fault, snapshot: &Contents, rng: &mut Rng) {
        self.state.lock().first_request_after_damage = None;
        let current = self.objects();
        let mut candidates = current.clone();
        if fault == Fault::Outdated {
            candidates.extend(snapshot.clone());
        }
        let prefix = self.prefixes().pop().unwrap_or_default();
        let is_selected = |key: &String| match objects {
            Objects::Metadata => key == METADATA,
            Objects::Probe => key == "probe",
            Objects::Manifest => key.starts_with(&prefix) && kind_of(key) == "manifest",
            Objects::Page => key.starts_with(&prefix) && kind_of(key) == "page",
            Objects::Data | Objects::AllData => key.starts_with(&prefix) && kind_of(key) == "data",
            Objects::Prefix => key.starts_with(&prefix),
            Objects::Bucket => true,
        };
        let mut keys: Vec<_> = candidates.into_keys().filter(is_selected).collect();
        if matches!(objects, Objects::Page | Objects::Data) {
            keys = Vec::from_iter(rng.choice(keys));
        }
        for key in &keys {
            let bytes = match fault {
                Fault::Missing => None,
                Fault::Outdated => snapshot.get(key).cloned(),
                Fault::Shortened => Some(current[key].slice(..current[key].len() * rng.usize(..8) / 8)),
                Fault::Flipped => {
                    let mut bytes = current[key].to_vec();
                    if let Some(byte) = rng.choice(&mut bytes) {
                        *byte ^= 1;
                    }
                    Some(bytes.into())
                }
                Fault::Misplaced => {
                    let other = current.iter().find(|(other, _)| *other != key && kind_of(other) == kind_of(key));
                    other.map(|(_, bytes)| bytes.clone())
                }
            };
            trace(format_args!("    {key} is {fault:?}"));
            self.set_object(key, bytes);
        }
    }

    pub(super) fn give_up_damaged_objects(&self) {
        let keys = self.damaged_keys();
        let mut state = self.state.lock();
        state.given_up = keys;
        state.sightings.clear();
    }

    pub(super) fn recover_objects(&self) {
        let mut state = self.state.lock();
        for (key, bytes) in state.intact.iter().filter(|(key, _)| !state.given_up.contains(key)) {
            self.set_object(key, Some(bytes.clone()));
        }
        state.sightings.clear();
    }

    pub(super) fn object(&self, key: &str) -> Option<Bytes> {
        self.inner.get(key, None).unwrap().map(|object| object.bytes)
    }

    fn set_object(&self, key: &str, bytes: Option<Bytes>) {
        match bytes {
            _ if self.object(key) == bytes => {}
            Some(bytes) => drop(self.inner.put(key, &[bytes], &PutCondition::Always).unwrap()),
            None => self.inner.delete(&[key.to_owned()]).unwrap(),
        }
    }
}

pub(super) fn kind_of(key: &str) -> &str {
    key.rsplit(['/', '.']).next().unwrap()
}

struct Client {
    store: Store,
    node: Option<u32>,
}

impl Client {
    /// Records a request, and fails if the store is unreachable.
    fn start_request(&self, method: StoreMethod) -> io::Result<()> {
        let is_down = self.store.is_down();
        let mut state = self.store.state.lock();
        state.first_request_after_damage.get_or_insert(method);
        match self.node {
            Some(node) if is_down || state.disks.get(&node).is_some_and(MemoryStorage::is_killed) => {
                Err(io::ErrorKind::TimedOut.into())
            }
            // A tool would retry other errors in real time.
            None if is_down => Err(io::ErrorKind::PermissionDenied.into()),
            _ => Ok(()),
        }
    }

    fn note_response(&self, key: &str, range: Range<u64>, response: Option<&Bytes>) {
        let mut state = self.store.state.lock();
        let (Some(node), Some(intact)) = (self.node, state.intact.get(key)) else { return };
        let clamp = |position: u64| position.min(intact.len() as u64) as usize;
        let is_intact = response == Some(&intact.slice(clamp(range.start)..clamp(range.end)));
        let is_relevant = key == METADATA || state.prefixes.last().is_some_and(|prefix| key.starts_with(prefix));
        let is_known = state.sightings.iter().any(|sighting| sighting.node == node && sighting.key == key);
        // The catalog always follows the metadata with a delay, so an earlier one that lists the topic shows no fault.
        let lists_topic = |catalog: &Bytes| prefix_of(self.store.topic, catalog).as_ref() == state.prefixes.last();
        let may_be_delayed = response.is_some_and(|bytes| state.catalogs.contains(bytes) && lists_topic(bytes));
        if is_intact || may_be_delayed || !is_relevant || is_known {
            return;
        }
        trace(format_args!("    node {node} sees the damage of {key}"));
        let mut census = Census::default();
        census.add_disk(self.store.topic, node, &state.disks[&node]);
        state.sightings.push(Sighting {
            node,
            key: key.to_owned(),
            local: census.local.into_values().flatten().collect(),
        });
    }
}

impl ObjectStore for Client {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        self.start_request(StoreMethod::Get)?;
        let object = self.store.inner.get(key, range.clone())?;
        self.note_response(key, range.unwrap_or(0..u64::MAX), object.as_ref().map(|object| &object.bytes));
        Ok(object)
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        self.start_request(StoreMethod::Put)?;
        let outcome = self.store.inner.put(key, parts, condition)?;
        if outcome == PutOutcome::ConditionFailed {
            return Ok(outcome);
        }
        let bytes = Bytes::from(parts.concat());
        let mut state = self.store.state.lock();
        if key == METADATA
            && let Some(prefix) = prefix_of(self.store.topic, &bytes)
        {
            state.prefixes.retain(|known| *known != prefix);
            state.prefixes.push(prefix);
            if self.node.is_none() {
                state.catalogs.clear();
            }
            state.catalogs.push(bytes.clone());
        }
        if key == METADATA || state.prefixes.iter().any(|prefix| key.starts_with(prefix)) {
            trace(format_args!("    {self:?} writes {key}"));
        }
        state.intact.insert(key.to_owned(), bytes.clone());
        state.given_up.retain(|other| other != key);
        state.written.insert(key.to_owned(), bytes);
        state.sightings.retain(|sighting| sighting.key != key);
        if state.connection == Connection::LosesReplies {
            return Err(io::ErrorKind::TimedOut.into());
        }
        Ok(outcome)
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.start_request(StoreMethod::List)?;
        self.store.inner.list(prefix, after)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.start_request(StoreMethod::Delete)?;
        trace(format_args!("    {self:?} deletes {keys:?}"));
        let mut state = self.store.state.lock();
        state.intact.retain(|key, _| !keys.contains(key));
        state.sightings.retain(|sighting| !keys.contains(&sighting.key));
        self.store.inner.delete(keys)
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("bucket")
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.node {
            Some(node) => write!(f, "node {node}"),
            None => f.write_str("a tool"),
        }
    }
}
