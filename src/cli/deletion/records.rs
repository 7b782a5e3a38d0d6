//! `taffrail delete-records`: advances the log start offset of partitions.

use std::ops::Range;
use std::process::ExitCode;

use taffrail::config::CleanupPolicy;
use taffrail::{Offset, TopicPartition};

use crate::Result;
use crate::arguments::selection::{POSITION_HELP, Position, Selector};
use crate::backend::{Access, Location};
use crate::deletion::{self, Deletions};
use crate::output::{Cell, Output, Row, note_dry_run};

/// Delete the oldest records of a topic or partition
///
/// This includes records that consumer groups have not read. Space is freed only when a whole segment is deleted.
#[derive(Debug, clap::Args)]
#[command(after_help = POSITION_HELP)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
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
    let log = &mut *arguments.location.open(Access::Plan { write: arguments.write })?;
    let topic = &arguments.selector.topic;
    if log.topic(topic)?.config.is_some_and(|config| config.get_cleanup_policy() == CleanupPolicy::Compact) {
        return Err(format!(
            "cannot delete records of {topic}, because its cleanup.policy is compact; \
             set it to compact,delete with `taffrail configure`"
        )
        .into());
    }
    let mut deletions = Deletions::new();
    let mut planned_rows = Vec::new();
    for name in log.select(&arguments.selector)? {
        let offset = log.resolve_for_change(&name, arguments.before)?;
        let status = log.status(&name)?;
        let deleted = status.log_start_offset..offset.max(status.log_start_offset);
        let freed_bytes = deletion::freed_bytes(&log.segments(&name)?, offset);
        planned_rows.push(row(&name, &deleted, freed_bytes));
        deletions.insert(name, deleted);
    }
    deletion::warn_about_unread_records(log, &deletions);
    if arguments.write {
        let new_starts = deletions.iter().map(|(name, offsets)| (name.clone(), offsets.end)).collect();
        let mut rows = Vec::new();
        let result = log.delete_records(&new_starts, &mut |name, freed| rows.push(row(name, &deletions[name], freed)));
        // Print the rows before returning any error, so that the operator sees which partitions were already changed.
        out.rows(&rows)?;
        result?;
    } else {
        out.rows(&planned_rows)?;
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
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
