//! What happens to each directory before it is archived.
//!
//! When a release stores something new, extend a history or add one, so that the archives of that release have it.

mod bucket;
mod cluster;
mod log;
mod partition;

use taffrail::Log;

use crate::{Archive, Result};

type History = fn() -> Result<Vec<Archive>>;

pub(crate) const ALL: [(&str, History); 10] = [
    ("partition", partition::lone_partition),
    ("log", log::snapshot_and_restart),
    ("offsets", log::offset_used_after_commit),
    ("backup", log::updated_backup),
    ("tiered", bucket::tiered_log),
    ("converted", cluster::converted),
    ("grown", cluster::grown),
    ("moving", cluster::moving),
    ("unclean", cluster::unclean_election),
    ("node backups", cluster::node_backups),
];

/// Adds entries to the metadata log until `is_done` returns `true`, by changing a setting of the topic `empty`.
fn change_metadata_until(log: &Log, is_done: impl Fn() -> bool) -> Result {
    let config = log.describe_topic("empty")?.config;
    for max_bytes in 500_000..502_000 {
        log.set_topic_config("empty", config.clone().max_message_bytes(max_bytes))?;
        if is_done() {
            return Ok(());
        }
    }
    Err("2,000 changes of the metadata were not enough".into())
}
