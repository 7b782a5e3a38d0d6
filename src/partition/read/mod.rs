//! The read path: fetches, ranges of records and lookups.

pub(super) mod fetch;
pub(super) mod offset_location;
pub(super) mod raw_fetch;
pub(super) mod record_range;
