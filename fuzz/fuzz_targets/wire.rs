//! Fuzzes every version of every request that Kafka clients and operators can send, to a standalone log or to a node of
//! a cluster. The server must not panic, and its responses must decode.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    taffrail::testkit::fuzzing::wire(bytes);
});
