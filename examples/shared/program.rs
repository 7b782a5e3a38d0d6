//! The common entry point of the examples.
//!
//! `--help` prints the usage text. An error is printed to stderr and sets a non-zero exit status. A broken pipe, as in
//! `example | head`, counts as success.

use std::error::Error;
use std::io::{self, Write as _};
use std::process::{ExitCode, Termination};

pub(crate) type AppResult<T> = Result<T, Box<dyn Error + Send + Sync>>;

/// Calls `try_main` with `arguments`, which exclude the program name, and converts its result to an exit code.
pub(crate) fn run<T: Termination>(
    usage: &str,
    arguments: impl IntoIterator<Item = String>,
    try_main: impl FnOnce(Vec<String>) -> AppResult<T>,
) -> ExitCode {
    let arguments: Vec<String> = arguments.into_iter().collect();
    let wants_help = arguments.iter().any(|argument| argument == "--help");
    let code = if wants_help { print_usage(usage) } else { try_main(arguments).map(Termination::report) };
    code.unwrap_or_else(|error| report_error(&*error))
}

fn print_usage(usage: &str) -> AppResult<ExitCode> {
    writeln!(io::stdout(), "{}", usage.trim_end())?;
    Ok(ExitCode::SUCCESS)
}

fn report_error(error: &(dyn Error + Send + Sync + 'static)) -> ExitCode {
    let cause = error.downcast_ref::<io::Error>();
    if cause.is_some_and(|cause| cause.kind() == io::ErrorKind::BrokenPipe) {
        return ExitCode::SUCCESS;
    }
    eprintln!("error: {error}");
    ExitCode::FAILURE
}
