//! `taffrail top`: shows throughput and lag while a log is running.

mod sampler;
mod screen;

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use serde_json::{Value, json};

use crate::Result;
use crate::arguments::quantity::parse_duration;
use crate::backend::{Access, Location};
use crate::interrupt::{self, Interrupt};
use crate::output::{Output, STALENESS_FIELD, json_object, note};
use sampler::{Entry, Sampler};
use screen::Screen;

/// Show live graphs of throughput and consumer lag
///
/// Press q to quit. With --json, the command prints one line per interval instead.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: Location,
    /// The time between samples, from 10ms to 1h
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_interval)]
    interval: Duration,
}

fn parse_interval(text: &str) -> Result<Duration> {
    let interval = parse_duration(text)?;
    if interval < Duration::from_millis(10) || interval > Duration::from_secs(3600) {
        return Err("expected a duration from 10ms to 1h".into());
    }
    Ok(interval)
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let mut log = arguments.location.open(Access::ReadState)?;
    // Fail now if the topics cannot be read. The sampler would only report the error in every sample.
    log.topics()?;
    let mut sampler = Sampler::new(log);
    if out.json {
        return print_samples(&mut sampler, arguments.interval);
    }
    if !io::stdout().is_terminal() {
        return Err("top needs a terminal; add --json to print samples instead".into());
    }
    let screen = Screen::new(arguments.interval);
    let result = match ratatui::try_init() {
        Ok(mut terminal) => show(&mut terminal, screen, &mut sampler, arguments.interval),
        Err(error) => Err(error),
    };
    let restored = ratatui::try_restore();
    let terminal_error = |error| format!("cannot use the terminal: {error}");
    result.map_err(terminal_error)?;
    restored.map_err(terminal_error)?;
    Ok(ExitCode::SUCCESS)
}

/// Prints samples until the process is killed or the pipe is closed.
fn print_samples(sampler: &mut Sampler<'_>, interval: Duration) -> Result<ExitCode> {
    // Rates need an earlier sample. Its errors must not wait for the next one, which is slow during an outage.
    for error in sampler.sample().errors {
        note(format_args!("warning: {error}"));
    }
    loop {
        std::thread::sleep(interval);
        let sample = sampler.sample();
        let line = json!({
            "timestamp": sample.time.0,
            STALENESS_FIELD: sample.staleness.map(|age| age.as_millis()),
            "topics": entries_to_json(&sample.topics),
            "groups": entries_to_json(&sample.groups),
            "errors": sample.errors,
        });
        writeln!(io::stdout(), "{line}")?;
    }
}

fn entries_to_json(entries: &[Entry]) -> Value {
    entries.iter().map(|entry| json_object(&entry.row)).collect()
}

/// Updates the screen until the user quits.
fn show(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    sampler: &mut Sampler<'_>,
    interval: Duration,
) -> io::Result<()> {
    let interrupt = Interrupt::register()?;
    let mut next_sample = Instant::now();
    while !interrupt.is_requested() {
        if Instant::now() >= next_sample {
            screen.push(sampler.sample());
            next_sample = Instant::now() + interval;
            terminal.draw(|frame| screen.draw(frame))?;
        }
        let until_next_sample = next_sample.saturating_duration_since(Instant::now());
        let has_event = event::poll(until_next_sample.min(interrupt::CHECK_INTERVAL))?;
        if !has_event {
            continue;
        }
        let event = event::read()?;
        if is_quit_key(&event) {
            break;
        }
        terminal.draw(|frame| screen.draw(frame))?;
    }
    Ok(())
}

fn is_quit_key(event: &Event) -> bool {
    let Event::Key(key) = event else { return false };
    match key.code {
        KeyCode::Char('q') | KeyCode::Esc => true,
        // In raw mode, Ctrl-C is a key and not a signal.
        KeyCode::Char('c') => key.modifiers == KeyModifiers::CONTROL,
        _ => false,
    }
}
