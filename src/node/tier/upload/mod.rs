//! What the leader of a tiered partition does.
//!
//! The *manifest* is the object that lists the partition's uploaded data objects. The leader's `Uploader` first
//! *claims* it: it increments a counter in the manifest, and so becomes its only writer. The uploader then runs three
//! tasks:
//!
//! | Task | Work |
//! |---|---|
//! | `Copier` | cuts the log into data objects, and uploads them in parallel |
//! | `Committer` | adds them to the manifest in order, and removes the expired ones |
//! | `Sweeper` | deletes the objects that the manifest does not list |
//!
//! Every write of a manifest is conditional on the version that the writer last saw. A replaced leader can therefore
//! change nothing once its successor has claimed the manifest.
//!
//! An object that has been removed from the manifest never enters it again. Nor does an object that was still unlisted
//! when a later claim was made. Deleting either kind is therefore safe at any time.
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
