//! Command-line parsing. The `--bench` flag that cargo adds is ignored. A *row* is one benchmark in the output table.
//! In each *round*, a row runs its workload and its baseline once.

use std::time::{Duration, Instant};

/// After this long, a quick run may stop each benchmark after a single round, so that the whole run finishes in time on
/// a busy disk.
const QUICK_RUN_BUDGET: Duration = Duration::from_secs(20);

#[expect(clippy::struct_excessive_bools, reason = "independent command-line flags")]
#[derive(Debug)]
pub(crate) struct Arguments {
    /// Runs fewer and smaller rounds, to finish in under 40 s.
    pub(crate) quick: bool,
    /// Compares the baseline with itself, to measure noise.
    pub(crate) noise: bool,
    /// Fully preallocates the baseline files of the `sync` rows.
    pub(crate) filled: bool,
    /// Prints a Markdown table.
    pub(crate) markdown: bool,
    started: Instant,
    /// The rows to run; empty for all.
    rows: Vec<String>,
}

impl Arguments {
    /// Parses the arguments after the program name.
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut parsed = Self {
            quick: false,
            noise: false,
            filled: false,
            markdown: false,
            started: Instant::now(),
            rows: Vec::new(),
        };
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--bench" => {}
                "--quick" => parsed.quick = true,
                "--noise" => parsed.noise = true,
                "--markdown" => parsed.markdown = true,
                "--filled" => parsed.filled = true,
                "--row" => parsed.rows.push(arguments.next().ok_or("--row requires a row name")?),
                other => {
                    return Err(format!(
                        "unknown argument {other}; expected --quick, --noise, --filled, --markdown or --row NAME"
                    ));
                }
            }
        }
        Ok(parsed)
    }

    /// Returns the minimum number of rounds per row, regardless of their duration.
    pub(crate) fn min_rounds(&self) -> usize {
        if self.quick && self.started.elapsed() > QUICK_RUN_BUDGET { 1 } else { 3 }
    }

    pub(crate) fn is_selected(&self, name: &str) -> bool {
        self.rows.is_empty() || self.rows.iter().any(|row| row == name)
    }

    pub(crate) fn full_or_quick<T>(&self, full: T, quick: T) -> T {
        if self.quick { quick } else { full }
    }
}
