//! Log compaction.

mod crash;
mod gaps;
mod model;
mod producer_snapshots;
mod rounds;
mod rules;
mod scheduling;
mod tables;
