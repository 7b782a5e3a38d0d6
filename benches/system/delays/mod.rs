//! Measures blocking calls on a machine whose syncs and round trips take milliseconds.
//!
//! Each row gives a time beside the least that the delays allow. That bound assumes that the caller's node is the
//! leader, coordinator or controller, and that all independent work overlaps. Another node needs one more round trip,
//! and a caller that arrives during a sync or a fetch waits for the next one. Small ratios are therefore normal. A
//! ratio that grows with the callers or the partitions shows work that is done in a row.

mod calls;
mod loops;
pub(crate) mod network;
mod steps;
pub(crate) mod syncs;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::value_parser;
use support::nodes::Nodes;
use taffrail::Log;

type Part = fn(&Arguments) -> Result<()>;

const PARTS: [(&str, Part); 9] = [
    ("writes", calls::writes),
    ("transactions", calls::transactions),
    ("lookups", calls::lookups),
    ("groups", calls::groups),
    ("loops", loops::loops),
    ("clients", calls::clients),
    ("admin", calls::admin),
    ("log", steps::log),
    ("partition", steps::partition),
];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// The parts to run. The default is all
    #[arg(value_parser = PARTS.map(|(name, _)| name))]
    parts: Vec<String>,
    /// The time that is added to each sync. Needs Linux unless it is 0
    #[arg(long, default_value_t = 5)]
    sync_ms: u64,
    /// The time that is added to each round trip between nodes
    #[arg(long, default_value_t = 5)]
    round_trip_ms: u64,
    /// The numbers of threads that each wait for their own call
    #[arg(long, value_delimiter = ',', default_value = "1,100", value_parser = value_parser!(u32).range(1..))]
    callers: Vec<u32>,
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    partitions: u32,
    /// 1 for a standalone log, or at least 3 for a cluster with three voters
    #[arg(long, default_value_t = 3)]
    nodes: u32,
    /// The time for which a call is repeated
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

pub(crate) fn run(arguments: &Arguments) -> Result<()> {
    let Arguments { parts, sync_ms, round_trip_ms, partitions, nodes, seconds, .. } = arguments;
    ensure!(*nodes == 1 || *nodes >= 3, "a cluster needs at least three nodes");
    ensure!(*seconds > 0.0, "--seconds must be positive");
    syncs::set_delay(arguments.sync())?;
    println!("nodes: {nodes}, partitions: {partitions}, sync: {sync_ms} ms, round trip: {round_trip_ms} ms");
    println!(
        "{:<36}{:>8}{:>10}{:>11}{:>11}{:>8}{:>12}",
        "call", "callers", "calls/s", "time, ms", "least, ms", "ratio", "syncs/call"
    );
    for (name, part) in PARTS {
        if parts.is_empty() || parts.iter().any(|selected| selected == name) {
            part(arguments)?;
        }
    }
    println!();
    Ok(())
}

impl Arguments {
    const fn is_standalone(&self) -> bool {
        self.nodes == 1
    }

    const fn sync(&self) -> Duration {
        Duration::from_millis(self.sync_ms)
    }

    const fn round_trip(&self) -> Duration {
        if self.is_standalone() { Duration::ZERO } else { Duration::from_millis(self.round_trip_ms) }
    }

    /// Returns the least time to commit a record. A standalone log syncs it, and a cluster replicates it.
    const fn commit(&self) -> Duration {
        if self.is_standalone() { self.sync() } else { self.round_trip() }
    }

    /// Returns the least time to make a change durable on several nodes, or in a standalone log.
    fn synced_commit(&self) -> Duration {
        self.sync() + self.round_trip()
    }

    /// Opens a standalone log, or a cluster whose node ids start at 1.
    fn start_nodes(&self) -> Result<Nodes> {
        if self.is_standalone() {
            return Nodes::start(1, std::convert::identity);
        }
        network::start_cluster(self.nodes, self.round_trip())
    }

    /// Prints the median time of `call` for each number of callers.
    fn repeat<T>(&self, name: &str, least: Duration, call: impl Fn() -> Result<T> + Sync) -> Result<()> {
        self.repeat_with(name, least, || Ok(()), |()| call())
    }

    /// Like [`Self::repeat`], for callers that each have their own client. Opening and dropping it are not timed.
    fn repeat_with<C: Send, T>(
        &self,
        name: &str,
        least: Duration,
        open: impl Fn() -> Result<C> + Sync,
        call: impl Fn(&mut C) -> Result<T> + Sync,
    ) -> Result<()> {
        for &callers in &self.callers {
            let mut clients = in_parallel(0..callers, |_| open())?;
            let row = Row::start(name, callers, least);
            let times = in_parallel(&mut clients, |client| {
                let mut times = Vec::new();
                while times.is_empty() || row.started.elapsed().as_secs_f64() < self.seconds {
                    let started = Instant::now();
                    call(client)?;
                    times.push(started.elapsed());
                }
                Ok(times)
            })?;
            row.print(times.concat(), 50);
        }
        Ok(())
    }
}

/// Prints the time of a single call.
fn once<T, E>(name: &str, least: Duration, call: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    let row = Row::start(name, 1, least);
    let output = call()?;
    row.print(vec![row.started.elapsed()], 50);
    Ok(output)
}

/// Closes the nodes together, because the last ones would otherwise wait for a controller.
pub(crate) fn stop_nodes(mut nodes: Nodes) -> Result<()> {
    in_parallel(nodes.logs.drain(..), |log: Log| Ok(log.close()?))?;
    Ok(())
}

/// Runs `work` on one thread for each input.
pub(crate) fn in_parallel<I: Send, T: Send>(
    inputs: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    thread::scope(|scope| {
        let threads: Vec<_> = inputs.into_iter().map(|input| scope.spawn(|| work(input))).collect();
        threads.into_iter().map(|thread| thread.join().expect("a caller should not panic")).collect()
    })
}

/// A measurement in progress.
struct Row<'a> {
    name: &'a str,
    callers: u32,
    least: Duration,
    started: Instant,
    syncs_before: u64,
}

impl<'a> Row<'a> {
    fn start(name: &'a str, callers: u32, least: Duration) -> Self {
        Self { name, callers, least, started: Instant::now(), syncs_before: syncs::count() }
    }

    /// Prints a percentile of the calls' times. The syncs are those of all nodes.
    fn print(&self, mut times: Vec<Duration>, percent: usize) {
        let Self { name, callers, .. } = self;
        let rate = times.len() as f64 / self.started.elapsed().as_secs_f64();
        let syncs = (syncs::count() - self.syncs_before) as f64 / times.len() as f64;
        let time = support::percentile(&mut times, percent).as_secs_f64() * 1e3;
        let least = self.least.as_secs_f64() * 1e3;
        let ratio = if self.least.is_zero() { "-".to_owned() } else { format!("{:.1}", time / least) };
        println!("{name:<36}{callers:>8}{rate:>10.0}{time:>11.1}{least:>11.1}{ratio:>8}{syncs:>12.2}");
    }
}
