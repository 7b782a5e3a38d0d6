//! `taffrail delete-records`: advances the log start offset of partitions.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;

use taffrail::config::CleanupPolicy;

use crate::Result;
use crate::deletion::{self, Deletions};
use crate::directory::{self, PausedLog};
use crate::output::{Cell, Output, note_dry_run};
use crate::selection::{POSITION_HELP, Position, Selector};

/// Delete the oldest records of a topic or partition
///
/// This includes records that consumer groups have not read. Only whole segments free space.
#[derive(Debug, clap::Args)]
#[command(after_help = POSITION_HELP)]
pub(crate) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The topic or partition
    #[arg(value_name = "TOPIC[:PARTITION]")]
    selector: Selector,
    /// The first record to keep; latest deletes all records
    #[arg(long, value_name = "POSITION")]
    before: Position,
    /// Delete the records
    #[arg(long)]
    write: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let (log, topic) = (directory::preview(&arguments.dir)?, &arguments.selector.topic);
    if log.topic(topic)?.config.partition.cleanup_policy == CleanupPolicy::Compact {
        return Err(format!("cannot delete records of {topic}, because its cleanup.policy is compact").into());
    }
    let (mut deletions, mut freed) = (Deletions::new(), BTreeMap::new());
    for mut partition in arguments.selector.open(&log)? {
        let (status, offset) = (partition.status()?, arguments.before.resolve(&mut partition)?);
        let name = partition.name().clone();
        if offset > status.high_watermark {
            let end = status.high_watermark;
            return Err(format!("offset {offset} is beyond the end of {name}, which is at offset {end}").into());
        }
        freed.insert(name.partition, deletion::freed_bytes(&mut partition, offset)?);
        deletions.insert(name, status.log_start_offset..offset.max(status.log_start_offset));
    }
    deletion::warn_about_unread_records(&log, &deletions);
    let paused = arguments.write.then(|| PausedLog::open(&arguments.dir)).transpose()?;
    let mut rows = Vec::new();
    let result = deletions.into_iter().try_for_each(|(name, offsets)| {
        let mut freed_bytes = freed[&name.partition];
        if let Some(paused) = &paused {
            let partition = paused.log.partition(topic, name.partition)?;
            let bytes_before = partition.stats().bytes;
            partition.delete_records(Some(offsets.end))?;
            freed_bytes = bytes_before.saturating_sub(partition.stats().bytes);
        }
        rows.push(vec![
            ("topic", Cell::text(topic)),
            ("partition", Cell::Number(name.partition.into())),
            ("old_start_offset", offsets.start.into()),
            ("new_start_offset", offsets.end.into()),
            ("freed_bytes", Cell::Bytes(freed_bytes)),
        ]);
        taffrail::Result::Ok(())
    });
    // Print the rows before returning any error, so that the operator sees which partitions were already changed.
    out.rows(&rows)?;
    result?;
    match paused {
        Some(paused) => paused.close()?,
        None => note_dry_run(),
    }
    Ok(ExitCode::SUCCESS)
}
