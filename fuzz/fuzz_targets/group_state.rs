//! Fuzzes group coordinator records. Parsing must not panic, accepted records must round-trip, and groups loaded from
//! them must converge.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::group_state(bytes));
