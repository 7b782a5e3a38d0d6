//! Reduces the samples to medians, and formats them as Markdown.

use std::fmt::Write as _;
use std::fs;

use anyhow::Result;
use support::quantile;

use crate::measure::Sample;
use crate::rows::Row;
use crate::stores::{PEERS, RAW_LOOP, TAFFRAIL_FORWARDS};

/// The runs of one library in one row.
pub struct Outcome {
    pub library: &'static str,
    /// The median of each field.
    pub median: Sample,
    pub min_rate: f64,
    pub max_rate: f64,
}

impl Outcome {
    /// Summarizes an odd number of samples.
    pub fn new(library: &'static str, samples: &[Sample]) -> Self {
        let rate = |fraction| quantile(samples.iter().map(|sample| sample.records_per_second), fraction);
        let median = Sample {
            records_per_second: rate(0.5),
            peak_memory_mib: quantile(samples.iter().map(|sample| sample.peak_memory_mib), 0.5),
            write_amplification: quantile(samples.iter().map(|sample| sample.write_amplification), 0.5),
        };
        Self { library, median, min_rate: rate(0.0), max_rate: rate(1.0) }
    }

    pub fn rate(&self) -> f64 {
        self.median.records_per_second
    }

    pub fn is_peer(&self) -> bool {
        PEERS.iter().any(|peer| peer.name == self.library)
    }
}

/// The outcomes of one row. The first is taffrail's, and at least one is a peer's.
pub struct RowResult {
    pub row: Row,
    pub outcomes: Vec<Outcome>,
}

impl RowResult {
    pub fn taffrail(&self) -> &Outcome {
        &self.outcomes[0]
    }

    pub fn best_peer(&self) -> &Outcome {
        let peers = self.outcomes.iter().filter(|outcome| outcome.is_peer());
        peers.max_by(|a, b| a.rate().total_cmp(&b.rate())).expect("every row has a peer")
    }

    /// Returns taffrail's rate divided by that of the best peer.
    pub fn ratio(&self) -> f64 {
        self.taffrail().rate() / self.best_peer().rate()
    }
}

/// Formats a rate with three significant digits, such as `45.6k`.
pub fn format_rate(rate: f64) -> String {
    let (value, unit) = if rate >= 999_500.0 { (rate / 1e6, "M") } else { (rate / 1e3, "k") };
    let decimals = usize::from(value < 99.95) + usize::from(value < 9.995);
    format!("{value:.decimals$}{unit}")
}

/// Describes the CPU and the operating system.
pub fn machine() -> String {
    let cpus = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = cpus.lines().find_map(|line| Some(line.strip_prefix("model name")?.split_once(':')?.1.trim()));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    format!("{}, {cores} cores, {}", model.unwrap_or(std::env::consts::ARCH), std::env::consts::OS)
}

/// Returns a summary table, followed by one table per row.
pub fn markdown(results: &[RowResult]) -> Result<String> {
    let mut text = format!("# taffrail and its peers\n\nMedians in records per second on {}.\n\n", machine());
    writeln!(text, "| Row | taffrail | Best peer | Its rate | Ratio | Raw loop |\n|---|--:|---|--:|--:|--:|")?;
    for result in results {
        let name = result.row.name;
        let peer = result.best_peer();
        let rate = format_rate(result.taffrail().rate());
        let peer_rate = format_rate(peer.rate());
        let raw = result.outcomes.iter().find(|outcome| outcome.library == RAW_LOOP.name);
        let raw_rate = raw.map_or_default(|raw| format_rate(raw.rate()));
        writeln!(text, "| {name} | {rate} | {} | {peer_rate} | {:.2} | {raw_rate} |", peer.library, result.ratio())?;
    }
    for result in results {
        write_details(&mut text, result)?;
    }
    Ok(text)
}

fn write_details(text: &mut String, result: &RowResult) -> Result<()> {
    writeln!(text, "\n## {}\n\nEach run has {} records.\n", result.row.name, result.row.records)?;
    writeln!(text, "| Library | Records/s | Range | Peak memory | Bytes written per payload byte |")?;
    writeln!(text, "|---|--:|--:|--:|--:|")?;
    for outcome in &result.outcomes {
        let [rate, min, max] = [outcome.rate(), outcome.min_rate, outcome.max_rate].map(format_rate);
        let Sample { peak_memory_mib: memory, write_amplification: written, .. } = outcome.median;
        writeln!(text, "| {} | {rate} | {min} to {max} | {memory:.0} MiB | {written:.2} |", outcome.library)?;
    }
    let forwards = result.outcomes.iter().find(|outcome| outcome.library == TAFFRAIL_FORWARDS.name).map(|forwards| {
        format!("- taffrail reaches {:.2} of its forward speed.\n", result.taffrail().rate() / forwards.rate())
    });
    let exclusions = PEERS.iter().filter_map(|peer| {
        (peer.exclusion)(&result.row).map(|reason| format!("- {} does not take part: {reason}.\n", peer.name))
    });
    let notes: String = forwards.into_iter().chain(exclusions).collect();
    if !notes.is_empty() {
        write!(text, "\n{notes}")?;
    }
    Ok(())
}
