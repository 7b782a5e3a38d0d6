//! The events that must occur at least once over all seeds, to show that the simulation reaches them. Each string is
//! the name of a counter that the simulator increments with `Trace::count`.

/// If at least this many seeds run, each of the [`COMMON_EVENTS`] must occur.
const MIN_SEEDS_FOR_COMMON_EVENTS: u64 = 100;
const MIN_SEEDS_FOR_RARE_EVENTS: u64 = 1_000;

/// Each list of events, with a number of seeds. The events are required if at least that many seeds run.
pub(crate) const REQUIRED_EVENTS: &[(u64, &[&str])] =
    &[(MIN_SEEDS_FOR_COMMON_EVENTS, COMMON_EVENTS), (MIN_SEEDS_FOR_RARE_EVENTS, RARE_EVENTS)];

/// Like [`REQUIRED_EVENTS`], if some seeds are tiered.
pub(crate) const REQUIRED_TIER_EVENTS: &[(u64, &[&str])] =
    &[(MIN_SEEDS_FOR_COMMON_EVENTS, COMMON_TIER_EVENTS), (MIN_SEEDS_FOR_RARE_EVENTS, RARE_TIER_EVENTS)];

const RARE_TIER_EVENTS: &[&str] = &[
    "stores that ignore conditions",
    "restarts with an empty bucket",
    "restarts with another log's bucket",
    "reads of damaged objects",
    "polls failed by the store",
    "competing copies",
];

const COMMON_TIER_EVENTS: &[&str] = &[
    "uploads",
    "downloads",
    "evictions",
    "manifest pages",
    "object deletions",
    "offsets uploaded again",
    "tiers disabled",
    "store outages",
    "failed store requests",
    "denied store requests",
    "lost store replies",
    "late store requests",
    "short store reads",
    "takeovers",
    "restored group offsets",
    "read replicas that followed",
    "rolled-back directories",
];

const RARE_EVENTS: &[&str] = &[
    "transactions rejected for uncommitted input",
    "commits rejected for an unfinished record",
    "seeks past an unfinished record",
    "records dispatched by a graceful close",
    "graceful closes that timed out",
    "rebalances during a transaction",
    "in-doubt transaction commits",
    "fenced instance id errors",
    "group offset resets",
    "groups deleted",
    "consumer log truncation errors",
    "corrupt batch errors",
    "offsets topic bit flips",
    "offsets expired",
    "group size limit errors",
];

const COMMON_EVENTS: &[&str] = &[
    "idle periods",
    "starts with a clock ahead",
    "starts with a clock behind",
    "topics that expired",
    "conditional appends",
    "append conflicts",
    "power losses",
    "kills",
    "closes",
    "failed opens",
    "journal replays",
    "journal checkpoints",
    "faults",
    "durable acks",
    "non-durable acks",
    "failed deliveries",
    "records read",
    "reader out-of-range errors",
    "topics deleted",
    "partitions added",
    "retention deletions",
    "explicit record deletions",
    "deletions blocked by a pin",
    "reopened partitions",
    "transactional producers opened",
    "transactions committed",
    "transactions aborted",
    "transactions timed out",
    "producer fenced errors",
    "compactions",
    "partitions assigned",
    "partitions revoked",
    "partitions lost",
    "records read in groups",
    "offset commits",
    "async commits",
    "automatic commits",
    "transactional offset commits",
    "consumer transactions committed",
    "transactions with several polls",
    "consumers moved back by an abort",
    "records finished out of order",
    "records finished after a seek or rebalance",
    "records held back for their keys",
    "dropped records returned again",
    "switches to ordinary polls",
    "clean handovers",
    "closes with unprocessed records",
    "start offsets stored",
    "polls that reached the end",
    "rejected commits",
    "failed commits",
    "consumers dropped",
    "consumers closed",
    "consumer out-of-range errors",
    "new partitions read from the start",
];
