//! Fuzzes segment recovery with an arbitrary `.log` file. Recovery must terminate, keep only valid batches and be
//! idempotent.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::segment_recovery(bytes));
