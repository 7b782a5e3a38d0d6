//! Runs a test in a child process by re-executing the test binary.
//!
//! A new process briefly shares the open file descriptors of all running tests, including those of their lock files.
//! This does not keep the tests' directories locked, because `FileStorage` unlocks explicitly instead of relying on the
//! last descriptor being closed.

use std::ffi::OsStr;
use std::io::Read as _;
#[cfg(unix)]
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Child, Command, Stdio};

/// The environment variable that marks a process as a child and holds the parent's input.
const INPUT_ENV: &str = "TAFFRAIL_TEST_CHILD_INPUT";
/// The line that a child prints when it enters the test. The exit status does not prove that the test ran, because the
/// test harness also reports success if its filter matches nothing.
const STARTED: &str = "child started\n";

/// Runs the body of the current test in a process of its own. Use it to measure or change process-wide state.
pub(crate) fn isolated(body: impl FnOnce()) {
    if enter().is_some() { body() } else { run("") }
}

/// In a child, notifies the parent and returns the parent's input. Returns `None` in a normal test run.
pub(crate) fn enter() -> Option<String> {
    std::env::var(INPUT_ENV).ok().inspect(|_| print!("{STARTED}"))
}

/// Returns the full name of the running test, which the harness uses as the thread name.
pub(crate) fn current_test() -> String {
    std::thread::current().name().unwrap().to_owned()
}

/// Returns a command that runs only `test`, in which [`enter`] returns `input`.
pub(crate) fn command(test: &str, input: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args([test, "--exact", "--nocapture", "--test-threads=1"]).env(INPUT_ENV, input);
    command
}

/// Starts a child and waits until it calls [`enter`]. The child's piped stdout contains only later output.
pub(crate) fn spawn(command: &mut Command) -> Child {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let mut output = Vec::new();
    let mut byte = [0];
    while !output.ends_with(STARTED.as_bytes()) {
        let result = child.stdout.as_mut().unwrap().read_exact(&mut byte);
        assert!(result.is_ok(), "{command:?} did not run the test: {}", String::from_utf8_lossy(&output));
        output.extend(byte);
    }
    child
}

/// Runs the current test in a child, forwards its output, and asserts that it passed.
pub(crate) fn run(input: &str) {
    let output = spawn(command(&current_test(), input).stderr(Stdio::piped())).wait_with_output().unwrap();
    print!("{}", String::from_utf8_lossy(&output.stdout));
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "the child failed with {}", output.status);
}

/// Runs `in_child` in a forked process and returns its result, which is passed as the exit code.
///
/// The test must be isolated, or the fork could inherit a mutex that another test has locked.
#[expect(unsafe_code, reason = "fork has no safe wrapper")]
#[cfg(unix)]
pub(crate) fn in_fork(in_child: impl FnOnce() -> i32) -> i32 {
    const PANICKED: i32 = 101;
    // SAFETY: The child does not depend on other threads and terminates with `_exit`, which runs no destructors. The
    // parent waits only for the child that it just forked.
    unsafe {
        match libc::fork() {
            0 => {
                libc::alarm(super::WATCHDOG.as_secs().try_into().unwrap());
                libc::_exit(catch_unwind(AssertUnwindSafe(in_child)).unwrap_or(PANICKED))
            }
            child => {
                assert!(child > 0, "fork failed");
                let mut status = 0;
                assert_eq!(libc::waitpid(child, &raw mut status, 0), child);
                assert!(libc::WIFEXITED(status), "the child hung or crashed");
                assert_ne!(libc::WEXITSTATUS(status), PANICKED, "the child panicked");
                libc::WEXITSTATUS(status)
            }
        }
    }
}
