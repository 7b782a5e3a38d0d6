//! Measures tiered storage with its default settings, on a store in memory that adds 50 ms to each request.
//!
//! ```text
//! cargo bench --features tiering --bench tiering
//! cargo bench --features tiering --bench tiering -- history move
//! ```
//!
//! The parts are `produce`, `history`, `partitions`, `move` and `manifest`. A ratio is the median of several rounds, in
//! each of which both sides run. The parts need 8 GiB of memory. Set `TMPDIR` to choose the file system.

#![expect(clippy::cast_precision_loss, reason = "casts only compute displayed rates")]

#[path = "../workload/memory.rs"]
mod memory;
mod reads;
mod setup;
mod store;
mod writes;

type BenchResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn main() -> BenchResult<()> {
    let mut parts: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if parts.is_empty() {
        parts = ["produce", "history", "partitions", "move", "manifest"].map(str::to_owned).to_vec();
    }
    println!("| Measure | Result | Target | Details |");
    println!("|---|--:|--:|---|");
    for part in parts {
        match part.as_str() {
            "produce" => writes::produce_rates()?,
            "history" => reads::one_partition()?,
            "partitions" => reads::many_partitions()?,
            "move" => writes::move_time()?,
            "manifest" => {
                let bytes = taffrail::testkit::bucket::largest_manifest_bytes(500_000);
                println!("| Manifest for up to 500,000 objects | {} KiB | ≤ 128 | |", bytes.div_ceil(1024));
            }
            _ => return Err(format!("unknown part {part}; benches/tiering/main.rs lists the parts").into()),
        }
    }
    Ok(())
}

/// The values of a subject and its baseline in each round.
#[derive(Default)]
struct Comparison {
    subject: Vec<f64>,
    baseline: Vec<f64>,
    ratios: Vec<f64>,
}

impl Comparison {
    fn add(&mut self, subject: f64, baseline: f64) {
        self.subject.push(subject);
        self.baseline.push(baseline);
        self.ratios.push(subject / baseline);
    }

    fn print(mut self, measure: &str, target: &str, unit: &str) {
        let [lowest, ratio, highest] = [0, 50, 100].map(|percent| percentile(&mut self.ratios, percent));
        let subject = percentile(&mut self.subject, 50);
        let baseline = percentile(&mut self.baseline, 50);
        println!(
            "| {measure} | {ratio:.2} | {target} | {subject:.0} against {baseline:.0} {unit}; rounds from {lowest:.2} \
             to {highest:.2} |"
        );
    }
}

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) * percent / 100]
}
