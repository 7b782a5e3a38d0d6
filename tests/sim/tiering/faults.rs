//! Faults of the object store: failing requests, outages, damaged objects, and stores that the log must not use.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::error::TierProblem;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::bucket::BucketListing;
use taffrail::tiering::{MemoryObjectStore, StoreFault};
use taffrail::{Error, Log, Timestamp, TopicConfig};

use super::run_until_idle;
use super::tier_model::{Connection, Damage, FaultyBucket, STORE_FAULTS};
use crate::rng::Rng;
use crate::trace::Trace;
use crate::world::World;

const MAX_DOWNLOADS: u32 = 10;

/// Decides what is wrong with the store.
pub(super) struct StoreFaults {
    rng: Rng,
    bucket: FaultyBucket,
    is_enabled: bool,
    /// Whether a fault can explain a failed read. The log may report it after the fault has ended.
    errors_allowed: bool,
    bad_store: Option<BadStore>,
}

/// A store that the log has had since it was opened, and must not write to.
enum BadStore {
    WrongBucket { store: Arc<MemoryObjectStore>, change_count: u64 },
    IgnoresConditions,
}

impl StoreFaults {
    pub(super) fn new(bucket: &FaultyBucket, seed: u64) -> Self {
        let mut rng = Rng::seeded(seed);
        let is_enabled = !rng.one_in(5);
        Self { rng, bucket: bucket.clone(), is_enabled, errors_allowed: false, bad_store: None }
    }

    /// Returns the store for a new run of the log. The faults of the right store outlast a restart.
    pub(super) fn connect(&mut self, listing: &BucketListing, trace: &mut Trace) -> Arc<Connection> {
        if self.bad_store.is_some() {
            self.clear();
        }
        if self.is_enabled && self.rng.one_in(8) {
            self.use_bad_store(listing, trace);
        }
        self.bucket.connect()
    }

    fn use_bad_store(&mut self, listing: &BucketListing, trace: &mut Trace) {
        let store = self.bucket.store();
        let event = if store.change_count() == 0 && store.delayed_count() == 0 {
            self.bucket.set_outage(Some(StoreFault::IgnoreCondition));
            self.bad_store = Some(BadStore::IgnoresConditions);
            "stores that ignore conditions"
        } else if listing.partitions.is_empty() || self.rng.one_in(2) {
            self.use_wrong_bucket(bucket_of_other_log());
            "restarts with another log's bucket"
        } else {
            // Before its first manifest, a log cannot tell that an empty bucket is the wrong one.
            self.use_wrong_bucket(Arc::default());
            "restarts with an empty bucket"
        };
        trace.log(format_args!("store fault: {event}"));
        trace.count(event);
    }

    fn use_wrong_bucket(&mut self, store: Arc<MemoryObjectStore>) {
        self.bucket.set_substitute(Some(Arc::clone(&store)));
        self.bad_store = Some(BadStore::WrongBucket { change_count: store.change_count(), store });
        self.errors_allowed = true;
    }

    /// Ends the current fault, and usually starts another one.
    pub(super) fn change(&mut self, listing: &BucketListing, trace: &mut Trace) {
        if !self.is_enabled || (self.bad_store.is_some() && self.rng.one_in(2)) {
            return;
        }
        self.clear();
        match self.rng.below(8) {
            0..=3 => {
                let one_in = self.rng.pick(&[3, 6, 20]);
                trace.log(format_args!("store fault: one in {one_in} requests fails"));
                self.bucket.set_fault_rate(one_in);
            }
            4 => {
                let fault = self.rng.pick(STORE_FAULTS);
                trace.log(format_args!("store fault: every request gets {fault:?}"));
                trace.count("store outages");
                self.bucket.set_outage(Some(fault));
            }
            5 if !listing.partitions.is_empty() => {
                let key = self.random_key(listing);
                let damage = self.rng.pick(&[Damage::Missing, Damage::FlippedBit]);
                trace.log(format_args!("store fault: {key}: {damage:?}"));
                self.bucket.set_damage(Some((key, damage)));
            }
            _ => return trace.log("store faults cleared"),
        }
        self.errors_allowed = true;
    }

    /// Returns any key but that of an empty manifest, of which `__consumer_offsets` has many.
    fn random_key(&mut self, listing: &BucketListing) -> String {
        let mut keys = listing.keys.clone();
        for partition in listing.partitions.iter().filter(|partition| partition.objects.is_empty()) {
            keys.retain(|key| *key != partition.key);
        }
        self.rng.pick(&keys)
    }

    fn clear(&mut self) {
        self.check_bad_store();
        self.bad_store = None;
        self.bucket.set_substitute(None);
        self.bucket.set_fault_rate(0);
        self.bucket.set_outage(None);
        self.bucket.set_damage(None);
    }

    fn check_bad_store(&self) {
        match &self.bad_store {
            Some(BadStore::WrongBucket { store, change_count }) => {
                assert_eq!(store.change_count(), *change_count, "the log changed a wrong bucket: {:?}", store.keys());
            }
            Some(BadStore::IgnoresConditions) => {
                let keys = self.bucket.store().keys();
                assert!(keys.iter().all(|key| key == "probe"), "a store that ignores conditions has {keys:?}");
            }
            None => {}
        }
    }
}

fn bucket_of_other_log() -> Arc<MemoryObjectStore> {
    let store = Arc::new(MemoryObjectStore::new());
    let clock = Arc::new(ManualClock::at(Timestamp(0)));
    let builder = Log::builder("other").storage(MemoryStorage::new(0).shared()).clock(clock.clone()).seed(0);
    let log = builder.object_store(store.clone()).disk_reserve_bytes(0).background_threads(false).open().unwrap();
    log.create_topic("t0", TopicConfig::new().remote_storage(true)).unwrap();
    run_until_idle(&log, &clock);
    assert!(store.keys().iter().any(|key| key == "metadata"));
    store
}

impl World {
    /// Returns whether a client's read failed because of the store. Panics if no fault explains that.
    pub(crate) fn is_injected_store_error(&self, error: &Error) -> bool {
        let Some(tier) = &self.tier else { return false };
        if let Error::Tier { location, problem: TierProblem::Unavailable, .. } = error
            && location.contains("__consumer_offsets")
            && self.model.has_corrupt_offsets()
            && self.errors_allowed
        {
            // A poll returns the error of a coordinator that waits for a download.
            return true;
        }
        let is_possible = match error {
            Error::Tier { problem, .. } => matches!(
                problem,
                TierProblem::Unavailable | TierProblem::AccessDenied | TierProblem::Missing | TierProblem::Corrupt
            ),
            Error::Corrupt { path, .. } if path.starts_with("memory:") => true,
            _ => return false,
        };
        assert!(is_possible && tier.faults.errors_allowed, "no fault of the store explains this error: {error}");
        true
    }

    /// Allows for a group coordinator that fails until it has looked up its corrupt batches in the store. In the final
    /// phase, waits for that instead.
    pub(crate) fn expect_offsets_download(&mut self) {
        if self.tier.is_none() || !self.model.has_corrupt_offsets() {
            return;
        }
        if self.trace.step > self.plan.steps {
            self.await_offsets_download();
        } else {
            self.errors_allowed = true;
        }
    }

    /// A coordinator reloads on the first request after a download, and can then find another corrupt batch.
    fn await_offsets_download(&mut self) {
        for _ in 0..MAX_DOWNLOADS {
            run_until_idle(self.log(), &self.clock);
            let mut results = self.groups.iter().map(|group| self.log().describe_group(group.name));
            if !results.any(|result| matches!(result, Err(Error::Tier { .. }))) {
                return;
            }
            self.trace.log("a group waits for a download");
            self.advance_clock(Duration::from_secs(1));
        }
        panic!("the committed offsets were not downloaded: {:?}", self.log().background_errors());
    }

    /// Repairs the store, and lets the log retry. Requests that have timed out may still arrive.
    pub(crate) fn stop_store_faults(&mut self) {
        let Some(tier) = &mut self.tier else { return };
        tier.faults.clear();
        tier.faults.is_enabled = false;
        let longest_backoff = Duration::from_secs(5);
        self.advance_clock(longest_backoff);
        run_until_idle(self.log(), &self.clock);
        self.expect_offsets_download();
        // A poll that has records leaves an error to the next poll, however much later that comes.
        for index in 0..self.readers.len() {
            self.poll_reader(index);
        }
        for group_index in 0..self.groups.len() {
            for member_index in (0..self.groups[group_index].members.len()).rev() {
                self.poll_member(group_index, member_index);
            }
        }
        self.tier.as_mut().unwrap().faults.errors_allowed = false;
        self.check_invariants();
    }
}
