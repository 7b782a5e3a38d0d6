//! Measures the whole system. `cargo bench --features system --bench system -- --help` lists the benchmarks.

#![expect(clippy::cast_precision_loss, reason = "casts only compute displayed figures")]

mod connections;
mod delays;
mod deployment;
mod failover;
mod growth;
mod handlers;
#[allow(dead_code, unreachable_pub, clippy::unwrap_used, reason = "shared with the tests")]
#[path = "../../tests/support/hooked_storage.rs"]
mod hooked_storage;
mod isolation;
mod page_cache;
mod release;
mod resources;
mod scale;
mod tiering;
mod workload;

use workload::{rounds, scenario, steady, sustained};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Measures the whole system. Set TMPDIR to choose the file system.
#[derive(clap::Parser)]
enum Command {
    /// The rate, latency and CPU time of keyed events on many partitions
    Workload(steady::Arguments),
    /// The same for minutes, and latency against rate
    Sustained(sustained::Arguments),
    /// The README's program under load, and costs that could grow, beside an earlier release
    Release(release::Arguments),
    /// A group that stops and catches up
    Scenario(scenario::Arguments),
    /// The fixed cost of a batch
    Rounds(workload::Layouts),
    /// Sixteen concurrent handlers on a backlog
    Handlers(handlers::Arguments),
    /// Blocking calls when syncs and round trips take milliseconds
    Delays(delays::Arguments),
    /// The pause when one of three processes fails
    Failover(failover::Arguments),
    /// `taffrail serve` with busy and idle connections
    Connections(connections::Arguments),
    /// A topic beside one with slow I/O
    Isolation,
    /// Uploads, remote reads and their requests
    Tiering(tiering::Arguments),
    /// How the cost of each operation depends on the size of the log
    Growth(growth::Arguments),
    /// The work of many nodes, many members, many segments and many deploys
    Scale(scale::Arguments),
    #[command(hide = true)]
    Node(deployment::TcpNode),
}

fn main() -> anyhow::Result<()> {
    match support::parse_arguments() {
        Command::Workload(arguments) => steady::run(&arguments),
        Command::Sustained(arguments) => sustained::run(&arguments),
        Command::Release(arguments) => release::run(&arguments),
        Command::Scenario(arguments) => scenario::run(&arguments),
        Command::Rounds(layouts) => rounds::run(&layouts),
        Command::Handlers(arguments) => handlers::run(&arguments),
        Command::Delays(arguments) => delays::run(&arguments),
        Command::Failover(arguments) => failover::run(&arguments),
        Command::Connections(arguments) => connections::run(&arguments),
        Command::Isolation => isolation::run(),
        Command::Tiering(arguments) => tiering::run(&arguments),
        Command::Growth(arguments) => growth::run(&arguments),
        Command::Scale(arguments) => scale::run(&arguments),
        Command::Node(node) => node.run(),
    }
}
