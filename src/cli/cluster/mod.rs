//! `taffrail cluster`: inspects and changes a running cluster, through the client address of any node. Only `convert`
//! works on a directory instead.

mod attach;
pub(crate) mod connection;
mod convert;
mod losses;
mod moves;
mod nodes;
mod replicas;
mod status;
mod tls;
mod topology;

use std::env;
use std::process::ExitCode;

use self::connection::ConnectionArguments;
use self::moves::Goal;
use self::nodes::Change;
use crate::Result;
use crate::output::Output;

const DEFAULT_SERVER: &str = "127.0.0.1:9092";

/// Inspect and change a cluster
///
/// Connects to any running node, at the address that Kafka clients use. status, verify, attach and
/// acknowledge-corruption also work on a standalone server. convert needs no server, and works on a closed log.
///
/// A change only shows its plan unless you pass --write. The exception is verify, which acts at once on the corruption
/// that it finds.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[arg(long, global = true, value_name = "[HOST:]PORT", help_heading = connection::HELP_HEADING)]
    #[arg(help = "The client address of any node [default: $TAFFRAIL_SERVER, or 127.0.0.1:9092]")]
    server: Option<String>,
    #[command(flatten, next_help_heading = connection::HELP_HEADING)]
    connection: ConnectionArguments,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    Status(status::Arguments),
    /// Spread the replicas and leaders evenly over the nodes
    Rebalance(moves::MoveArguments),
    /// Move all replicas off a node, and cordon it
    Drain {
        /// The node's id
        #[arg(value_parser = nodes::parse_id)]
        node: taffrail::NodeId,
        #[command(flatten)]
        options: moves::MoveArguments,
    },
    /// Change the number of replicas of a topic
    ReplicationFactor {
        /// The topic to change
        topic: String,
        /// The new number of replicas
        replicas: u32,
        #[command(flatten)]
        options: moves::MoveArguments,
    },
    /// Cancel the running moves, and restore the original replicas
    Cancel {
        /// Cancel the moves
        #[arg(long)]
        write: bool,
    },
    /// Make a running node a voter
    AddVoter(nodes::Arguments),
    /// Remove a node from the voters; it keeps its replicas
    RemoveVoter(nodes::Arguments),
    /// Stop placing new replicas on a node
    Cordon(nodes::Arguments),
    /// Let a cordoned or drained node receive replicas again
    Uncordon(nodes::Arguments),
    /// Remove a node that was drained and stopped
    Unregister(nodes::Arguments),
    Verify(replicas::VerifyArguments),
    AcknowledgeCorruption(replicas::AcknowledgeArguments),
    /// Bring offline partitions back with replicas that are not in sync; this can lose committed records
    ElectUnclean(losses::Arguments),
    /// Accept the possible losses that status lists
    AcknowledgeLoss(losses::Arguments),
    /// Repair the object store, or continue in an empty one, and list the lost offsets
    Attach(crate::recovery::attach::Options),
    Convert(convert::Arguments),
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let default_server = || env::var("TAFFRAIL_SERVER").unwrap_or_else(|_| DEFAULT_SERVER.to_owned());
    let server = arguments.server.clone().unwrap_or_else(default_server);
    let connect = || arguments.connection.connect(&server);
    match &arguments.command {
        Command::Status(arguments) => status::run(connect()?, arguments, out),
        Command::Rebalance(options) => moves::run(connect()?, Goal::Rebalance, options, out),
        Command::Drain { node, options } => moves::run(connect()?, Goal::Drain(*node), options, out),
        Command::ReplicationFactor { topic, replicas, options } => {
            moves::run(connect()?, Goal::ReplicationFactor(topic, *replicas), options, out)
        }
        Command::Cancel { write } => moves::cancel(connect()?, *write, out),
        Command::AddVoter(arguments) => nodes::run(connect()?, Change::AddVoter, arguments, out),
        Command::RemoveVoter(arguments) => nodes::run(connect()?, Change::RemoveVoter, arguments, out),
        Command::Cordon(arguments) => nodes::run(connect()?, Change::Cordon, arguments, out),
        Command::Uncordon(arguments) => nodes::run(connect()?, Change::Uncordon, arguments, out),
        Command::Unregister(arguments) => nodes::run(connect()?, Change::Unregister, arguments, out),
        Command::Verify(arguments) => replicas::verify(connect()?, arguments, out),
        Command::AcknowledgeCorruption(arguments) => replicas::acknowledge(connect()?, arguments, out),
        Command::ElectUnclean(arguments) => losses::elect(connect()?, arguments, out),
        Command::AcknowledgeLoss(arguments) => losses::acknowledge(connect()?, arguments, out),
        Command::Attach(options) => attach::run(connect()?, options, out),
        Command::Convert(arguments) => convert::run(arguments, out),
    }
}
