//! Tiered storage, which a third of the seeds use.

pub(crate) mod actors;
pub(crate) mod ending;
pub(crate) mod model;
pub(crate) mod plan;
pub(crate) mod scenarios;

/// Events that must occur within `MIN_SEEDS_FOR_COMMON_EVENTS` seeds.
pub(crate) const COMMON_EVENTS: &[&str] = &["uploads", "downloads", "failed store requests", "restores"];

/// Events that must occur if at least 500 seeds run.
pub(crate) const RARE_EVENTS: &[&str] = &[
    "denied store requests",
    "lost store replies",
    "late store requests",
    "short store reads",
    "manifest pages",
    "object deletions",
    "restarts from the tier",
    "tiers disabled",
    "runs that need the daily sweep",
    "unclean elections of tiered partitions",
    "stale leaders that reach the store",
];
