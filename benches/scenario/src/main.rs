//! Runs a realistic workload with the default settings, on one node and on three.
//!
//! ```text
//! cargo bench --bench scenario                  about two minutes
//! cargo bench --bench scenario -- --quick       under a minute
//! cargo bench --bench scenario -- --nodes 3     only the cluster
//! cargo bench --bench scenario -- --rate 50000  events per second
//! ```
//!
//! One producer publishes 1 KiB events, keyed by account, to 200 partitions at a fixed rate. Four consumer groups read
//! them. One group stops for a while, and then catches up from a cold cache while publishing continues. Every group
//! checks that it receives each account's events exactly once and in order.
//!
//! Latencies are measured from the time at which an event should have been sent, so a stall counts against every event
//! that it delays. The three nodes run in this process, and share its cores and disk.
//!
//! The lag plot is written to `target/tmp/scenario-lag.svg`. The logs are created in a temporary directory; set
//! `TMPDIR` to choose the file system.

#![expect(clippy::cast_precision_loss, reason = "casts only compute displayed figures")]

mod page_cache;
mod plot;
mod report;
mod timeline;
mod workload;

use std::path::Path;
use std::time::Duration;

use workload::Settings;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

fn main() -> Result<()> {
    let mut node_counts = vec![1, 3];
    let mut rate = 20_000;
    let mut seconds = [10, 20, 15];
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        let mut number = || {
            let number = arguments.next().and_then(|text| text.parse::<u32>().ok()).filter(|number| *number > 0);
            number.ok_or_else(|| format!("{argument} requires a positive number"))
        };
        match argument.as_str() {
            "--bench" => {}
            "--quick" => seconds = [3, 3, 9],
            "--nodes" => node_counts = vec![number()?],
            "--rate" => rate = number()?,
            other => return Err(format!("unknown argument {other}; expected --quick, --nodes N or --rate N").into()),
        }
    }
    let [steady, stopped, resumed] = seconds.map(Duration::from_secs);
    let mut reports = Vec::new();
    for nodes in node_counts {
        let report = workload::run(tempfile::tempdir()?.path(), Settings { nodes, rate, steady, stopped, resumed })?;
        report.print();
        reports.push(report);
    }
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
    std::fs::create_dir_all(directory)?;
    let path = directory.join("scenario-lag.svg");
    plot::draw(&path, &reports)?;
    println!("\nlag plot: {}", path.display());
    Ok(())
}
