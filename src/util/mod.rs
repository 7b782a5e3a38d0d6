//! Small building blocks that know nothing about logs.

pub(crate) mod backoff;
pub(crate) mod collections;
pub(crate) mod field_reader;
pub(crate) mod metrics;
pub(crate) mod mutants;
pub(crate) mod random;
pub(crate) mod sort;
pub(crate) mod sync;
pub(crate) mod trace;

/// Returns the distance between the cases that a slow test tries: `TAFFRAIL_FAULT_STRIDE`, or 1 to try all of them.
#[cfg(test)]
pub(crate) fn fault_stride() -> usize {
    match std::env::var("TAFFRAIL_FAULT_STRIDE") {
        Ok(text) => text.parse().unwrap(),
        Err(_) => 1,
    }
}
