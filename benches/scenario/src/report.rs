//! The results of a run, and their text form.

use std::time::Duration;

use crate::timeline::{Latencies, Phase};
use crate::workload::{EVENT_BYTES, GROUPS, PARTITIONS, Settings};

pub(crate) struct Report {
    pub(crate) settings: Settings,
    /// The time until the last event was acknowledged.
    pub(crate) publish_time: Duration,
    pub(crate) acknowledgements: Latencies,
    /// The latencies of the groups that never stop.
    pub(crate) deliveries: Latencies,
    pub(crate) catch_up: CatchUp,
    /// Samples of the time, and of the acknowledged events that each group has not received.
    pub(crate) lag: Vec<(Duration, [u64; GROUPS.len()])>,
}

/// Measurements of the stopped group while it caught up.
pub(crate) struct CatchUp {
    pub(crate) stopped_at: Duration,
    pub(crate) resumed_at: Duration,
    pub(crate) caught_up_at: Duration,
    /// The group's lag when it resumed.
    pub(crate) backlog: u64,
    /// The events that it read until it had caught up.
    pub(crate) events: u64,
    /// The bytes that the process read from the disk meanwhile, if known. They show whether the cache was cold.
    pub(crate) disk_read_bytes: Option<u64>,
}

impl Report {
    pub(crate) fn title(&self) -> String {
        let Settings { nodes, rate, .. } = self.settings;
        let unit = if nodes == 1 { "node" } else { "nodes" };
        format!("{nodes} {unit}, {PARTITIONS} partitions, {rate} events of 1 KiB per second")
    }

    pub(crate) fn print(&self) {
        let CatchUp { resumed_at, caught_up_at, backlog, events, disk_read_bytes, .. } = self.catch_up;
        let total = self.settings.event_count();
        let catch_up_time = caught_up_at.saturating_sub(resumed_at);
        println!("\n{}", self.title());
        println!("  published  {}", format_rate(total, self.publish_time));
        println!("  received   all of them by each of {} groups, once and in order per account", GROUPS.len());
        println!("  caught up  {}, from a backlog of {backlog}", format_rate(events, catch_up_time));
        if let Some(bytes) = disk_read_bytes {
            println!("             {:.0} MB came from the disk", bytes as f64 / 1e6);
        }
        print_latencies("send to acknowledgement (ms)", &self.acknowledgements);
        print_latencies("send to poll, live groups (ms)", &self.deliveries);
    }
}

fn format_rate(events: u64, time: Duration) -> String {
    let seconds = time.as_secs_f64();
    let rate = events as f64 / time.as_secs_f64();
    format!("{events} events in {seconds:.1} s ({rate:.0} per second, {:.0} MB/s)", rate * EVENT_BYTES as f64 / 1e6)
}

fn print_latencies(title: &str, latencies: &Latencies) {
    println!("\n  {title:<32}{:>9}{:>9}{:>9}{:>9}{:>9}{:>10}", "p50", "p90", "p99", "p99.9", "max", "samples");
    for phase in Phase::ALL {
        let histogram = latencies.during(phase);
        if !histogram.is_empty() {
            print!("    {:<30}", phase.name());
            for quantile in [0.5, 0.9, 0.99, 0.999, 1.0] {
                print!("{:>9.1}", histogram.value_at_quantile(quantile) as f64 / 1e3);
            }
            println!("{:>10}", histogram.len());
        }
    }
}
