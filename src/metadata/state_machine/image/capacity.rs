//! Rejects new topics, partitions and topic settings well before a file would become too large to read. The files are
//! the metadata snapshot, which lists every topic, and the offset checkpoints, which have a line for every partition.
//!
//! The application's topics may take only a share of each file's size limit. The rest is left for changes that must not
//! fail, such as elections, registrations, deletions and the creation of internal topics. The nodes, the state of the
//! replicas and the settings of users have limits of their own, which fit in that rest.

use std::cell::LazyCell;

use crate::error::{Error, Result};
use crate::metadata::state_machine::{Event, MetadataImage, is_internal};
use crate::protocol::stored;
use crate::storage::checkpoint::MAX_CHECKPOINT_BYTES;

/// The size limit of a snapshot.
pub(crate) const MAX_SNAPSHOT_BYTES: u64 = 256 << 20;
/// The bytes of each file that the application's topics may take.
const SNAPSHOT_SHARE: u64 = MAX_SNAPSHOT_BYTES / 2;
const CHECKPOINT_SHARE: u64 = MAX_CHECKPOINT_BYTES / 4 * 3;
/// The size of a topic in a snapshot, without its name and configuration: three ids, and a few lengths and flags.
const TOPIC_OVERHEAD_BYTES: u64 = 60;
/// The largest size of a line of an offset checkpoint, without the topic name: two numbers and three separators.
const LINE_OVERHEAD_BYTES: u64 = 27;

/// The bytes that the application's topics take in each file that lists them all.
#[derive(Default)]
struct Usage {
    snapshot: u64,
    checkpoint: u64,
}

impl Usage {
    fn add_topic(&mut self, name: &str, partitions: u32, config_bytes: u64) {
        if !is_internal(name) {
            let name_bytes = name.len() as u64;
            self.snapshot += TOPIC_OVERHEAD_BYTES + name_bytes + config_bytes;
            self.checkpoint += u64::from(partitions) * (LINE_OVERHEAD_BYTES + name_bytes);
        }
    }
}

/// Fails if `events` would enlarge a file beyond the share of the application's topics.
pub(crate) fn check(image: &MetadataImage, events: &[Event]) -> Result<()> {
    let mut added = Usage::default();
    let mut removed = Usage::default();
    for event in events {
        match event {
            Event::TopicCreated { name, config, .. } => {
                added.add_topic(name, config.partitions, stored::size(config));
            }
            Event::ConfigChanged { id, config } => {
                let Some(topic) = image.topic_by_id(*id) else { continue };
                removed.add_topic(&topic.name, topic.config.partitions, topic.config_bytes);
                added.add_topic(&topic.name, config.partitions, stored::size(config));
            }
            Event::PartitionsAdded { id, total } => {
                let Some(topic) = image.topic_by_id(*id) else { continue };
                removed.add_topic(&topic.name, topic.config.partitions, topic.config_bytes);
                added.add_topic(&topic.name, *total, topic.config_bytes);
            }
            _ => {}
        }
    }
    let current = LazyCell::new(|| current_usage(image));
    if added.snapshot > removed.snapshot {
        let bytes = current.snapshot + (added.snapshot - removed.snapshot);
        check_size("topics", bytes, SNAPSHOT_SHARE, "delete topics, or shorten their settings")?;
    }
    if added.checkpoint > removed.checkpoint {
        let bytes = current.checkpoint + (added.checkpoint - removed.checkpoint);
        check_size("partitions", bytes, CHECKPOINT_SHARE, "use fewer partitions, or shorter topic names")?;
    }
    Ok(())
}

fn current_usage(image: &MetadataImage) -> Usage {
    let mut usage = Usage::default();
    for topic in image.topics.values() {
        usage.add_topic(&topic.name, topic.config.partitions, topic.config_bytes);
    }
    usage
}

fn check_size(setting: &'static str, bytes: u64, limit: u64, advice: &str) -> Result<()> {
    if bytes <= limit {
        return Ok(());
    }
    let reason =
        format!("the log's {setting} would need {bytes} bytes of metadata, but the limit is {limit}; {advice}");
    Err(Error::InvalidConfig { setting, reason })
}
