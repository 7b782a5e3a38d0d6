//! Fuzzes transaction coordinator records. Parsing must not panic, accepted records must round-trip, and a coordinator
//! loaded from them must keep working.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::transaction_state(bytes));
