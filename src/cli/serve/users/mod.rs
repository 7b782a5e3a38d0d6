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
use super::grants::QUOTES;
use crate::Result;
use crate::arguments::text::{entries, parse_name, read_text, trimmed_lines};
use crate::output::{Output, plural};

const WITHOUT_PREFIX: &str = "write the name without Kafka's prefix User:";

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
        #[arg(value_parser = parse_name)]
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
        /// A file whose lines have the form NAME:PASSWORD, or start with # if they are comments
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
    if entries(&text).next().is_none() {
        return Err(format!("{path} has no users; add one with `taffrail users set {path} NAME`").into());
    }
    if is_plain_text(&text) {
        return Err(format!("{path} has plain-text passwords; hash them with `taffrail users convert {path}`").into());
    }
    Ok(text.parse().map_err(|error| format!("cannot use {path}: {}", reason(error)))?)
}

fn set(path: &Path, name: &str, out: Output) -> Result<()> {
    if name.starts_with("User:") {
        return Err(WITHOUT_PREFIX.into());
    }
    let password = read_password()?;
    let replacement = Replacement::start(path)?;
    let is_new = !path.try_exists()? || entries(&read_text(path)?).next().is_none();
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
        return Err(format!("{path} is not a file of plain-text passwords, with only lines of NAME:PASSWORD").into());
    }
    let mut users = Users::new();
    for (number, line) in entries(&text) {
        let Some((name, password)) = line.split_once(':') else {
            return Err(format!("line {number} of {path} is not NAME:PASSWORD").into());
        };
        let (name, password) = (name.trim_end(), password.trim_start());
        if let Some(problem) = find_likely_mistake(name, password) {
            return Err(format!("line {number} of {path}: {problem}").into());
        }
        if users.names().any(|other| other == name) {
            return Err(format!("line {number} of {path} repeats the user {name}").into());
        }
        users.set_password(name, password).map_err(|error| format!("line {number} of {path}: {}", reason(error)))?;
    }
    save(replacement, &users, out)
}

/// Returns a message if the author of a line probably did not mean this name and password literally.
fn find_likely_mistake(name: &str, password: &str) -> Option<String> {
    /// How the hashes of `htpasswd` and `crypt` start.
    const HASHES: [&str; 8] = ["$apr1$", "$2a$", "$2b$", "$2y$", "$5$", "$6$", "$y$", "{SHA}"];

    if name.starts_with(';') || name.starts_with("//") {
        return Some("this looks like a comment, but a comment starts with #".to_owned());
    }
    let problem = if password.split_whitespace().skip(1).any(|word| word.starts_with('#')) {
        "a comment needs a line of its own"
    } else if name.starts_with(QUOTES) || password.starts_with(QUOTES) {
        "write the name and the password without quotes"
    } else if name.eq_ignore_ascii_case("User") && password.contains(':') {
        WITHOUT_PREFIX
    } else if HASHES.iter().any(|prefix| password.starts_with(prefix)) {
        "expected the password, and not its hash"
    } else {
        return None;
    };
    Some(format!("{problem}; if the line is right, remove it, and add that user with `taffrail users set`"))
}

fn save(replacement: Replacement, users: &Users, out: Output) -> Result<()> {
    replacement.finish(&users.encode())?;
    let count = users.names().count();
    out.text(format_args!("saved {}; a running server needs SIGHUP or a restart", plural(count, "user")))?;
    out.json(&json!({"users": count}))?;
    Ok(())
}

/// Returns `true` if some entry has the form `NAME:PASSWORD`, and none is a salted credential.
fn is_plain_text(text: &str) -> bool {
    entries(text).any(|(_, line)| line.contains(':')) && !entries(text).any(|(_, line)| line.starts_with("SCRAM-SHA-"))
}

fn read_password() -> Result<String> {
    if !io::stdin().is_terminal() {
        // Skip blank lines, but stop at a read error.
        let line = trimmed_lines(io::stdin().lock()).find(|line| !line.as_ref().is_ok_and(String::is_empty));
        let line = line.ok_or("stdin has no password")?;
        return Ok(line.map_err(|error| format!("cannot read the password from stdin: {error}"))?);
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
