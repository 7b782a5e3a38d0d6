//! The settings of a server that only its listener uses.

use super::tls::ServerTls;

/// [`ServerBuilder`](crate::wire::ServerBuilder) documents the fields.
#[derive(Default)]
pub(in crate::wire) struct Settings {
    pub(super) tls: Option<ServerTls>,
    pub(super) allow_insecure: bool,
}

impl Settings {
    pub(in crate::wire) const fn has_tls(&self) -> bool {
        self.tls.is_some()
    }
}
