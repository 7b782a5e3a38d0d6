//! The state of a partition's idempotent and transactional producers (KIP-98).

pub(super) mod snapshot_codec;
pub(super) mod snapshot_files;
pub(super) mod state;
pub(super) mod state_manager;
pub(super) mod transactions;
pub(super) mod txn_index_checksums;
