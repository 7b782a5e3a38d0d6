//! `taffrail users`: edits the file that `serve --users` reads.

mod replacement;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use console::Term;
use serde_json::json;
use taffrail::Error;
use taffrail::wire::Users;

use self::replacement::Replacement;
use crate::Result;
use crate::directory::read_text;
use crate::output::{Output, plural};

/// Edit the file of users for serve --users
///
/// The file has salted hashes instead of passwords. Give every node a copy of the same file. A node reads it when it
/// starts, and on SIGHUP.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Add a user or change a password, which is read from a prompt or the first line of stdin
    Set {
        /// The file of users, which is created if it does not exist
        file: PathBuf,
        /// The user's name
        name: String,
    },
    /// Remove a user
    Remove {
        /// The file of users
        file: PathBuf,
        /// The user's name
        name: String,
    },
    /// Print the names of the users
    List {
        /// The file of users
        file: PathBuf,
    },
    /// Replace plain-text passwords with hashes
    Convert {
        /// A file whose lines have the form NAME:PASSWORD
        file: PathBuf,
    },
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    match &arguments.command {
        Command::Set { file, name } => set(file, name, out)?,
        Command::Remove { file, name } => remove(file, name, out)?,
        Command::List { file } => list(file, out)?,
        Command::Convert { file } => convert(file, out)?,
    }
    Ok(ExitCode::SUCCESS)
}

pub(super) fn load(path: &Path) -> Result<Users> {
    let text = read_text(path)?;
    let path = path.display();
    if text.trim().is_empty() {
        return Err(format!("{path} has no users; add one with `taffrail users set {path} NAME`").into());
    }
    if is_plain_text(&text) {
        return Err(format!("{path} has plain-text passwords; hash them with `taffrail users convert {path}`").into());
    }
    Ok(text.parse().map_err(|error| format!("cannot use {path}: {}", reason(error)))?)
}

fn set(path: &Path, name: &str, out: Output) -> Result<()> {
    let password = read_password()?;
    let replacement = Replacement::start(path)?;
    let is_new = !path.try_exists()? || read_text(path)?.trim().is_empty();
    let mut users = if is_new { Users::new() } else { load(path)? };
    users.set_password(name, &password).map_err(reason)?;
    save(replacement, &users, out)
}

fn remove(path: &Path, name: &str, out: Output) -> Result<()> {
    let replacement = Replacement::start(path)?;
    let mut users = load(path)?;
    let existed = users.remove(name);
    if !existed {
        return Err(format!("{} has no user {name}; see `taffrail users list`", path.display()).into());
    }
    save(replacement, &users, out)
}

fn list(path: &Path, out: Output) -> Result<()> {
    for name in load(path)?.names() {
        out.text(name)?;
        out.json(&json!({"user": name}))?;
    }
    Ok(())
}

fn convert(path: &Path, out: Output) -> Result<()> {
    let replacement = Replacement::start(path)?;
    let text = read_text(path)?;
    let path = path.display();
    if !is_plain_text(&text) {
        return Err(format!("{path} is not a file of plain-text passwords").into());
    }
    let mut users = Users::new();
    for (number, line) in (1_u64..).zip(text.lines()) {
        if line.is_empty() {
            continue;
        }
        let Some((name, password)) = line.split_once(':') else {
            return Err(format!("line {number} of {path} is not NAME:PASSWORD").into());
        };
        if users.names().any(|other| other == name) {
            return Err(format!("line {number} of {path} repeats the user {name}").into());
        }
        users.set_password(name, password).map_err(|error| format!("line {number} of {path}: {}", reason(error)))?;
    }
    save(replacement, &users, out)
}

fn save(replacement: Replacement, users: &Users, out: Output) -> Result<()> {
    replacement.finish(&users.encode())?;
    let count = users.names().count();
    out.text(format_args!("saved {}; a running server needs SIGHUP or a restart", plural(count, "user")))?;
    out.json(&json!({"users": count}))?;
    Ok(())
}

/// Returns `true` if the first line has the form `NAME:PASSWORD`, and no line is a salted credential.
fn is_plain_text(text: &str) -> bool {
    let first_line = text.trim_start().lines().next().unwrap_or_default();
    first_line.contains(':') && !text.lines().any(|line| line.starts_with("SCRAM-SHA-"))
}

fn read_password() -> Result<String> {
    if !io::stdin().is_terminal() {
        let line = io::stdin().lines().next().ok_or("stdin has no password")?;
        return Ok(line?);
    }
    let password = prompt("Password: ")?;
    let repeated = prompt("Repeat it: ")?;
    if password != repeated {
        return Err("the passwords differ".into());
    }
    Ok(password)
}

fn prompt(text: &str) -> io::Result<String> {
    let terminal = Term::stderr();
    terminal.write_str(text)?;
    terminal.read_secure_line()
}

/// Returns an error's message without the name of the library's setting.
fn reason(error: Error) -> String {
    match error {
        Error::InvalidConfig { reason, .. } => reason,
        other => other.to_string(),
    }
}
