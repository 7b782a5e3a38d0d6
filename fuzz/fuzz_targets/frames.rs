//! Fuzzes the network frames that nodes exchange. Decoding must not panic, accepted frames must round-trip, and a
//! duplicated request must not be executed twice.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::frames(bytes));
