//! Finds a client's quota, and measures the client's traffic on this node (KIP-13, KIP-55).
//!
//! The clients that share a quota fill one leaky bucket, which drains at the quota's rate. A client that overfills it
//! gets its response at once, along with a throttle time. Its connection starts no other request during that time
//! (KIP-219).
//!
//! With a quota of 1 MB/s, the bucket holds 10 MB. A client that sends 13 MB at once is throttled for 3 seconds.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::num::NonZeroU64;
use std::time::Duration;

use crate::clock::{Clock, MonotonicTime};
use crate::metadata::state_machine::{SettingName, Settings};
use crate::runtime::throttle::Throttle;
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;

/// A bucket holds the traffic of this period. Kafka averages the rate over the same time by default.
const BURST: Duration = Duration::from_secs(10);
/// With this many buckets, further clients of a default quota share one bucket for each user.
const MAX_BUCKETS: usize = 10_000;
/// The shortest time between two searches for empty buckets.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The traffic that a quota limits.
#[derive(Clone, Copy, Hash)]
pub(in crate::wire) enum QuotaType {
    Produce,
    Fetch,
}

impl QuotaType {
    pub(in crate::wire) const ALL: [Self; 2] = [Self::Produce, Self::Fetch];

    pub(in crate::wire) const fn setting(self) -> SettingName {
        match self {
            Self::Produce => SettingName("producer_byte_rate"),
            Self::Fetch => SettingName("consumer_byte_rate"),
        }
    }
}

/// The clients for which a quota is set.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::wire) struct Entity<'a> {
    pub(in crate::wire) user: Selector<'a>,
    pub(in crate::wire) client_id: Selector<'a>,
}

impl<'a> Entity<'a> {
    /// Returns the entity's name in the metadata, which is the user followed by the client id. Each is a length, a
    /// colon and a name, or `*:` for the default, or `:` if absent. For example, `3:ann*:` is user `ann` with the
    /// default client id.
    pub(in crate::wire) fn encode(self) -> String {
        self.user.encode() + &self.client_id.encode()
    }

    pub(in crate::wire) fn decode(text: &'a str) -> Option<Self> {
        let (user, rest) = Selector::decode(text)?;
        let (client_id, _) = Selector::decode(rest)?;
        Some(Self { user, client_id })
    }

    fn bucket_id(self, quota_type: QuotaType) -> BucketId {
        let mut hasher = DefaultHasher::new();
        (quota_type, self).hash(&mut hasher);
        BucketId(hasher.finish())
    }
}

/// The users, or the client ids, of an [`Entity`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(in crate::wire) enum Selector<'a> {
    Named(&'a str),
    /// Every name, each with a bucket of its own.
    Default,
    /// Every name, all with the same bucket.
    Absent,
}

impl<'a> Selector<'a> {
    /// Returns the selectors that match `name`, in order of precedence.
    const fn matching(name: &'a str) -> [Self; 3] {
        [Self::Named(name), Self::Default, Self::Absent]
    }

    /// Replaces the default with `name`.
    const fn resolve(self, name: &'a str) -> Self {
        match self {
            Self::Default => Self::Named(name),
            other => other,
        }
    }

    fn encode(self) -> String {
        match self {
            Self::Named(name) => format!("{}:{name}", name.len()),
            Self::Default => "*:".to_owned(),
            Self::Absent => ":".to_owned(),
        }
    }

    /// Returns the selector at the start of `text`, and the rest.
    fn decode(text: &'a str) -> Option<(Self, &'a str)> {
        match text.split_once(':')? {
            ("", rest) => Some((Self::Absent, rest)),
            ("*", rest) => Some((Self::Default, rest)),
            (length, rest) => {
                let (name, rest) = rest.split_at_checked(length.parse().ok()?)?;
                Some((Self::Named(name), rest))
            }
        }
    }
}

/// The quota that applies to one client.
#[derive(Clone, Copy)]
pub(in crate::wire) struct Quota {
    bytes_per_second: NonZeroU64,
    bucket: BucketId,
    /// The bucket to use if `bucket` does not exist, and there are already [`MAX_BUCKETS`].
    overflow_bucket: BucketId,
}

impl Quota {
    /// Returns the quota of the most specific entity that matches the client.
    pub(super) fn find(settings: &Settings, quota_type: QuotaType, principal: &str, client: &str) -> Option<Self> {
        let name = quota_type.setting();
        // Usually there are no settings at all. Testing for that first saves an allocation.
        let has_no_quotas = settings.entries().is_empty() || settings.entities(name).next().is_none();
        if has_no_quotas {
            return None;
        }
        for user in Selector::matching(principal) {
            for client_id in Selector::matching(client) {
                let entity = Entity { user, client_id };
                let Some(rate) = settings.get(name, &entity.encode()) else { continue };
                let resolved = Entity { user: user.resolve(principal), client_id: client_id.resolve(client) };
                return Some(Self {
                    bytes_per_second: rate.parse().ok()?,
                    bucket: resolved.bucket_id(quota_type),
                    overflow_bucket: Entity { user: Selector::Named(principal), client_id }.bucket_id(quota_type),
                });
            }
        }
        None
    }

    /// Returns the number of bytes that a client can transfer after a pause without being throttled.
    pub(in crate::wire) fn burst_bytes(self) -> usize {
        self.bytes_per_second.get().saturating_mul(BURST.as_secs()).try_into().unwrap_or(usize::MAX)
    }
}

/// The recent traffic of a server's clients.
#[derive(Default)]
pub(in crate::wire) struct QuotaUsage(Mutex<Buckets>);

impl QuotaUsage {
    /// Counts `bytes`, and returns the time until the client is within its quota again.
    pub(super) fn record(&self, quota: Quota, bytes: usize, clock: &dyn Clock) -> Duration {
        let mut buckets = self.0.lock();
        // Read the clock under the lock, so that a bucket's time never moves backwards.
        let now = clock.monotonic();
        buckets.remove_empty(now);
        let bucket = buckets.find_or_create(quota);
        if bytes > 0 {
            bucket.throttle.record(bytes as u64, quota.bytes_per_second, now);
        }
        bucket.empty_at = bucket.throttle.empty_at(quota.bytes_per_second);
        // A bucket that is exactly full takes `BURST` to drain. Any longer time is due to the excess.
        let drain_time = bucket.empty_at.since(now);
        drain_time.saturating_sub(BURST)
    }
}

/// A hash, so that the size of a bucket does not depend on names that clients choose.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct BucketId(u64);

#[derive(Default)]
struct Bucket {
    throttle: Throttle,
    empty_at: MonotonicTime,
}

#[derive(Default)]
struct Buckets {
    by_id: SortedMap<BucketId, Bucket>,
    next_sweep: MonotonicTime,
}

impl Buckets {
    fn remove_empty(&mut self, now: MonotonicTime) {
        if now >= self.next_sweep {
            self.by_id.retain(|_, bucket| bucket.empty_at > now);
            self.next_sweep = now.after(SWEEP_INTERVAL);
        }
    }

    fn find_or_create(&mut self, quota: Quota) -> &mut Bucket {
        let fits = self.by_id.len() < MAX_BUCKETS || self.by_id.contains_key(&quota.bucket);
        let id = if fits { quota.bucket } else { quota.overflow_bucket };
        self.by_id.entry(id).or_default()
    }
}
