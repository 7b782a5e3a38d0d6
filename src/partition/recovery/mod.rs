//! Loads a partition from disk, and recovers it after a crash.
//!
//! | Module | Job |
//! |---|---|
//! | `loader` | runs the steps below in order |
//! | `finish` | completes the operations that were interrupted |
//! | `survey`, `scan` | describe the files and the batches as plain values |
//! | `plan` | decides what to do, without I/O; its tables list the cases of all steps |
//! | `apply` | executes the plan |
//!
//! `src/guide/design/durability_and_recovery.md` explains the design.

mod apply;
pub(super) mod expected_log;
mod finish;
pub(super) mod journal_replay;
pub(super) mod leftover_files;
pub(super) mod loader;
pub(super) mod merged_segments;
mod missing_epochs;
mod plan;
pub(super) mod producer_replay;
pub(super) mod report;
pub(super) mod saved_tails;
mod scan;
mod segment_checks;
mod segment_opener;
mod segment_removal;
pub(super) mod segment_split;
mod stale_journal_entries;
pub(super) mod stale_segments;
pub(super) mod stale_txn_indexes;
mod survey;
pub(super) mod unsynced_tail;
