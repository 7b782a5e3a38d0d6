//! Fuzzes checkpoint files, `partition.metadata` and the checksummed envelope that all `.taffrail` files share. Parsing
//! must not panic, and accepted input must round-trip.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::small_files(bytes));
