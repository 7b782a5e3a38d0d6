//! Fuzzes messages and error details. Decoding must not panic, and accepted input must round-trip.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::messages(bytes));
