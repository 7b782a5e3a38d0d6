//! Compares the first start of a standalone log with the start after a year of daily deploys, in virtual time.
//!
//! Each deploy gives its groups new names, and abandons the old ones. Unused offsets expire after seven days.

use std::time::Duration;

use anyhow::Result;
use support::nodes::{TIMEOUT, TOPIC, send_to_each};
use taffrail::config::GroupConfig;
use taffrail::storage::MemoryStorage;
use taffrail::{Log, TopicConfig};

use super::simulation::{DiskTraffic, VirtualTime};
use super::{GROUPS, MINUTE, SMALL_VALUE, mib, with_cpu_seconds};
use crate::resources;

const DAY: Duration = Duration::from_secs(24 * 3600);
const REPORTED_DEPLOYS: [u32; 3] = [1, 30, 360];
/// Fewer than in the other sections, so that a year passes in seconds.
const PARTITIONS: u32 = 10;

pub(super) fn run() -> Result<()> {
    println!("## Deploys\n");
    println!(
        "{GROUPS} new groups each day, {PARTITIONS} partitions and an `offsets_retention` of 7 days, in virtual time.\n"
    );
    println!("| Deploys | Groups | Memory MiB | Stored MiB | Start: read MiB | Start: CPU ms |");
    println!("|--:|--:|--:|--:|--:|--:|");
    let machine = Machine { disk: MemoryStorage::new(0), time: VirtualTime::new() };
    let mut finished = 0;
    for deploys in REPORTED_DEPLOYS {
        for day in finished..deploys {
            machine.run_day(day)?;
        }
        finished = deploys;
        machine.print_row(deploys)?;
    }
    Ok(())
}

struct Machine {
    disk: MemoryStorage,
    time: VirtualTime,
}

impl Machine {
    fn open(&self, disk: &MemoryStorage) -> Result<Log> {
        let groups = GroupConfig::new().offsets_retention(7 * DAY);
        self.time.open(Log::builder("/log").storage(disk.shared()).groups(groups))
    }

    /// Starts the log, passes one event per partition through the day's groups, and closes the log a day later.
    fn run_day(&self, day: u32) -> Result<()> {
        let log = self.open(&self.disk)?;
        log.ensure_topic(TOPIC, TopicConfig::new().partitions(PARTITIONS))?;
        send_to_each(&log.producer().open()?, PARTITIONS, &SMALL_VALUE)?;
        for group in 0..GROUPS {
            let mut consumer = log.consumer(format!("group-{group}-of-day-{day}")).subscribe([TOPIC]).open()?;
            while consumer.poll_to_end(TIMEOUT)?.is_some() {}
            consumer.commit()?;
            consumer.close()?;
        }
        self.time.run_for(&log, DAY, 60 * MINUTE);
        Ok(log.close()?)
    }

    /// Measures the next start on a copy of the disk. It lasts until the groups are loaded.
    fn print_row(&self, deploys: u32) -> Result<()> {
        let disk = self.disk.snapshot();
        disk.record_history();
        let ((log, groups), cpu_seconds) = with_cpu_seconds(|| {
            let log = self.open(&disk)?;
            let groups = log.list_groups()?.len();
            Ok((log, groups))
        })?;
        let read = mib(DiskTraffic::of(&disk)?.read_bytes);
        let stored = mib(log.stats()?.bytes);
        let heap_mib_while_open = resources::heap_mib();
        log.close()?;
        let memory = heap_mib_while_open - resources::heap_mib();
        println!("| {deploys} | {groups} | {memory:.2} | {stored:.2} | {read:.2} | {:.1} |", cpu_seconds * 1e3);
        Ok(())
    }
}
