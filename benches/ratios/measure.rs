//! Runs the rounds of a comparison and formats its statistics.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use support::Rounds;

use crate::Arguments;

/// In a quick run, a row stops after this long, provided that it has three rounds.
const QUICK_ROW_BUDGET: Duration = Duration::from_millis(1500);
/// After this long, one round is enough, so that a quick run finishes in time on a busy disk.
const QUICK_RUN_BUDGET: Duration = Duration::from_secs(20);

/// One side of a comparison. Each call runs it once and returns the duration of the timed part.
pub(crate) type Workload = Box<dyn FnMut() -> Result<Duration>>;
/// The work of a row, the workload under test, and its baseline.
type Comparison = (Work, Workload, Workload);
type Prepare = Box<dyn FnOnce(&Path) -> Result<Comparison>>;

/// What each side does in one round.
#[derive(Clone, Copy)]
pub(crate) enum Work {
    Bytes(usize),
    Operations(usize),
}

/// One benchmark in the output table.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    /// The number of rounds in a full run and in a quick run.
    rounds: (usize, usize),
    prepare: Prepare,
}

impl Row {
    /// Creates a row whose workloads start from nothing in each round.
    pub(crate) fn new<S, B>(name: &'static str, rounds: (usize, usize), work: Work, subject: S, baseline: B) -> Self
    where
        S: Fn() -> Result<Duration> + 'static,
        B: Fn() -> Result<Duration> + 'static,
    {
        Self::prepared(name, rounds, move |_| Ok((work, Box::new(subject), Box::new(baseline))))
    }

    /// Creates a row whose workloads keep their state. `prepare` gets a directory that lasts for all rounds.
    pub(crate) fn prepared(
        name: &'static str,
        rounds: (usize, usize),
        prepare: impl FnOnce(&Path) -> Result<Comparison> + 'static,
    ) -> Self {
        Self { name, rounds, prepare: Box::new(prepare) }
    }

    /// Warms up both workloads, then runs them in rounds, alternating which one goes first. Prints the row, and returns
    /// the median ratio.
    pub(crate) fn run(self, arguments: &Arguments, run_started: Instant) -> Result<f64> {
        let directory = tempfile::tempdir()?;
        let (work, subject, baseline) = (self.prepare)(directory.path())?;
        let mut sides = [subject, baseline];
        let mut run_side = |side: usize| sides[if arguments.noise { 1 } else { side }]();
        run_side(0)?;
        run_side(1)?;
        let mut rounds = Rounds::default();
        let started = Instant::now();
        for round in 0..arguments.full_or_quick(self.rounds.0, self.rounds.1) {
            let mut runs_per_second = [0.0; 2];
            for side in if round % 2 == 0 { [0, 1] } else { [1, 0] } {
                runs_per_second[side] = 1.0 / run_side(side)?.as_secs_f64();
            }
            rounds.add(runs_per_second[0], runs_per_second[1]);
            let has_enough_rounds = round >= 2 || run_started.elapsed() > QUICK_RUN_BUDGET;
            if arguments.quick && has_enough_rounds && started.elapsed() > QUICK_ROW_BUDGET {
                break;
            }
        }
        let [subject, baseline] = rounds.medians().map(|runs_per_second| match work {
            Work::Bytes(bytes) => format!("{:.2} GB/s", runs_per_second * bytes as f64 / 1e9),
            Work::Operations(count) => format!("{:.0} ops/s", runs_per_second * count as f64),
        });
        let [low, ratio, high] = [0.25, 0.5, 0.75].map(|fraction| rounds.ratio(fraction));
        if arguments.markdown {
            println!("| {} | {subject} | {baseline} | {ratio:.2} | {low:.2} to {high:.2} |", self.name);
        } else {
            println!("{:<28} {subject:>14} {baseline:>14} {ratio:>7.2}   {low:.2} to {high:.2}", self.name);
        }
        Ok(ratio)
    }
}

pub(crate) fn print_heading(arguments: &Arguments) {
    if arguments.markdown {
        println!("| benchmark | taffrail | baseline | ratio | quartiles |\n|---|--:|--:|--:|---|");
    } else {
        println!("{:<28} {:>14} {:>14} {:>7}   quartiles of the ratio", "name", "taffrail", "baseline", "ratio");
    }
}
