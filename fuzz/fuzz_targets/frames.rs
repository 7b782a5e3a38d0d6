//! Fuzzes the frames between nodes. Decoding must not panic, frames must round-trip, and no call may run twice.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::frames(bytes));
