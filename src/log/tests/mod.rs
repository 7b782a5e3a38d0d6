//! Unit tests of the lower layers that need a whole node or its clients.

mod group_coordinator;
mod producer_ids;
mod scheduler;
mod stored_defaults;
