//! Downloads the records that have left the disk, for all partitions of a node.
//!
//! Records are downloaded in *chunks* of consecutive batches. To find a chunk, a node reads the partition's *manifest*,
//! which lists the data objects either directly or in *pages*, and then the *index* of one data object.
//!
//! | Module | Job |
//! |---|---|
//! | `downloader` | serves the partitions, and runs jobs on its threads |
//! | `queue` | decides which job runs next, and which readers to wake. Performs no I/O |
//! | `chunk_cache` | decides which chunks are in memory. Performs no I/O |
//! | `retry` | decides when to repeat a failed job, and when to report its error |
//! | `objects` | finds and downloads a chunk with blocking requests |
//! | `metadata_cache` | keeps the manifests, pages and indexes that were used last |

mod chunk_cache;
pub(crate) mod downloader;
mod metadata_cache;
mod objects;
mod queue;
mod retry;
