//! Measures tiered storage with its default settings, on a store in memory that adds 50 ms to each request.
//!
//! A ratio is the median of several rounds, in each of which both sides run. The parts need 8 GiB of memory.

mod reads;
mod store;
mod writes;

use anyhow::Result;
use support::nodes::{TIMEOUT, TOPIC, send_keyed};
use taffrail::{Log, TopicConfig};

const EVENT: [u8; 1024] = [7; 1024];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    #[arg(default_values = ["produce", "history", "partitions", "move", "manifest"])]
    parts: Vec<Part>,
}

#[derive(Clone, clap::ValueEnum)]
enum Part {
    Produce,
    History,
    Partitions,
    Move,
    Manifest,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    println!("| Measure | Result | Target | Details |");
    println!("|---|--:|--:|---|");
    for part in &arguments.parts {
        match part {
            Part::Produce => writes::produce_rates()?,
            Part::History => reads::one_partition()?,
            Part::Partitions => reads::many_partitions()?,
            Part::Move => writes::move_time()?,
            Part::Manifest => {
                let bytes = taffrail::testkit::bucket::largest_manifest_bytes(500_000);
                println!("| Manifest for up to 500,000 objects | {} KiB | ≤ 128 | |", bytes.div_ceil(1024));
            }
        }
    }
    Ok(())
}

/// Creates a topic, and waits until its manifests are claimed.
fn create_topic(log: &Log, config: TopicConfig) -> Result<()> {
    log.create_topic(TOPIC, config)?;
    log.upload(TIMEOUT)?;
    Ok(())
}

fn produce(log: &Log, events: u64) -> Result<()> {
    send_keyed(&log.producer().open()?, events, &EVENT)
}

fn print_ratio(rounds: &support::Rounds, measure: &str, target: &str, unit: &str) {
    let [lowest, ratio, highest] = [0.0, 0.5, 1.0].map(|fraction| rounds.ratio(fraction));
    let [subject, baseline] = rounds.medians();
    let details = format!("{subject:.0} against {baseline:.0} {unit}; rounds from {lowest:.2} to {highest:.2}");
    println!("| {measure} | {ratio:.2} | {target} | {details} |");
}
