//! Limits the state that each user makes the log keep: topics, groups, producers and so on.
//!
//! Kafka's records name no owner, so the server remembers which [`Item`]s each user has created or enlarged since it
//! started. A *user* is a principal here, so all anonymous clients are one user. Sizes are estimated bytes of memory.
//!
//! Before a request stores anything, it *reserves* the most that it can store, by adding that to its user's
//! [`Account`]. Nothing is subtracted when the request fails, or when state is deleted or expires, so the account
//! overestimates. Whenever it has doubled or seems full, it is *measured*: its total is computed anew from the current
//! size of each item. A request that stores nothing new is never refused.
//!
//! Suppose that the limit is 10 MiB, and that a user creates 8 MiB of topics and deletes them. The account still has
//! 8 MiB. A later request for 4 MiB does not seem to fit, so the account is measured. It drops to almost zero, and the
//! request is accepted.

use std::sync::Arc;
use std::time::Duration;

use super::time_limit::MAX_TIMEOUT;
use crate::clock::MonotonicTime;
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::node::Node;
use crate::transaction::state_machine::MAX_TRANSACTION_TIMEOUT;
use crate::types::{ProducerId, TopicId};
use crate::util::collections::SortedMap;
use crate::util::sync::Mutex;
use crate::util::trace;
use crate::wire::codes;

/// The estimated memory of one partition.
const PARTITION_BYTES: usize = 8 << 10;
/// The size of the settings of a topic that [`PARTITION_BYTES`] includes.
const FREE_SETTINGS_BYTES: usize = 1 << 10;
/// The estimated memory of one segment.
pub(in crate::wire) const SEGMENT_BYTES: usize = 1 << 10;
/// The size on disk up to which a segment counts. The disk itself limits the number of larger segments.
pub(in crate::wire) const MAX_SMALL_SEGMENT_BYTES: u64 = 64 << 10;
/// The number of times that a string counts, because indexes, records and responses repeat it.
const COPIES: usize = 4;
/// A smaller account is measured only if it is full.
const MIN_MEASURED_BYTES: usize = 1 << 20;
/// The shortest time between two measurements of an account that has hardly changed.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The time for which an item counts although it does not exist, because its request may yet create it.
const CREATION_TIME: Duration = Duration::from_secs(120);
const _: () = assert!(CREATION_TIME.as_millis() > MAX_TIMEOUT.as_millis(), "a slow request could evade the limits");
/// The time for which offsets count that this node cannot measure.
const REMOTE_OFFSETS_TIME: Duration = Duration::from_hours(24);

/// The accounts of a server's users.
pub(in crate::wire) struct UserState {
    max_bytes: usize,
    accounts: Mutex<SortedMap<(Kind, String), SharedAccount>>,
}

type SharedAccount = Arc<Mutex<Account>>;

impl UserState {
    pub(in crate::wire) fn new(max_bytes: usize) -> Self {
        Self { max_bytes, accounts: Mutex::default() }
    }

    /// Counts `item` for `user` unless it already counts, and `growth` bytes in addition. Fails if that does not fit.
    pub(super) fn reserve(&self, node: &Node, user: &str, item: Item, growth: usize) -> Result<()> {
        let kind = item.kind();
        // Members have a lower limit for two reasons. They cost time, because the coordinator's timers visit each one.
        // Also, a coordinator has only 64 MiB for the classic groups of all users.
        let limit = if kind == Kind::Members { self.max_bytes / 4 } else { self.max_bytes };
        let account = self.account(user, kind);
        let mut account = account.lock();
        let now = node.clock().monotonic();
        let should_measure = account.should_measure(account.bytes_with(&item, growth), limit, now);
        if should_measure {
            account.measure(node, now);
        }
        let bytes = account.bytes_with(&item, growth);
        // A measurement can leave the account above its limit. Even then, accept a request that adds nothing.
        if bytes > limit && bytes > account.bytes {
            drop(account);
            let reason = format!("the {} of user {user:?} would exceed their limit of {limit} bytes", kind.name());
            // Measurements are rare, so this limits the rate of the warnings.
            if should_measure {
                trace::warn!(node.env(), "{reason}; delete some, or raise `max_state_bytes`");
            }
            return Err(codes::with_message(&kind.error(), reason));
        }
        account.bytes = bytes;
        account.items.insert(item, now);
        Ok(())
    }

    /// Stops counting `item` from the next measurement on.
    pub(in crate::wire) fn release(&self, user: &str, item: &Item) {
        self.account(user, item.kind()).lock().items.remove(item);
    }

    fn account(&self, user: &str, kind: Kind) -> SharedAccount {
        Arc::clone(self.accounts.lock().entry((kind, user.to_owned())).or_default())
    }
}

/// One user's state of one kind.
#[derive(Default)]
struct Account {
    /// The time of each item's latest reservation.
    items: SortedMap<Item, MonotonicTime>,
    /// The sum of `measured_bytes` and all later reservations.
    bytes: usize,
    measured_bytes: usize,
    next_measurement: MonotonicTime,
}

impl Account {
    /// Returns the total that the account would have after reserving `item` and `growth`.
    fn bytes_with(&self, item: &Item, growth: usize) -> usize {
        let added = if self.items.contains_key(item) { 0 } else { item.base_bytes() };
        self.bytes.saturating_add(added).saturating_add(growth)
    }

    /// Returns `true` if the account must be measured before it grows to `wanted_bytes`.
    ///
    /// Measuring visits every item. A full account is therefore measured at most once per [`MEASURE_INTERVAL`], unless
    /// a sixteenth of the limit was reserved in between. Any other account is measured when it has doubled.
    fn should_measure(&self, wanted_bytes: usize, limit: usize, now: MonotonicTime) -> bool {
        let unmeasured_bytes = self.bytes - self.measured_bytes;
        if wanted_bytes > limit {
            now >= self.next_measurement || unmeasured_bytes > limit / 16
        } else {
            unmeasured_bytes > self.measured_bytes.max(MIN_MEASURED_BYTES)
        }
    }

    /// Computes the total anew, and forgets the items that still do not exist after [`CREATION_TIME`].
    fn measure(&mut self, node: &Node, now: MonotonicTime) {
        self.bytes = 0;
        for (item, reserved_at) in std::mem::take(&mut self.items) {
            let age = now.since(reserved_at);
            let content_bytes = match item.content_bytes(node, age) {
                Some(bytes) => bytes,
                // The item's request may yet create it.
                None if age < CREATION_TIME => 0,
                None => continue,
            };
            self.bytes += item.base_bytes() + content_bytes;
            self.items.insert(item, reserved_at);
        }
        self.measured_bytes = self.bytes;
        self.next_measurement = node.clock().monotonic().after(MEASURE_INTERVAL);
    }
}

/// Something that the log keeps after the request that created it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::wire) enum Item {
    Topic(String),
    /// The growth of a topic by a command that the controller may yet apply. `id` tells equal commands apart.
    TopicChange {
        id: u64,
        bytes: usize,
    },
    /// The small segments of a partition. Settings and timestamps can start a segment for every batch.
    Segments(TopicId, u32),
    /// The small segments of a partition that has no replica on this node, as its leader has reported them.
    RemoteSegments {
        topic: TopicId,
        index: u32,
        count: usize,
    },
    /// The offsets of a group whose coordinator may be another node.
    RemoteOffsets {
        group: String,
        bytes: usize,
    },
    /// The offsets of a group.
    Offsets(String),
    /// The members of a group, with their assignments.
    Members(String),
    TransactionalId(String),
    /// The state of a producer in a partition, and that partition's entry in the producer's transaction.
    Producer(TopicId, u32, ProducerId),
}

impl Item {
    const fn kind(&self) -> Kind {
        match self {
            Self::Topic(_) | Self::TopicChange { .. } => Kind::Topics,
            Self::Segments(..) | Self::RemoteSegments { .. } => Kind::Segments,
            Self::Offsets(_) | Self::RemoteOffsets { .. } => Kind::Offsets,
            Self::Members(_) => Kind::Members,
            Self::TransactionalId(_) => Kind::TransactionalIds,
            Self::Producer(..) => Kind::Producers,
        }
    }

    /// Returns the part of the size that cannot change.
    const fn base_bytes(&self) -> usize {
        match self {
            Self::Offsets(group) | Self::Members(group) => 1024 + COPIES * group.len(),
            Self::Topic(name) | Self::TransactionalId(name) => 256 + COPIES * name.len(),
            Self::Segments(..) | Self::Producer(..) => 256,
            Self::TopicChange { bytes, .. } => *bytes,
            Self::RemoteSegments { count, .. } => SEGMENT_BYTES.saturating_mul(*count),
            Self::RemoteOffsets { group, bytes } => 1024 + COPIES * group.len() + *bytes,
        }
    }

    /// Returns the part of the size that can change, or `None` if this node cannot find the item. `Some(0)` thus means
    /// that the item still counts, with only its base size. `age` is the time since the item's latest reservation.
    fn content_bytes(&self, node: &Node, age: Duration) -> Option<usize> {
        let groups = node.groups().local_coordinator().for_clients();
        match self {
            Self::Topic(name) => Some(topic_bytes(&node.metadata().image().topic(name)?.config)),
            // These cannot be looked up, so they count only for `CREATION_TIME`.
            Self::TopicChange { .. } | Self::RemoteSegments { .. } => None,
            Self::RemoteOffsets { .. } => (age < REMOTE_OFFSETS_TIME).then_some(0),
            Self::Segments(topic, index) => {
                let topic = node.local_topics().get_by_id(*topic).ok()?;
                let state = topic.replica(*index).ok()?.partition().log_state();
                let small_segments = state.sealed_segment_sizes().filter(|size| *size <= MAX_SMALL_SEGMENT_BYTES);
                Some(SEGMENT_BYTES * small_segments.count())
            }
            Self::Offsets(group) => groups.inspect(group, |shard| shard.offsets_bytes(group)),
            Self::Members(group) => groups.inspect(group, |shard| shard.members_bytes(group)),
            Self::TransactionalId(id) => matches!(node.txn_client().admin().describe(id), Ok(Some(_))).then_some(0),
            Self::Producer(topic, index, producer) => {
                let topic = node.local_topics().get_by_id(*topic).ok()?;
                let has_state = match topic.replica(*index) {
                    Ok(replica) => replica.partition().has_producer(*producer),
                    // This node has no replica to ask, so assume that the state exists until it would expire.
                    Err(_) => age < topic.config.partition.producer_id_expiration,
                };
                // A transaction can add a partition without writing to it. The partition then gets the producer's state
                // only from the marker that ends the transaction, so count the item for as long as that can take.
                let may_get_marker = age < MAX_TRANSACTION_TIMEOUT + CREATION_TIME;
                (has_state || may_get_marker).then_some(0)
            }
        }
    }
}

/// The items that share a limit. Each kind has its own, so that a user who reaches one can still do everything else.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Topics,
    Segments,
    Offsets,
    Members,
    TransactionalIds,
    Producers,
}

impl Kind {
    const fn name(self) -> &'static str {
        match self {
            Self::Topics => "topics",
            Self::Segments => "small segments",
            Self::Offsets => "committed offsets",
            Self::Members => "group members",
            Self::TransactionalIds => "transactional ids",
            Self::Producers => "producer ids",
        }
    }

    const fn error(self) -> Error {
        match self {
            Self::Offsets => codes::INVALID_COMMIT_OFFSET_SIZE,
            Self::Members => codes::GROUP_MAX_SIZE_REACHED,
            _ => codes::POLICY_VIOLATION,
        }
    }
}

pub(in crate::wire) fn topic_bytes(config: &TopicConfig) -> usize {
    let settings_bytes: usize = config.overrides().iter().map(|(name, value)| name.len() + value.len()).sum();
    let partitions_bytes = PARTITION_BYTES.saturating_mul(config.partitions as usize);
    partitions_bytes.saturating_add(COPIES * settings_bytes.saturating_sub(FREE_SETTINGS_BYTES))
}
