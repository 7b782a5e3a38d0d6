//! Fuzzes producer state snapshots. Parsing must not panic, and accepted input must round-trip.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::producer_snapshot(bytes));
