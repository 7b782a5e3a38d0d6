//! Verifies and repairs the files of a partition that is not open.

pub(super) mod index_verifier;
pub(super) mod offline_repair;
pub(crate) mod problem;
mod producer_verifier;
pub(super) mod stored_state;
#[cfg_attr(not(feature = "tiering"), path = "stored_tier_disabled.rs")]
pub(super) mod stored_tier;
pub(super) mod verifier;
