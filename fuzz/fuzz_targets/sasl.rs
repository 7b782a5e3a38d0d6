//! Fuzzes both sides of a login. Neither may panic, or accept a SCRAM message that was changed.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    taffrail::testkit::fuzzing::sasl(bytes);
});
