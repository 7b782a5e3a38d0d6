//! Small building blocks that know nothing about logs.

pub(crate) mod backoff;
pub(crate) mod collections;
pub(crate) mod field_reader;
pub(crate) mod invariant;
pub(crate) mod memory_budget;
pub(crate) mod metrics;
pub(crate) mod mutants;
#[cfg(test)]
pub(crate) mod pinned_bytes;
pub(crate) mod random;
pub(crate) mod size_class;
pub(crate) mod sync;
pub(crate) mod trace;

#[cfg(test)]
#[path = "../../tests/support/counts.rs"]
pub(crate) mod counts;
#[cfg(test)]
pub(crate) use counts::fault_stride;
