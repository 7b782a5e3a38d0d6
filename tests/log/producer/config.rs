//! Tests of producer configuration.
//!
//! `Fixture::unsynced(mode, n)` creates the topic `orders` with `n` partitions and `Durability::Os`.

use taffrail::producer::ProducerBuilder;
use taffrail::{Error, Record};

use super::fixture::Fixture;
use crate::support::clients::{Mode, local_and_remote};

// Each of these tests runs twice: on a standalone log (local), and as a client of a simulated cluster (remote).
local_and_remote!(
    rejects_invalid_config,
    #[cfg(not(feature = "zstd"))]
    open_rejects_disabled_codec,
    seed_makes_partitioning_reproducible
);

fn rejects_invalid_config(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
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
fn open_rejects_disabled_codec(mode: Mode) {
    let fixture = Fixture::unsynced(mode, 1);
    let result = fixture.builder().compression(taffrail::types::Compression::Zstd).open();
    assert!(matches!(result, Err(Error::CodecDisabled { codec: "zstd", .. })));
}

fn seed_makes_partitioning_reproducible(mode: Mode) {
    let counts_for_seed = |seed| {
        let fixture = Fixture::unsynced(mode, 16);
        let mut producer = fixture.builder().seed(seed).batch_size(100).open().unwrap();
        let value = "v".repeat(60);
        for _ in 0..50 {
            let _ = producer.send("orders", Record::new(&value)).unwrap();
        }
        producer.flush().unwrap();
        fixture.record_counts()
    };
    assert_eq!(counts_for_seed(1), counts_for_seed(1));
    assert_ne!(counts_for_seed(1), counts_for_seed(2));
}
