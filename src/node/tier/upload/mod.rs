//! What the leader of a tiered partition does: it claims the manifest, and then runs three tasks.
//!
//! | Task | Work |
//! |---|---|
//! | `Copier` | cuts the log into data objects, and uploads them in parallel |
//! | `Committer` | adds them to the manifest in order, and removes the expired ones |
//! | `Sweeper` | deletes the objects that the manifest does not list |
//!
//! Every change to a manifest is conditional, so a leader that has been replaced can commit nothing once its successor
//! has claimed it. An object that has left the manifest, or was not in it at a later claim, never enters it again.
//! Deleting such an object is therefore safe at any time.
//!
//! `src/guide/design/tiering.md` explains the design.

pub(crate) mod claim;
pub(crate) mod committer;
pub(crate) mod copier;
pub(crate) mod draft;
mod history_check;
pub(crate) mod led_partition;
pub(crate) mod objects;
pub(crate) mod output_barrier;
pub(crate) mod resources;
pub(crate) mod sweeper;
pub(crate) mod uploader;
