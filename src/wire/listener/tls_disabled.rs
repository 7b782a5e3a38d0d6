//! Replaces the module `tls` in a build without that feature. These types have no values.

use std::io;

use super::socket::{Socket, Stream};

#[derive(Clone)]
pub(super) enum ServerTls {}

impl ServerTls {
    pub(super) const fn requires_client_certificates(&self) -> bool {
        match *self {}
    }
}

#[derive(Clone)]
pub(super) struct SharedTls(ServerTls);

impl SharedTls {
    pub(super) const fn new(tls: ServerTls) -> Self {
        Self(tls)
    }

    pub(super) const fn session(&self) -> io::Result<Session> {
        match self.0 {}
    }
}

pub(super) enum Session {}

impl Session {
    pub(super) const fn transfer(&mut self, _: &mut Socket) -> io::Result<usize> {
        match *self {}
    }

    pub(super) const fn is_handshaking(&self) -> bool {
        match *self {}
    }

    pub(super) const fn client_certificate(&self) -> io::Result<Option<ClientCertificate>> {
        match *self {}
    }

    pub(super) fn into_stream(self, _: Socket) -> Box<dyn Stream> {
        match self {}
    }
}

pub(super) enum ClientCertificate {}

impl ClientCertificate {
    pub(super) const fn subject(&self) -> &str {
        match *self {}
    }

    pub(super) const fn check(&mut self) -> io::Result<()> {
        match *self {}
    }
}
