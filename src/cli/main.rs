//! The `taffrail` command-line tool. It uses only the public API of the library.
//!
//! Each command has a module with its `Arguments` and a `run` function. The commands share these modules:
//!
//! - `backend` is the log that a command works on, which is a directory or a server.
//! - `directory` opens a log for reading or writing.
//! - `path_kind` finds out what a path holds, for the advice in error messages.
//! - `store` opens the object store of a tiered log.
//! - `arguments` parses addresses, durations, sizes, topic settings and positions, and reads text files.
//! - `output` prints tables, JSON, errors and progress bars.
//! - `interrupt` handles Ctrl-C.
#![deny(unsafe_code)]

mod arguments;
mod backend;
mod backup;
mod cluster;
mod consume;
mod deletion;
mod directory;
mod dump;
mod groups;
mod interrupt;
mod migration;
mod output;
mod path_kind;
mod produce;
mod recovery;
mod serve;
mod store;
mod top;
mod topics;
mod verify;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use migration::{export, import};
use output::Output;
use recovery::{attach, repair, restore};

type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

const AFTER_HELP: &str = "\
Commands that only read work while the log is running. Commands that write to its directory need it to be closed.
With --server instead of the directory, the commands for topics, records and groups work on a running log or cluster.
Commands that can discard data or committed offsets are dry runs unless you pass --write.

The exit status is 0 on success, 1 after an error or if a problem was found, and 2 for invalid arguments.";

/// Inspects and maintains taffrail logs.
#[derive(Debug, Parser)]
#[command(name = "taffrail", bin_name = "taffrail", version, max_term_width = 120, after_help = AFTER_HELP)]
struct Cli {
    /// Print one JSON object per line instead of text
    #[arg(long, global = true, display_order = 100)]
    json: bool,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Topics(topics::Arguments),
    Groups(groups::Arguments),
    Top(top::Arguments),
    Serve(Box<serve::Arguments>),
    Cluster(Box<cluster::Arguments>),
    Users(serve::users::Arguments),
    Consume(consume::Arguments),
    Produce(produce::Arguments),
    CreateTopic(topics::create::Arguments),
    Configure(topics::configure::Arguments),
    DeleteRecords(deletion::records::Arguments),
    DeleteTopic(deletion::topic::Arguments),
    Dump(dump::Arguments),
    Verify(verify::Arguments),
    Repair(repair::Arguments),
    Recover(serve::recover::Arguments),
    Backup(backup::Arguments),
    Restore(restore::Arguments),
    Attach(attach::Arguments),
    Import(import::Arguments),
    Export(export::Arguments),
}

impl Command {
    /// Returns whether the command can make its change through a running server instead.
    const fn accepts_server(&self) -> bool {
        matches!(
            self,
            Self::Groups(_)
                | Self::Produce(_)
                | Self::CreateTopic(_)
                | Self::Configure(_)
                | Self::DeleteRecords(_)
                | Self::DeleteTopic(_)
        )
    }
}

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let matches = backend::location::adapt_syntax(Cli::command(), &words).get_matches_from(&words);
    let Cli { json, command } = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let out = Output { json };
    let result = match &command {
        Command::Topics(arguments) => topics::run(arguments, out),
        Command::Groups(arguments) => groups::run(arguments, out),
        Command::Top(arguments) => top::run(arguments, out),
        Command::Serve(arguments) => serve::run(arguments, out),
        Command::Cluster(arguments) => cluster::run(arguments, out),
        Command::Users(arguments) => serve::users::run(arguments, out),
        Command::Consume(arguments) => consume::run(arguments, out),
        Command::Produce(arguments) => produce::run(arguments, out),
        Command::CreateTopic(arguments) => topics::create::run(arguments, out),
        Command::Configure(arguments) => topics::configure::run(arguments, out),
        Command::DeleteRecords(arguments) => deletion::records::run(arguments, out),
        Command::DeleteTopic(arguments) => deletion::topic::run(arguments, out),
        Command::Dump(arguments) => dump::run(arguments, out),
        Command::Verify(arguments) => verify::run(arguments, out),
        Command::Repair(arguments) => repair::run(arguments, out),
        Command::Recover(arguments) => serve::recover::run(arguments, out),
        Command::Backup(arguments) => backup::run(arguments, out),
        Command::Restore(arguments) => restore::run(arguments, out),
        Command::Attach(arguments) => attach::run(arguments, out),
        Command::Import(arguments) => import::run(arguments, out),
        Command::Export(arguments) => export::run(arguments, out),
    };
    result.unwrap_or_else(|error| output::report_error(&*error, command.accepts_server()))
}
