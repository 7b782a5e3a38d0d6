//! Renders each group's lag, rates, time to catch up and time until data loss.
//!
//! The table is redrawn in place on a terminal, and printed periodically otherwise.

use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use taffrail::clock::Clock;
use taffrail::lag::TotalLag;

use super::Simulation;
use super::group::Group;
use crate::program::AppResult;

/// A frame is one call to `render`, which occurs every ten simulated minutes. Without a terminal, the table is printed
/// every six hours, or hourly during a catch-up.
const FRAMES_PER_PRINT: u64 = 36;
const FRAMES_PER_PRINT_CATCHING_UP: u64 = 6;
const BAR_WIDTH: usize = 24;

pub(crate) struct LagTable {
    is_terminal: bool,
    print_every_frame: bool,
    frames: u64,
    /// Height of the previous table, which the next one overwrites.
    previous_height: usize,
}

impl LagTable {
    pub(crate) fn new(print_every_frame: bool) -> Self {
        Self { is_terminal: io::stdout().is_terminal(), print_every_frame, frames: 0, previous_height: 0 }
    }

    pub(crate) fn render(&mut self, simulation: &Simulation, out: &mut impl Write) -> AppResult<()> {
        for alert in simulation.alerts.try_iter() {
            writeln!(out, "  ALERT  {alert}")?;
            self.previous_height = 0;
        }
        self.frames += 1;
        let interval = if simulation.is_catching_up() { FRAMES_PER_PRINT_CATCHING_UP } else { FRAMES_PER_PRINT };
        if !(self.is_terminal || self.print_every_frame || self.frames % interval == 1) {
            return Ok(());
        }
        let lines = format_table(simulation);
        if self.is_terminal && self.previous_height > 0 {
            // Move the cursor up to the previous table, and erase from there.
            write!(out, "\x1b[{}A\x1b[0J", self.previous_height)?;
        }
        self.previous_height = lines.len();
        for line in lines {
            writeln!(out, "{line}")?;
        }
        Ok(out.flush()?)
    }
}

fn format_table(simulation: &Simulation) -> Vec<String> {
    let elapsed = simulation.clock.monotonic().since(taffrail::clock::MonotonicTime::default());
    let mut lines = vec![format!(
        "{:>9}  {:<17}{:>8}{:>10}{:>8}{:>8}{:>11}{:>10}  read",
        format_duration(Some(elapsed)),
        "group",
        "lag",
        "time lag",
        "in/s",
        "out/s",
        "catch-up",
        "loss in"
    )];
    for group in &simulation.groups {
        let lag = simulation.log.lag(group.name()).map(|lag| lag.total);
        let line = lag.map_or_else(
            |error| format!("{:>11}{:<17}{error}", "", group.name()),
            |lag| format_row(simulation, group, &lag),
        );
        lines.push(line);
    }
    lines
}

fn format_row(simulation: &Simulation, group: &Group, lag: &TotalLag) -> String {
    let rate = |rate: Option<taffrail::lag::Rate>| rate.map_or("-".to_owned(), |rate| format!("{:.1}", rate.records));
    format!(
        "{:>11}{:<17}{:>8}{:>10}{:>8}{:>8}{:>11}{:>10}  {}{}",
        "",
        group.name(),
        lag.records,
        format_duration(lag.time),
        rate(lag.produce_rate),
        rate(lag.consume_rate),
        format_duration(lag.time_to_catch_up),
        format_duration(lag.time_to_deletion),
        progress_bar(group.consumed_count(), simulation.payments.count()),
        if group.is_running() { "" } else { "  stopped" }
    )
}

fn progress_bar(done: u64, total: u64) -> String {
    let filled = usize::try_from(done * BAR_WIDTH as u64 / total.max(1)).unwrap_or(BAR_WIDTH).min(BAR_WIDTH);
    format!("[{}{}]", "#".repeat(filled), ".".repeat(BAR_WIDTH - filled))
}

fn format_duration(duration: Option<Duration>) -> String {
    match duration.map(|duration| duration.as_secs()) {
        None => "-".to_owned(),
        Some(seconds) if seconds < 60 => format!("{seconds} s"),
        Some(seconds) if seconds < 3600 => format!("{} min", seconds / 60),
        Some(seconds) => format!("{} h {:02}", seconds / 3600, seconds / 60 % 60),
    }
}
