//! Tests that need both a simulated cluster and the library's internals.

mod group_coordinator;
mod stored_defaults;
