//! Fuzzes the catalog, the manifests, the pages and the data objects of a tiered log.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let _ = taffrail::testkit::fuzzing::tiered_objects(bytes);
});
