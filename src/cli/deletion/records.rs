//! `taffrail delete-records`: advances the log start offset of partitions.

use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;

use taffrail::config::CleanupPolicy;
use taffrail::{Log, Offset, TopicPartition};

use crate::Result;
use crate::arguments::selection::{POSITION_HELP, Position, Selector};
use crate::deletion::{self, Deletions};
use crate::directory::{self, PausedLog};
use crate::output::{Cell, Output, Row, note_dry_run};
use crate::store::Store;

/// Delete the oldest records of a topic or partition
///
/// This includes records that consumer groups have not read. Space is freed only when a whole segment is deleted.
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
    #[command(flatten)]
    store: Store,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let log = directory::preview_partitions(&arguments.dir, &arguments.store, arguments.write)?;
    let topic = &arguments.selector.topic;
    if log.topic(topic)?.config.get_cleanup_policy() == CleanupPolicy::Compact {
        return Err(format!(
            "cannot delete records of {topic}, because its cleanup.policy is compact; \
             set it to compact,delete with `taffrail configure`"
        )
        .into());
    }
    let mut deletions = Deletions::new();
    let mut planned_rows = Vec::new();
    for mut partition in arguments.selector.open(&log)? {
        let status = partition.status()?;
        let offset = arguments.before.resolve(&mut partition)?;
        let name = partition.name().clone();
        if offset > status.high_watermark {
            let end = status.high_watermark;
            return Err(format!(
                "offset {offset} is beyond the end of {name}, which is at offset {end}; use --before latest"
            )
            .into());
        }
        let deleted = status.log_start_offset..offset.max(status.log_start_offset);
        let freed_bytes = deletion::freed_bytes(&mut partition, offset)?;
        planned_rows.push(row(&name, &deleted, freed_bytes));
        deletions.insert(name, deleted);
    }
    deletion::warn_about_unread_records(&log, &deletions);
    if arguments.write {
        let paused = PausedLog::open(&arguments.dir, &arguments.store)?;
        let mut rows = Vec::new();
        let result = delete(&paused.log, &deletions, &mut rows);
        // Print the rows before returning any error, so that the operator sees which partitions were already changed.
        out.rows(&rows)?;
        result?;
        paused.close()?;
    } else {
        out.rows(&planned_rows)?;
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}

/// Deletes the records, and adds a row for each partition that is done. Stops at the first error.
fn delete(log: &Log, deletions: &Deletions, rows: &mut Vec<Row>) -> Result<()> {
    for (name, offsets) in deletions {
        let partition = log.partition((&name.topic, name.partition))?;
        let bytes_before = partition.stats().bytes;
        log.delete_records((&name.topic, name.partition), offsets.end)?;
        let freed_bytes = bytes_before.saturating_sub(partition.stats().bytes);
        rows.push(row(name, offsets, freed_bytes));
    }
    Ok(())
}

fn row(name: &TopicPartition, deleted: &Range<Offset>, freed_bytes: u64) -> Row {
    vec![
        ("topic", Cell::text(&name.topic)),
        ("partition", Cell::Number(name.partition.into())),
        ("old_start_offset", deleted.start.into()),
        ("new_start_offset", deleted.end.into()),
        ("freed_bytes", Cell::Bytes(freed_bytes)),
    ]
}
