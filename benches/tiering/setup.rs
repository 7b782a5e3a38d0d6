//! Opens logs and fills them with events of 1 KiB.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use taffrail::{Log, LogBuilder, Record, TopicConfig};

use crate::BenchResult;
use crate::store::SlowStore;

pub(crate) const TOPIC: &str = "events";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const EVENT: [u8; 1024] = [7; 1024];

pub(crate) fn builder(directory: &Path, store: &Arc<SlowStore>) -> LogBuilder {
    Log::builder(directory).object_store(Arc::clone(store) as _)
}

/// Creates a topic, and waits until its manifests are claimed.
pub(crate) fn create_topic(log: &Log, config: TopicConfig) -> BenchResult<()> {
    log.create_topic(TOPIC, config)?;
    log.upload(TIMEOUT)?;
    Ok(())
}

pub(crate) fn produce(log: &Log, events: u64) -> BenchResult<()> {
    let producer = log.producer().open()?;
    for number in 0..events {
        producer.send(TOPIC, Record::new(&EVENT).key(&number.to_be_bytes()))?;
    }
    producer.flush()?;
    Ok(())
}

/// Uploads all records, and removes them from the disk. Returns their size in the store.
pub(crate) fn evict(log: &Log, config: TopicConfig) -> BenchResult<u64> {
    log.upload(TIMEOUT)?;
    let partitions = config.get_partitions();
    log.set_topic_config(TOPIC, config.local_retention_bytes(Some(0)))?;
    let mut bytes = 0;
    for index in 0..partitions {
        let partition = log.partition((TOPIC, index))?;
        partition.maintain()?;
        if partition.local_log_start_offset() != partition.log_end_offset() {
            return Err("records stayed on the disk".into());
        }
        bytes += partition.stats().tier.and_then(|tier| tier.remote_bytes).ok_or("the remote size is unknown")?;
    }
    Ok(bytes)
}
