//! Runs the `taffrail` binary.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../../../../tests/tcp/certificates.rs"]
mod certificates;
#[path = "../cloud_providers/server.rs"]
mod fake_server;
#[path = "../../../../tests/support/mod.rs"]
mod support;
#[expect(dead_code, reason = "these tests send the requests over sockets, and need only some of them")]
#[path = "../../../../tests/wire/client.rs"]
mod wire;

mod administration;
mod cluster;
#[cfg(target_os = "linux")]
mod connections;
mod consume;
mod dump;
mod errors;
mod export;
mod freshness;
mod groups;
#[cfg(target_os = "linux")]
mod hostile;
mod input;
mod legacy_format;
mod monitoring;
mod on_call;
mod produce;
mod remote;
mod runbook;
mod security;
mod serve;
mod store_urls;
mod tiering;
mod users;

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use taffrail::config::Retention;
use taffrail::{Log, Record, TopicConfig};
use tempfile::TempDir;

use crate::support::trees::{Tree, snapshot_directory};

/// Returns a command for the binary, with all three streams piped.
fn command() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_taffrail"));
    // No test may reach a server that happens to run on this machine.
    command.env("TAFFRAIL_SERVER", "127.0.0.1:0").env_remove("TAFFRAIL_PASSWORD");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// The result of a command.
#[derive(Debug)]
struct Run {
    code: Option<i32>,
    stdout: String,
    stderr: String,
}

impl Run {
    fn of(command: &mut Command, input: &[u8]) -> Self {
        let mut child = command.spawn().unwrap();
        // A command that fails may exit without reading its input.
        let _ = child.stdin.take().unwrap().write_all(input);
        Self::wait(child)
    }

    fn wait(child: Child) -> Self {
        let output = child.wait_with_output().unwrap();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self { code: output.status.code(), stdout: text(&output.stdout), stderr: text(&output.stderr) }
    }

    #[track_caller]
    fn success(self) -> Self {
        assert_eq!(self.code, Some(0), "{self:?}");
        self
    }

    fn json_lines(&self) -> Vec<Value> {
        self.stdout.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[track_caller]
    fn json(&self) -> Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// A temporary working directory for commands. The log is in `data`.
struct Workspace(TempDir);

impl Workspace {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    /// Creates a closed log whose topic `orders` has the values `value 0`, `value 1` and so on, in two segments.
    fn with_orders(count: usize) -> Self {
        let workspace = Self::new();
        let log = workspace.open();
        log.create_topic("orders", TopicConfig::new().retention(Retention::forever())).unwrap();
        let mut producer = log.producer().open().unwrap();
        for index in 0..count {
            let _ = producer.send("orders", Record::new(&format!("value {index}"))).unwrap();
            // With fewer than 100 records, each gets its own batch. Otherwise, flush only before the segment rolls.
            if count < 100 || index + 1 == count / 2 {
                producer.flush().unwrap();
            }
            if index + 1 == count / 2 {
                log.partition(("orders", 0)).unwrap().roll().unwrap();
            }
        }
        log.close().unwrap();
        workspace
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Opens the log without threads, so that its files change only when the test uses it.
    fn open(&self) -> Log {
        Log::builder(self.path("data")).background_threads(false).open().unwrap()
    }

    fn snapshot(&self) -> Tree {
        snapshot_directory(self.0.path())
    }

    fn flip_bit(&self, file: &str, position: usize) {
        let mut bytes = std::fs::read(self.path(file)).unwrap();
        bytes[position] ^= 1;
        std::fs::write(self.path(file), bytes).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command();
        command.current_dir(self.0.path()).args(line.split_whitespace());
        command
    }

    fn run(&self, line: &str) -> Run {
        self.run_with_input(line, b"")
    }

    fn run_with_input(&self, line: &str, input: &[u8]) -> Run {
        Run::of(&mut self.command(line), input)
    }

    /// Adds a user to the file `users`.
    fn set_password(&self, name: &str, password: &str) {
        self.run_with_input(&format!("users set users {name}"), format!("{password}\n").as_bytes()).success();
    }

    /// Runs a command that must succeed, and returns its stdout.
    #[track_caller]
    fn ok(&self, line: &str) -> String {
        self.run(line).success().stdout
    }

    /// Runs a command that must fail with a one-line message that contains `expected`.
    #[track_caller]
    fn fails(&self, line: &str, expected: &str) {
        let Run { code, stdout, stderr } = self.run(line);
        assert_eq!((code, stdout.as_str()), (Some(1), ""), "{line}: {stderr}");
        let lines: Vec<_> = stderr.lines().filter(|line| !line.starts_with("note: ")).collect();
        assert!(lines.len() == 1 && lines[0].starts_with("error: ") && lines[0].contains(expected), "{line}: {stderr}");
        // Guards against `Debug` output, and against advice to call a library function.
        assert!(!stderr.contains(['{', '}']) && !stderr.contains("::"), "{line}: {stderr}");
    }
}

/// A child process that is killed when this value is dropped.
struct Running(Child);

impl Running {
    fn lines(&mut self) -> impl Iterator<Item = String> + use<> {
        BufReader::new(self.0.stdout.take().unwrap()).lines().map(Result::unwrap)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.0.kill().is_ok() {
            // Only reaps the process. Its exit status does not matter.
            let _ = self.0.wait();
        }
    }
}
