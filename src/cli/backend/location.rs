//! The arguments that name a log: a directory, or `--server`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Arg, Command};

use super::directory::Directory;
use super::interface::{Access, Backend};
use super::server::Server;
use crate::Result;
use crate::cluster::connection::{ConnectionArguments, HELP_HEADING};
use crate::store::Store;

// A command lists this first, because it has the first positional argument.
#[derive(Debug, clap::Args)]
pub(crate) struct Location {
    /// The log's directory; leave it out with --server
    #[arg(required = true)]
    dir: Option<PathBuf>,
    /// Instead of a directory, use the running log or cluster that has this client address; any node will do
    #[arg(long, value_name = "[HOST:]PORT", help_heading = HELP_HEADING, conflicts_with = "store")]
    server: Option<String>,
    #[command(flatten, next_help_heading = HELP_HEADING)]
    connection: ConnectionArguments,
    #[command(flatten, next_help_heading = None)]
    store: Store,
}

impl Location {
    pub(crate) fn open(&self, access: Access) -> Result<Box<dyn Backend + '_>> {
        match (&self.server, &self.dir) {
            (Some(address), None) => Ok(Box::new(Server::connect(&self.connection, address)?)),
            (None, Some(dir)) => Ok(Box::new(Directory::open(dir, &self.store, access)?)),
            _ => Err("specify either a directory or --server".into()),
        }
    }
}

/// Adapts each command with a [`Location`] to the command line `words`.
///
/// Clap cannot omit a first positional argument that others follow: in `consume --server 9092 orders`, it would take
/// `orders` for the directory. If the line has `--server`, the directory therefore becomes a hidden option. Without
/// `--server`, the options for a connection are refused.
pub(crate) fn adapt_syntax(command: Command, words: &[OsString]) -> Command {
    let mut options = words.iter().map(|word| word.as_encoded_bytes()).take_while(|word| *word != b"--");
    let has_server = options.any(|word| word == b"--server" || word.starts_with(b"--server="));
    command.mut_subcommands(|command| {
        let has = |id: &str| command.get_arguments().any(|argument| argument.get_id() == id);
        if !has("dir") || !has("server") {
            command
        } else if has_server {
            command.mut_args(|argument| if argument.get_id() == "dir" { hide(argument) } else { argument })
        } else {
            command.mut_args(require_server)
        }
    })
}

fn hide(argument: Arg) -> Arg {
    argument.long("dir").required(false).hide(true)
}

fn require_server(argument: Arg) -> Arg {
    let is_for_connection = argument.get_help_heading() == Some(HELP_HEADING) && argument.get_id() != "server";
    if is_for_connection { argument.requires("server") } else { argument }
}
