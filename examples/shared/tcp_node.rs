//! The demonstration that `tcp_node` runs without arguments. It starts three nodes as child processes on loopback, then
//! kills and restarts one of them.

use std::io::{self, BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use super::program::AppResult;

const TIME_LIMIT: Duration = Duration::from_secs(30);

pub(crate) fn run() -> AppResult<()> {
    let (program, root, addresses) = (std::env::current_exe()?, tempfile::tempdir()?, free_addresses()?);
    let deadline = Instant::now() + TIME_LIMIT;
    let start = |command: &str, id: &str| {
        Process::start(Command::new(&program).args([command, id]).arg(root.path().join(id)).arg(&addresses), deadline)
    };
    for id in ["1", "2", "3"] {
        start("format", id)?.finish()?;
    }

    let [first, second, third] = [start("run", "1")?, start("run", "2")?, start("run", "3")?];
    first.publish("placed")?;
    for node in [&first, &second, &third] {
        node.expect_output(&["is ready", "placed"])?;
    }

    drop(first);
    writeln!(io::stdout(), "killed node 1")?;
    second.publish("paid")?;
    for node in [&second, &third] {
        node.expect_output(&["paid"])?;
    }

    let first = start("run", "1")?;
    first.expect_output(&["is ready", "placed", "paid"])?;
    for node in [first, second, third] {
        node.finish()?;
    }
    Ok(writeln!(io::stdout(), "3 processes read every record in order, although one was killed and restarted")?)
}

fn free_addresses() -> io::Result<String> {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0"));
    let addresses = listeners.into_iter().map(|listener| Ok(listener?.local_addr()?.to_string()));
    Ok(addresses.collect::<io::Result<Vec<_>>>()?.join(","))
}

/// A child process, which is killed on drop. If the parent is killed instead, the child's stdin closes, and it exits
/// once any blocking call returns or times out.
struct Process {
    child: Child,
    lines: Receiver<String>,
    deadline: Instant,
}

impl Process {
    fn start(command: &mut Command, deadline: Instant) -> AppResult<Self> {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = BufReader::new(child.stdout.take().ok_or("the node has no output")?);
        let (sender, lines) = sync_channel(16);
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Ok(Self { child, lines, deadline })
    }

    fn publish(&self, value: &str) -> AppResult<()> {
        let mut input = self.child.stdin.as_ref().ok_or("the node has no input")?;
        writeln!(input, "{value}").map_err(|error| format!("cannot write to a node: {error}").into())
    }

    /// Prints the next lines of output, each of which must contain the corresponding text.
    fn expect_output(&self, texts: &[&str]) -> AppResult<()> {
        for text in texts {
            match self.next_line()? {
                Some(line) if line.contains(text) => writeln!(io::stdout(), "{line}")?,
                Some(line) => return Err(format!("expected {text:?}, but {line}").into()),
                None => return Err("a node exited early".into()),
            }
        }
        Ok(())
    }

    /// Closes the input, and checks that the process succeeds without further output.
    fn finish(mut self) -> AppResult<()> {
        drop(self.child.stdin.take());
        if let Some(line) = self.next_line()? {
            return Err(format!("unexpected output: {line}").into());
        }
        let status = self.child.wait()?;
        if status.success() { Ok(()) } else { Err(format!("a node failed with {status}").into()) }
    }

    /// Returns `None` if the process has exited.
    fn next_line(&self) -> AppResult<Option<String>> {
        match self.lines.recv_timeout(self.deadline.saturating_duration_since(Instant::now())) {
            Err(RecvTimeoutError::Timeout) => Err("timed out waiting for a node".into()),
            result => Ok(result.ok()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
