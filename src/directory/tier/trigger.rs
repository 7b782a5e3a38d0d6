//! Lets one task ask another for a round of work.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::util::sync::Notify;

#[derive(Default)]
pub(crate) struct Trigger {
    has_fired: AtomicBool,
    fired: Notify,
}

impl Trigger {
    pub(crate) fn fire(&self) {
        self.has_fired.store(true, Ordering::Release);
        self.fired.notify();
    }

    /// Returns once the trigger has fired since the previous call returned.
    pub(crate) async fn wait(&self) {
        self.fired.until_true(|| self.has_fired.load(Ordering::Acquire)).await;
        self.has_fired.store(false, Ordering::Release);
    }
}
