//! Fuzzes the requests, responses and errors that nodes send to each other. Decoding must not panic, and accepted input
//! must round-trip.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::messages(bytes));
