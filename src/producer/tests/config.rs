//! Tests of producer configuration.

use super::Fixture;
use crate::error::Error;
use crate::producer::ProducerBuilder;

#[test]
fn rejects_invalid_config() {
    let fixture = Fixture::unsynced(1);
    let assert_rejected = |builder: ProducerBuilder, name| {
        let result = builder.open();
        assert!(matches!(result, Err(Error::InvalidConfig { setting, .. }) if setting == name), "{name}");
    };
    assert_rejected(fixture.builder().batch_size(0), "batch_size");
    assert_rejected(fixture.builder().batch_size(1 << 31).buffer_memory(1 << 40), "batch_size");
    assert_rejected(fixture.builder().batch_size(1001).buffer_memory(1000), "buffer_memory");
    assert_rejected(fixture.builder().buffer_memory(0), "buffer_memory");
    fixture.builder().batch_size(1000).buffer_memory(1000).open().unwrap();
}

#[cfg(not(feature = "zstd"))]
#[test]
fn open_rejects_disabled_codec() {
    let fixture = Fixture::unsynced(1);
    let result = fixture.builder().compression(crate::types::Compression::Zstd).open();
    assert!(matches!(result, Err(Error::CodecDisabled { codec: "zstd" })));
}

#[test]
fn seed_makes_partitioning_reproducible() {
    let counts_for_seed = |seed| {
        let fixture = Fixture::unsynced(16);
        let producer = fixture.builder().seed(seed).batch_size(100).open().unwrap();
        let value = "v".repeat(60);
        for _ in 0..50 {
            producer.send("orders", crate::record::builder::Record::new(&value)).unwrap();
        }
        producer.flush().unwrap();
        fixture.record_counts()
    };
    assert_eq!(counts_for_seed(1), counts_for_seed(1));
    assert_ne!(counts_for_seed(1), counts_for_seed(2));
}
