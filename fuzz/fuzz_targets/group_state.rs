//! Fuzzes group coordinator records. Parsing must not panic, accepted records must round-trip, and a group loaded from
//! them must eventually give each partition exactly one owner.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| taffrail::testkit::fuzzing::group_state(bytes));
