//! Runs the main workload for minutes, so that writeback, segment rolls, retention and scrubbing take part.
//!
//! ```text
//! cargo bench --bench sustained                          all rows, about 25 minutes
//! cargo bench --bench sustained -- paced 'sweep 200'     the rows whose names contain one of these
//! ```
//!
//! One producer sends keyed events of 1 KiB to 200 partitions, and one group reads them. A cluster has three nodes in
//! this process, and three replicas. A `raw` row does the file operations of the row above it, without taffrail.
//!
//! | Rows | Load |
//! |---|---|
//! | `paced` | a fixed rate, which should be about a third of the highest |
//! | `catch-up` | the same, and halfway through, a second group reads all retained events from the disk |
//! | `unlimited` | as fast as possible |
//! | `burst` | the same for three seconds, which the page cache absorbs |
//! | `sweep` | ten seconds at each of several rates, on 200 or 1,000 partitions |
//!
//! | Option | Default | Meaning |
//! |---|---|---|
//! | `--seconds` | `120` | the duration of a row; `burst` and `sweep` can only be shortened |
//! | `--rate` | `28000` | events per second of `paced` and `catch-up` |
//! | `--sweep` | `2500,5000,10000,15000,20000,30000` | events per second of `sweep` |
//! | `--segment-mib` | `8` | the segment size and the retention of a partition; a cluster needs 1,200 times that |
//!
//! Latency runs from the time at which an event should have been sent to the poll that returns it. A stall is the
//! longest time without an event. CPU time includes all nodes and clients. Idle time follows the load, and the deletion
//! of the topic follows that. The sweeps are plotted in `target/tmp/sustained-latency.svg`. The benchmark needs Linux.
//! Set `TMPDIR` to choose the file system.

#![expect(clippy::cast_precision_loss, reason = "casts only compute displayed figures")]

mod load;
mod measure;
mod plot;
mod raw;
mod system;

use std::path::Path;
use std::time::Duration;

use measure::{Load, Outcome};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
/// Applies a load to files in the given directory.
type Runner = fn(&Path, Load) -> Result<Outcome>;

const BURST: Duration = Duration::from_secs(3);
const SWEEP_STEP: Duration = Duration::from_secs(10);
const IDLE: Duration = Duration::from_secs(10);

struct Options {
    filters: Vec<String>,
    duration: Duration,
    rate: u32,
    sweep: Vec<u32>,
    segment_mib: u32,
}

impl Options {
    fn parse() -> Result<Self> {
        let mut options = Self {
            filters: Vec::new(),
            duration: Duration::from_secs(120),
            rate: 28_000,
            sweep: vec![2500, 5000, 10_000, 15_000, 20_000, 30_000],
            segment_mib: 8,
        };
        let mut arguments = std::env::args().skip(1).filter(|argument| argument != "--bench");
        while let Some(argument) = arguments.next() {
            if !argument.starts_with("--") {
                options.filters.push(argument);
                continue;
            }
            let value = arguments.next().ok_or_else(|| format!("{argument} requires a value"))?;
            match argument.as_str() {
                "--seconds" => options.duration = Duration::from_secs(value.parse()?),
                "--rate" => options.rate = value.parse()?,
                "--sweep" => options.sweep = value.split(',').map(|rate| Ok(rate.parse()?)).collect::<Result<_>>()?,
                "--segment-mib" => options.segment_mib = value.parse()?,
                _ => return Err(format!("unknown option {argument}; {} lists the options", file!()).into()),
            }
        }
        Ok(options)
    }

    fn selects(&self, name: &str) -> bool {
        self.filters.is_empty() || self.filters.iter().any(|filter| name.contains(filter))
    }
}

fn main() -> Result<()> {
    if !cfg!(target_os = "linux") {
        return Err("this benchmark needs Linux".into());
    }
    let options = Options::parse()?;
    let duration = options.duration;
    let segment_bytes = options.segment_mib << 20;
    let unlimited = Load { rate: None, partitions: 200, duration, segment_bytes, catch_up_at: None, idle: Some(IDLE) };
    let paced = Load { rate: Some(options.rate), ..unlimited };
    let burst = Load { duration: duration.min(BURST), idle: None, ..unlimited };
    let rows: [(&str, Runner, Load); _] = [
        ("cluster paced", load::cluster, paced),
        ("raw paced", raw::replicated, paced),
        ("cluster catch-up", load::cluster, Load { catch_up_at: Some(duration / 2), ..paced }),
        ("cluster unlimited", load::cluster, unlimited),
        ("raw unlimited", raw::replicated, unlimited),
        ("cluster burst", load::cluster, burst),
        ("standalone unlimited", load::standalone, unlimited),
        ("raw journaled", raw::journaled, unlimited),
    ];
    println!("{}", Outcome::HEADING);
    for (name, runner, load) in rows {
        if options.selects(name) {
            run_row(name, runner, load)?;
        }
    }
    run_sweeps(&options, Load { duration: duration.min(SWEEP_STEP), ..burst })
}

fn run_sweeps(options: &Options, step: Load) -> Result<()> {
    let sweeps: [(&str, Runner, u32); _] = [
        ("cluster sweep 200", load::cluster, 200),
        ("raw sweep 200", raw::replicated, 200),
        ("cluster sweep 1000", load::cluster, 1000),
    ];
    let mut curves = Vec::new();
    for (name, runner, partitions) in sweeps.into_iter().filter(|(name, ..)| options.selects(name)) {
        let mut outcomes = Vec::new();
        for &rate in &options.sweep {
            outcomes.push(run_row(name, runner, Load { rate: Some(rate), partitions, ..step })?);
        }
        curves.push((name, outcomes));
    }
    if curves.is_empty() {
        return Ok(());
    }
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(directory)?;
    let path = directory.join("sustained-latency.svg");
    plot::draw(&path, &curves)?;
    eprintln!("plot: {}", path.display());
    Ok(())
}

fn run_row(name: &str, runner: Runner, load: Load) -> Result<Outcome> {
    let directory = tempfile::tempdir()?;
    let outcome = runner(directory.path(), load)?;
    println!("| {name} {outcome}");
    Ok(outcome)
}
