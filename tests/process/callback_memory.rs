//! Tests that `buffer_memory` bounds what piles up while delivery callbacks stall.

use std::sync::mpsc::channel;
use std::time::Duration;

use taffrail::config::Durability;
use taffrail::producer::BufferFullPolicy;
use taffrail::{Error, Log, Record, TopicConfig};

use crate::heap;
use crate::support::child::isolated;

const BUFFER_MEMORY: usize = 1 << 20;

#[test]
fn stalled_callbacks_stay_within_buffer_memory() {
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        let log = Log::open(directory.path()).unwrap();
        log.create_topic("t", TopicConfig::new().durability(Durability::Os)).unwrap();
        for batch_size in [1, 16 << 10] {
            let builder = log.producer().buffer_memory(BUFFER_MEMORY).batch_size(batch_size);
            let producer =
                builder.buffer_full_policy(BufferFullPolicy::Block(Duration::from_millis(50))).open().unwrap();
            let (release, stall) = channel::<()>();
            producer.send_with_callback("t", Record::new("first"), move |_| _ = stall.recv()).unwrap();

            let before = heap::process_bytes();
            let error = loop {
                let context = [0_u8; 32];
                let result = producer.send_with_callback("t", Record::new("ten bytes."), move |_| {
                    std::hint::black_box(context);
                });
                let growth = heap::process_bytes().saturating_sub(before);
                assert!(growth <= BUFFER_MEMORY, "{growth} bytes with batches of {batch_size} bytes");
                if let Err(error) = result {
                    break error;
                }
            };
            assert!(matches!(error, Error::BufferExhausted { .. }), "{error}");
            drop(release);
            producer.close().unwrap();
        }
    });
}
