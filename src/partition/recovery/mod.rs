//! Loads a partition from disk, and recovers it after a crash.
//!
//! `src/guide/design/durability_and_recovery.md` explains the design.

pub(super) mod expected_log;
pub(super) mod integrity_check;
pub(super) mod journal_replay;
pub(super) mod leftover_files;
pub(super) mod loader;
pub(super) mod merged_segments;
mod missing_epochs;
pub(super) mod producer_replay;
pub(super) mod replay;
pub(super) mod report;
pub(super) mod saved_tails;
pub(super) mod segment_split;
mod stale_journal_entries;
pub(super) mod stale_segments;
pub(super) mod stale_txn_indexes;
pub(super) mod unsynced_tail;
