//! A partition's side of tiered storage.

pub(super) mod api;
pub(super) mod upload;
