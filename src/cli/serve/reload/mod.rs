//! Reloads certificates, users and grants on `SIGHUP`, and reports certificates that expire.

#[cfg_attr(unix, path = "unix.rs")]
#[cfg_attr(windows, path = "windows.rs")]
mod hangup;
mod validity;

use std::time::Duration;
use std::{io, thread};

use self::hangup::Hangup;
pub(super) use self::validity::Validities;
use crate::Result;

const REPORT_INTERVAL: Duration = Duration::from_secs(3600);

/// The options whose files can be reloaded. Each is reloaded on its own, so that an invalid certificate cannot prevent
/// the removal of a user.
pub(super) struct Reloader {
    hangup: Hangup,
    options: Vec<Reloadable>,
}

struct Reloadable {
    name: &'static str,
    /// The certificates that are in use, which can differ from those in the files.
    validities: Validities,
    reload: Box<dyn Fn() -> Result<Validities> + Send>,
}

impl Reloader {
    /// Keeps `SIGHUP` from ending the process. If the signal arrives before [`Self::start`], the reload waits for that.
    pub(super) fn register() -> io::Result<Self> {
        Ok(Self { hangup: Hangup::register()?, options: Vec::new() })
    }

    /// Adds the option `name`. If `reload` fails, it must have changed nothing.
    pub(super) fn add(&mut self, name: &'static str, reload: impl Fn() -> Result<()> + Send + 'static) {
        self.add_certificates(name, Validities::default(), move || {
            reload()?;
            Ok(Validities::default())
        });
    }

    /// Like [`Self::add`], for an option with certificates. `reload` returns the replacement for `validities`.
    pub(super) fn add_certificates(
        &mut self,
        name: &'static str,
        validities: Validities,
        reload: impl Fn() -> Result<Validities> + Send + 'static,
    ) {
        validities.report();
        self.options.push(Reloadable { name, validities, reload: Box::new(reload) });
    }

    /// Starts a thread that runs until the process ends, unless there is nothing to reload.
    pub(super) fn start(self) -> io::Result<()> {
        if self.options.is_empty() {
            return Ok(());
        }
        thread::Builder::new().name("taffrail-reload".to_owned()).spawn(|| self.run())?;
        Ok(())
    }

    fn run(mut self) {
        loop {
            let is_requested = self.hangup.wait(REPORT_INTERVAL);
            for option in &mut self.options {
                if is_requested {
                    option.reload();
                }
                option.validities.report();
            }
        }
    }
}

impl Reloadable {
    fn reload(&mut self) {
        match (self.reload)() {
            Ok(validities) => {
                self.validities = validities;
                tracing::info!("reloaded {}", self.name);
            }
            Err(error) => tracing::error!(%error, "cannot reload {}, so the previous version stays in use", self.name),
        }
    }
}
