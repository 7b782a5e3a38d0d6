//! Windows has no `SIGHUP`.

use std::time::Duration;
use std::{io, thread};

pub(super) struct Hangup;

#[expect(clippy::unnecessary_wraps, clippy::unused_self, reason = "the signatures are those for Unix")]
impl Hangup {
    pub(super) const fn register() -> io::Result<Self> {
        Ok(Self)
    }

    pub(super) fn wait(&mut self, timeout: Duration) -> bool {
        thread::sleep(timeout);
        false
    }
}
