//! Fuzzes the journal's files and their replay.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::journal(bytes));
