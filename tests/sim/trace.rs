//! The event trace and coverage counters of a run. The cluster simulator uses them too.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;

/// The number of trace lines printed on failure.
const FAILURE_CONTEXT_LINES: usize = 40;

/// A record of every step of a run.
#[derive(Debug, Default)]
pub(super) struct Trace {
    pub(super) lines: Vec<String>,
    pub(super) step: u64,
    pub(super) counters: Counters,
    /// Whether to print each line immediately. Enabled by `SIM_TRACE`.
    verbose: bool,
}

impl Trace {
    pub(super) fn new() -> Self {
        Self { verbose: std::env::var_os("SIM_TRACE").is_some(), ..Self::default() }
    }

    /// Appends a line, prefixed with the step number.
    pub(super) fn log(&mut self, line: impl fmt::Display) {
        let line = format!("{:>4} {line}", self.step);
        if self.verbose {
            eprintln!("{line}");
        }
        self.lines.push(line);
    }

    /// Increments the coverage counter for `event`.
    pub(super) fn count(&mut self, event: &'static str) {
        *self.counters.0.entry(event).or_default() += 1;
    }

    /// Describes a failure in one line, which `.ci/run` collects.
    pub(super) fn failure_summary(&self, seed: u64, violation: &str) -> String {
        format!("seed {seed} fails at step {}: {}", self.step, violation.replace('\n', " "))
    }

    /// Returns the end of the trace and the command that reproduces the failure.
    pub(super) fn failure_report(&self, seed: u64) -> String {
        let recent = &self.lines[self.lines.len().saturating_sub(FAILURE_CONTEXT_LINES)..];
        let tiered = std::env::var("SIM_TIERED").map_or_default(|value| format!("SIM_TIERED={value} "));
        format!(
            "\n{}\n\nseed {seed} fails at step {}; reproduce with: {tiered}TEST_SEED={seed} TEST_SEED_COUNT=1 \
                 cargo test --profile ci --features slow-tests --test {}{}{}",
            recent.join("\n"),
            self.step,
            env!("CARGO_CRATE_NAME"),
            if cfg!(feature = "raft") { " --features raft" } else { "" },
            if cfg!(feature = "slow-tests") { " --features slow-tests" } else { "" }
        )
    }
}

/// Returns the message of a caught panic.
pub(super) fn panic_message(panic: &(dyn Any + Send)) -> String {
    if let Some(message) = panic.downcast_ref::<String>() {
        return message.clone();
    }
    panic.downcast_ref::<&str>().copied().unwrap_or_default().to_owned()
}

/// The number of occurrences of each event.
#[derive(Clone, Debug, Default)]
pub(crate) struct Counters(BTreeMap<&'static str, u64>);

impl Counters {
    pub(crate) fn merge(&mut self, other: &Self) {
        for (event, count) in &other.0 {
            *self.0.entry(event).or_default() += count;
        }
    }

    /// Asserts that every event expected for this many seeds occurred, so that the simulation cannot pass vacuously.
    /// Each entry of `required` is a minimum number of seeds, and the events that must occur if that many seeds have
    /// run.
    pub(crate) fn assert_coverage(&self, seeds: u64, required: &[(u64, &[&str])]) {
        let required = required.iter().filter(|(min_seeds, _)| seeds >= *min_seeds);
        for event in required.flat_map(|(_, events)| *events) {
            assert!(self.0.contains_key(event), "no run covered the event: {event}\n{self}");
        }
    }
}

impl fmt::Display for Counters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (event, count) in &self.0 {
            writeln!(f, "{count:>10} {event}")?;
        }
        Ok(())
    }
}
