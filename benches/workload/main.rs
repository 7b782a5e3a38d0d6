//! Measures the main workload: one producer sends keyed events of 1 KiB to many partitions, and consumer groups read
//! them. All settings have their defaults, and a cluster has three nodes and three replicas.
//!
//! ```text
//! cargo bench --features tls --bench workload
//! cargo bench --features tls --bench workload -- --setup cluster --rate 10000 --partitions 1,200
//! cargo bench --features tls --bench workload -- rounds --partitions 200,1000
//! ```
//!
//! `rounds` measures the cost of a batch instead, as `rounds.rs` describes.
//!
//! | Option | Default | Meaning |
//! |---|---|---|
//! | `--setup` | `standalone,cluster,tcp,tls` | `cluster` runs in one process; `tcp` and `tls` run in three |
//! | `--rate` | `1000,10000,unlimited` | events per second |
//! | `--partitions` | `1,200,1000` | |
//! | `--groups` | `1`, and also `4` for an unlimited rate on 200 partitions | each has one consumer |
//! | `--seconds` | `4` | the measured time of each row, after one second of warm-up |
//!
//! Latency runs from the time at which an event should have been sent to the poll that returns it. CPU time is that of
//! all processes, including the clients. An unlimited rate is compared with a raw loop that writes each event once, to
//! as many files. Set `TMPDIR` to choose the file system.

#![expect(clippy::cast_precision_loss, reason = "casts only compute displayed rates")]

mod deployment;
mod load;
mod memory;
mod raw;
mod rounds;

use std::str::FromStr;
use std::time::Duration;

use deployment::{Deployment, Setup};
use load::{Load, Rate};

type BenchResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

const EVENT_BYTES: usize = 1024;

struct Options {
    setups: Vec<Setup>,
    rates: Vec<Rate>,
    partitions: Vec<u32>,
    groups: Option<Vec<usize>>,
    duration: Duration,
}

fn main() -> BenchResult<()> {
    let arguments: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let Some((first, rest)) = arguments.split_first()
        && first == deployment::NODE_COMMAND
    {
        return deployment::run_child_node(rest);
    }
    if let Some((first, rest)) = arguments.split_first()
        && first == "rounds"
    {
        let options = parse_options(rest)?;
        return rounds::run(&options.setups, &options.partitions);
    }
    let options = parse_options(&arguments)?;
    println!(
        "| Setup | Rate | Partitions | Groups | Events/s | p50 ms | p99 ms | Cores | CPU µs/event | Of raw loop |"
    );
    println!("|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    for &setup in &options.setups {
        for &rate in &options.rates {
            for &partitions in &options.partitions {
                let group_counts = match &options.groups {
                    Some(counts) => counts.clone(),
                    None if rate == Rate::Unlimited && partitions == 200 => vec![1, 4],
                    None => vec![1],
                };
                for groups in group_counts {
                    run_row(setup, Load { rate, partitions, groups, duration: options.duration })?;
                }
            }
        }
    }
    Ok(())
}

fn run_row(setup: Setup, load: Load) -> BenchResult<()> {
    let mut deployment = Deployment::start(setup, |builder| builder)?;
    let outcome = load.run(&mut deployment)?;
    deployment.stop()?;

    let Load { rate, partitions, groups, .. } = load;
    let events = outcome.events_per_second;
    let mut ratio = String::new();
    if rate == Rate::Unlimited {
        let raw = raw::events_per_second(partitions)?;
        ratio = format!("{:.2} of {raw:.0}", events / raw);
    }
    let p50 = outcome.p50.as_secs_f64() * 1e3;
    let p99 = outcome.p99.as_secs_f64() * 1e3;
    let cores = outcome.cores;
    let cost = cores * 1e6 / events;
    println!(
        "| {setup} | {rate} | {partitions} | {groups} | {events:.0} | {p50:.2} | {p99:.2} | {cores:.2} | {cost:.1} | \
         {ratio} |"
    );
    Ok(())
}

fn parse_options(arguments: &[String]) -> BenchResult<Options> {
    let mut options = Options {
        setups: vec![Setup::Standalone, Setup::Cluster, Setup::Tcp, Setup::Tls],
        rates: vec![Rate::PerSecond(1000), Rate::PerSecond(10_000), Rate::Unlimited],
        partitions: vec![1, 200, 1000],
        groups: None,
        duration: Duration::from_secs(4),
    };
    for pair in arguments.chunks(2) {
        let [name, value] = pair else {
            return Err(format!("{} requires a value", pair[0]).into());
        };
        match name.as_str() {
            "--setup" => options.setups = parse_list(value)?,
            "--rate" => options.rates = parse_list(value)?,
            "--partitions" => options.partitions = parse_list(value)?,
            "--groups" => options.groups = Some(parse_list(value)?),
            "--seconds" => options.duration = Duration::try_from_secs_f64(value.parse()?)?,
            _ => return Err(format!("unknown option {name}; benches/workload/main.rs lists the options").into()),
        }
    }
    Ok(options)
}

fn parse_list<T: FromStr>(list: &str) -> BenchResult<Vec<T>> {
    let mut values = Vec::new();
    for item in list.split(',') {
        values.push(item.parse().map_err(|_| format!("invalid value {item:?}"))?);
    }
    Ok(values)
}
