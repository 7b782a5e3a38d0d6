//! Small building blocks that know nothing about logs.

pub(crate) mod collections;
pub(crate) mod field_reader;
pub(crate) mod metrics;
pub(crate) mod mutants;
pub(crate) mod random;
pub(crate) mod sort;
pub(crate) mod sync;
pub(crate) mod trace;
