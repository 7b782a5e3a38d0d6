//! Fuzzes control records. Parsing must not panic, and transaction markers must round-trip.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::control(bytes));
