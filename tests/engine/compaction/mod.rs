//! Log compaction.

mod crash;
mod model;
mod producer_snapshots;
mod rounds;
mod rules;
mod scheduling;
