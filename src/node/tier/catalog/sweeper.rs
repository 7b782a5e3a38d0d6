//! Deletes the objects of the tiers that the catalog lists as deleted.
//!
//! A *tier* is the set of objects that one topic has uploaded, and the *catalog* is the bucket's list of topics. A
//! stale leader or a late request can add objects to a deleted tier. The tier is therefore *swept* (listed and emptied)
//! at growing intervals, and leaves the catalog only when it has been empty for a day.
//!
//! The sweeper also reports, once, the objects that belong to no tier in the catalog. It does not delete those.

use std::time::Duration;

use super::CatalogClient;
use crate::clock::{ClockReading, MonotonicTime};
use crate::directory::tier::remote::Remote;
use crate::directory::tier::trigger::Trigger;
use crate::error::{Result, TierProblem};
use crate::runtime::background_errors::report_error;
use crate::tiering::bucket::{Replacement, Stored};
use crate::tiering::format::{CATALOG_KEY, Catalog, DeletedTier, PROBE_KEY, tier_prefix};
use crate::tiering::retries::StoreBackoff;
use crate::types::{TierId, Timestamp};
use crate::util::collections::{SortedMap, SortedSet};

const MIN_INTERVAL: Duration = Duration::from_secs(1);
const MAX_INTERVAL: Duration = Duration::from_secs(60 * 60);
/// The time for which a tier must stay empty.
const QUIET_PERIOD: Duration = Duration::from_secs(24 * 60 * 60);
/// The time for which each controller watches a tier. It is short, because the controller changes with every deploy.
const MIN_WATCH_TIME: Duration = Duration::from_secs(10 * 60);
const MAX_REPORTED_PREFIXES: usize = 10;

/// Runs until the future is dropped. Sends no request before the first trigger.
pub(super) async fn run(client: CatalogClient<'_>, trigger: &Trigger) {
    let executor = client.gate.remote.executor();
    let mut sweeper = Sweeper { client, schedules: SortedMap::new(), has_listed_prefixes: false };
    loop {
        let requested = trigger.wait();
        match sweeper.schedules.values().map(|schedule| schedule.next_sweep).min() {
            Some(deadline) => {
                executor.timeout_at(deadline, requested).await;
            }
            None => requested.await,
        }
        let mut backoff = StoreBackoff::default();
        while let Err(error) = sweeper.run_round().await {
            client.back_off("remove deleted topics from the object store", &error, &mut backoff).await;
        }
    }
}

struct Sweeper<'a> {
    client: CatalogClient<'a>,
    schedules: SortedMap<TierId, Schedule>,
    has_listed_prefixes: bool,
}

impl Sweeper<'_> {
    async fn run_round(&mut self) -> Result<()> {
        self.client.gate.wait_until_writable().await?;
        loop {
            let Some(Stored { value: mut catalog, version }) = self.client.load().await? else { return Ok(()) };
            let mut remaining = Vec::new();
            let mut first_error = None;
            for tier in &catalog.deleted {
                match self.sweep_if_due(tier).await {
                    Ok(entry) => remaining.extend(entry),
                    // The other tiers do not wait for this one.
                    Err(error) => {
                        remaining.push(*tier);
                        first_error.get_or_insert(error);
                    }
                }
            }
            if remaining != catalog.deleted {
                catalog.deleted = remaining;
                let replacement = self.client.replace(catalog.clone(), Some(version)).await?;
                if let Replacement::Conflict(_) = replacement {
                    continue;
                }
            }
            self.schedules.retain(|id, _| catalog.deleted.iter().any(|tier| tier.id == *id));
            if let Some(error) = first_error {
                return Err(error);
            }
            return self.report_unknown_prefixes_once(&catalog).await;
        }
    }

    /// Returns the tier's new entry in the catalog, or `None` if it needs no more sweeps.
    async fn sweep_if_due(&mut self, tier: &DeletedTier) -> Result<Option<DeletedTier>> {
        let remote = &self.client.gate.remote;
        let now = remote.env().now();
        let schedule = self.schedules.entry(tier.id).or_insert(Schedule::new(now, tier.empty_since));
        if schedule.next_sweep <= now.monotonic {
            delete_objects(remote, tier.id, schedule).await?;
            if schedule.ends_at <= now.monotonic {
                return Ok(None);
            }
            schedule.advance(remote.executor().now());
        }
        Ok(Some(DeletedTier { id: tier.id, empty_since: Some(schedule.empty_since) }))
    }

    async fn report_unknown_prefixes_once(&mut self, catalog: &Catalog) -> Result<()> {
        if self.has_listed_prefixes {
            return Ok(());
        }
        let remote = &self.client.gate.remote;
        let mut unknown = find_unknown_prefixes(remote, &known_prefixes(catalog)).await?;
        // A topic may have been created during the listing.
        if !unknown.is_empty()
            && let Some(latest) = self.client.load().await?
        {
            let known = known_prefixes(&latest.value);
            unknown.retain(|prefix| !known.contains(prefix));
        }
        for prefix in &unknown {
            let detail = "this log does not know these objects, and leaves them alone";
            let error = remote.bucket.raise(prefix, TierProblem::OtherLog, detail);
            report_error!(remote.env(), &error, "failed to account for all objects");
        }
        self.has_listed_prefixes = true;
        Ok(())
    }
}

/// Deletes the objects of a tier until a listing finds none. Every listing that finds an object restarts `schedule`,
/// because the tier must then stay empty for another [`QUIET_PERIOD`].
async fn delete_objects(remote: &Remote, tier: TierId, schedule: &mut Schedule) -> Result<()> {
    let mut just_deleted = Vec::new();
    loop {
        let prefix = tier_prefix(tier);
        let keys = remote.call_with(&remote.retrying_bucket, move |bucket| bucket.list(&prefix, None)).await?;
        if keys.is_empty() {
            return Ok(());
        }
        *schedule = Schedule::new(remote.env().now(), /* empty_since */ None);
        if keys == just_deleted {
            let detail = "the store still lists this object after its deletion";
            return Err(remote.bucket.raise(&keys[0], TierProblem::Unavailable, detail));
        }
        just_deleted.clone_from(&keys);
        remote.call_with(&remote.retrying_bucket, move |bucket| bucket.delete(&keys)).await?;
    }
}

/// The remaining sweeps of one tier. They follow the monotonic clock.
struct Schedule {
    empty_since: Timestamp,
    interval: Duration,
    next_sweep: MonotonicTime,
    ends_at: MonotonicTime,
}

impl Schedule {
    /// `empty_since` is what an earlier controller has recorded. Either wall clock may be wrong, so this controller
    /// watches the tier for at least [`MIN_WATCH_TIME`] itself. A tier that has been empty for 20 hours is watched for
    /// 4 more hours, and one that has been empty for 30 hours is watched for 10 minutes.
    fn new(now: ClockReading, empty_since: Option<Timestamp>) -> Self {
        let empty_since = empty_since.unwrap_or(now.wall).min(now.wall);
        let elapsed = Duration::from_millis(now.wall.0.abs_diff(empty_since.0));
        let remaining = QUIET_PERIOD.saturating_sub(elapsed).max(MIN_WATCH_TIME);
        Self { empty_since, interval: MIN_INTERVAL, next_sweep: now.monotonic, ends_at: now.monotonic.after(remaining) }
    }

    fn advance(&mut self, now: MonotonicTime) {
        self.next_sweep = now.after(self.interval).min(self.ends_at);
        self.interval = (self.interval * 2).min(MAX_INTERVAL);
    }
}

/// Returns the keys and prefixes that may exist at the top level of the bucket.
fn known_prefixes(catalog: &Catalog) -> SortedSet<String> {
    let mut known = SortedSet::new();
    known.extend([CATALOG_KEY, PROBE_KEY].map(str::to_owned));
    known.extend(catalog.topics.iter().filter_map(|topic| topic.tier).map(tier_prefix));
    known.extend(catalog.deleted.iter().map(|tier| tier_prefix(tier.id)));
    known
}

/// Lists the top level of the bucket, with at most one request for each prefix.
async fn find_unknown_prefixes(remote: &Remote, known: &SortedSet<String>) -> Result<SortedSet<String>> {
    let mut unknown = SortedSet::new();
    let mut after: Option<String> = None;
    while unknown.len() < MAX_REPORTED_PREFIXES {
        let keys =
            remote.call_with(&remote.retrying_bucket, move |bucket| bucket.list_any("", after.as_deref())).await?;
        for key in &keys {
            let prefix = key.split_inclusive('/').next().unwrap_or_default().to_owned();
            // A client lists the folder `TIER/` of a web console as `TIER`.
            let is_known = known.contains(&prefix) || known.contains(&format!("{prefix}/"));
            if !is_known && unknown.len() < MAX_REPORTED_PREFIXES {
                unknown.insert(prefix);
            }
        }
        let Some(last) = keys.last() else { break };
        after = match last.split_once('/') {
            // The character `0` follows `/`, so this skips the rest of the prefix.
            Some((name, _)) => Some(format!("{name}0")),
            None => Some(last.clone()),
        };
    }
    Ok(unknown)
}
