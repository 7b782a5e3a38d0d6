//! A segment's offset index, time index and transaction index.

pub(super) mod active_indexes;
pub(super) mod append_only_vec;
pub(super) mod cache;
pub(super) mod check;
pub(super) mod checkpoint;
mod file;
pub(super) mod indexer;
pub(super) mod lookup_margin;
pub(super) mod offset_index;
mod resident_copy;
pub(super) mod source;
pub(super) mod sparse_index;
pub(super) mod table;
pub(super) mod time_index;
pub(super) mod txn_index;
pub(super) mod txn_index_cache;
pub(super) mod txn_index_writer;
