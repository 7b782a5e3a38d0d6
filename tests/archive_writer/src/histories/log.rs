//! The histories of standalone logs and their backups.

use std::path::Path;
use std::time::Duration;

use taffrail::{Log, Offset, TopicConfig};

use super::change_metadata_until;
use crate::contents::{Expected, LogContents, read_groups};
use crate::files::Files;
use crate::nodes::SNAPSHOT_FILE;
use crate::standalone::{DAY, Machine, START};
use crate::workload::{Deployment, Workload};
use crate::{Archive, Result};

const JOURNALED_VALUE: &str = "only the journal has this record";

pub(super) fn snapshot_and_restart() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new());
    let first = Machine::new().open()?;
    workload.begin(&first)?;
    let snapshot = Path::new("/log").join(SNAPSHOT_FILE);
    change_metadata_until(&first.log, || first.machine.storage.contents(&snapshot).is_some())?;

    let second = first.close()?.open()?;
    second.log.create_topic("late", workload.topic_config())?;
    write_many_segments(&mut workload, &second.log)?;
    workload.leave_transactions_open(&second.log)?;
    let contents = workload.expected_contents(&second)?;
    let killed = archive("log-killed", second.machine.files(), contents.clone())?;
    let machine = second.close()?;
    let closed = archive("log-closed", machine.files(), contents)?;

    let third = machine.open()?;
    workload.leave_transactions_open(&third.log)?;
    workload.produce(&third.log, ("late", 0), 1)?;
    third.run_for(Duration::from_secs(1));
    let mut sample = workload.next_sample();
    sample.value = Some(JOURNALED_VALUE.into());
    let producer = third.log.producer().open()?;
    workload.send(&producer, ("late", 0), &[sample])?;
    // No time may pass now, or the segment could be synced.
    let contents = workload.current_contents(&third.log)?;
    let files = lose_power(&third.machine)?;
    check_copy(&files, &contents)?;
    let directories = [("log".into(), files)].into();
    let pending = Archive { name: "log-journal-pending", directories, expected: Expected::Log(contents) };
    Ok(vec![killed, closed, pending])
}

pub(super) fn offset_used_after_commit() -> Result<Vec<Archive>> {
    let standalone = Machine::new().open()?;
    standalone.log.create_topic("orders", Workload::new(TopicConfig::new()).topic_config())?;
    let mut consumer = standalone.log.consumer("billing").assign([("orders", 0)]).open()?;
    consumer.commit_offsets([(("orders", 0), Offset::ZERO)])?;
    let groups = read_groups(&standalone.log)?;
    assert!(groups.contains_key("billing"));
    for _ in 0..2 {
        standalone.machine.clock.advance(3 * DAY);
        consumer.poll(Duration::from_secs(1))?;
        standalone.run_for(Duration::from_secs(10));
    }
    consumer.close()?;
    let files = standalone.close()?.files();

    let open_at = START + 8 * DAY;
    let machine = Machine::with_copy(&files)?;
    machine.clock.set_wall(open_at);
    let copy = machine.open()?;
    copy.run_for(Duration::from_secs(20 * 60));
    assert_eq!(read_groups(&copy.log)?, groups);

    let expected = Expected::Offsets { open_at: open_at.0, groups };
    Ok(vec![Archive { name: "log-offsets-retention", directories: [("log".into(), files)].into(), expected }])
}

pub(super) fn updated_backup() -> Result<Vec<Archive>> {
    let mut workload = Workload::new(TopicConfig::new());
    let standalone = Machine::new().open()?;
    workload.begin(&standalone)?;
    standalone.log.backup("/backup")?;
    standalone.log.create_topic("late", workload.topic_config())?;
    workload.produce(&standalone.log, ("late", 0), 4)?;
    workload.leave_transactions_open(&standalone.log)?;
    let contents = workload.expected_contents(&standalone)?;
    standalone.log.backup("/backup")?;
    let machine = &standalone.machine;

    let backup = Files::read(&machine.storage, "/backup");
    contents.check(&Machine::with_copy(&backup)?.builder().restore_backup_in_place()?)?;
    let mut archive = archive("backup-updated", machine.files(), contents)?;
    archive.directories.insert("backup".into(), backup);
    Ok(vec![archive])
}

/// Gives `late` enough segments that closing the log stores their largest timestamps.
fn write_many_segments(workload: &mut Workload, log: &Log) -> Result {
    let partition = log.partition(("late", 0))?;
    for _ in 0..32 {
        workload.produce(log, ("late", 0), 1)?;
        partition.roll()?;
    }
    // A search that finds nothing has read every segment's largest timestamp.
    assert!(partition.offset_for_timestamp(START + DAY)?.is_none());
    Ok(())
}

/// Returns the files after a power loss that has taken the last record from its segment, but not from the journal.
fn lose_power(machine: &Machine) -> Result<Files> {
    for seed in 0..100 {
        let files = Files::read(&machine.storage.crash(seed), "/log");
        let paths = files.containing(JOURNALED_VALUE);
        if paths.iter().all(|path| path.to_string_lossy().starts_with("journal-")) {
            return Ok(files);
        }
    }
    Err("every power loss has left the last record in its segment".into())
}

fn archive(name: &'static str, files: Files, contents: LogContents) -> Result<Archive> {
    let reopened = check_copy(&files, &contents)?;
    let expected = Expected::Log(contents.or_aborted(reopened, &[&files])?);
    Ok(Archive { name, directories: [("log".into(), files)].into(), expected })
}

fn check_copy(files: &Files, contents: &LogContents) -> Result<LogContents> {
    let copy = Machine::with_copy(files)?.open()?;
    let problems = copy.log.recovery_problems();
    assert!(problems.is_empty(), "recovery reports {problems:?}");
    contents.check(&copy.log)
}
