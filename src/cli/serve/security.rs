//! The options for TLS, passwords and permissions on the connections of clients.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use taffrail::wire::{Listener, Protection, Server, ServerTls, Users};

use super::grants::{Grants, Permissions, parse_user};
use super::reload::{Reloader, Validities};
use super::users;
use crate::Result;
use crate::arguments::text::read_pem;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("authentication").args(["users", "tls_client_ca"]).multiple(true))]
pub(super) struct SecurityArguments {
    /// Require a login with SCRAM or PLAIN; create this file with `taffrail users`
    #[arg(long, value_name = "FILE")]
    users: Option<PathBuf>,
    /// Require TLS, with the certificate chain in this PEM file
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Require client certificates from the authorities in this PEM file
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_client_ca: Option<PathBuf>,
    /// Let only this user change the cluster; without --users, a certificate's subject such as CN=ann; can be repeated
    /// [default: everyone, or nobody with --grants]
    #[arg(long = "admin", value_name = "NAME", value_parser = parse_user, requires = "authentication")]
    admins: Vec<String>,
    /// Deny other users everything that this file does not grant, with lines such as: read,write topic orders-* ann
    #[arg(long, value_name = "FILE", requires = "authentication")]
    grants: Option<PathBuf>,
    /// Allow addresses other than loopback without TLS and authentication, and authentication without --peer-tls
    #[arg(long)]
    pub(super) insecure: bool,
}

impl SecurityArguments {
    pub(super) const fn authenticates_clients(&self) -> bool {
        self.users.is_some() || self.tls_client_ca.is_some()
    }

    /// Fails if other machines could use the log without authenticating, or read the traffic. The listener
    /// applies the same rule, but only after the log has been created.
    pub(super) fn check_exposure(&self, addresses: &[SocketAddr]) -> Result<()> {
        if self.insecure {
            return Ok(());
        }
        let protection =
            Protection::default().tls(self.tls_cert.is_some()).authentication(self.authenticates_clients());
        match addresses.iter().find(|&&address| !protection.is_enough_for(address)) {
            Some(address) => Err(format!(
                "{address} is not a loopback address; add --tls-cert, --tls-key and either --users or --tls-client-ca, or --insecure"
            )
            .into()),
            None => Ok(()),
        }
    }

    pub(super) fn users(&self) -> Result<Option<Users>> {
        self.users.as_deref().map(users::load).transpose()
    }

    pub(super) fn make_users_reloadable(&self, server: Server, reloader: &mut Reloader) {
        let Some(path) = self.users.clone() else { return };
        reloader.add("--users", move || {
            server.set_users(users::load(&path)?);
            Ok(())
        });
    }

    /// Warns about each admin who is not in `users`. This is not an error, because users can be created later.
    pub(super) fn warn_about_unknown_admins(&self, users: &Users) {
        for admin in &self.admins {
            if !users.names().any(|name| name == admin) {
                tracing::warn!("the admin {admin} is not in the --users file; check the name, or see `taffrail users`");
            }
        }
    }

    /// Returns `None` if everyone may do everything.
    pub(super) fn permissions(&self, reloader: &mut Reloader) -> Result<Option<Permissions>> {
        if self.grants.is_none() && self.admins.is_empty() {
            return Ok(None);
        }
        let grants = match &self.grants {
            Some(path) => Some(reloadable_grants(path.clone(), reloader)?),
            None => None,
        };
        Ok(Some(Permissions { admins: self.admins.clone(), grants }))
    }

    pub(super) fn tls_files(&self) -> Option<TlsFiles> {
        let (Some(chain), Some(key)) = (self.tls_cert.clone(), self.tls_key.clone()) else { return None };
        Some(TlsFiles { chain, key, client_authorities: self.tls_client_ca.clone() })
    }
}

/// The files with the certificates of the clients' port.
pub(super) struct TlsFiles {
    chain: PathBuf,
    key: PathBuf,
    client_authorities: Option<PathBuf>,
}

impl TlsFiles {
    pub(super) fn load(&self) -> Result<(ServerTls, Validities)> {
        let mut validities = Validities::default();
        let tls = ServerTls::from_pem(validities.read(&self.chain)?, read_pem(&self.key)?);
        let tls = tls.map_err(|error| format!("cannot use --tls-cert with --tls-key: {error}"))?;
        let Some(path) = &self.client_authorities else { return Ok((tls, validities)) };
        let tls = tls.client_authorities(validities.read(path)?);
        let tls = tls.map_err(|error| format!("cannot use --tls-client-ca: {error}"))?;
        Ok((tls.authorities_name("--tls-client-ca"), validities))
    }

    /// `validities` belong to the certificates that `listener` was started with.
    pub(super) fn make_reloadable(self, validities: Validities, listener: Arc<Listener>, reloader: &mut Reloader) {
        reloader.add_certificates("--tls-cert", validities, move || {
            let (tls, validities) = self.load()?;
            validities.check_own()?;
            listener.set_tls(tls)?;
            Ok(validities)
        });
    }
}

fn reloadable_grants(path: PathBuf, reloader: &mut Reloader) -> Result<Arc<RwLock<Grants>>> {
    let grants = Arc::new(RwLock::new(Grants::load(&path)?));
    let current = Arc::clone(&grants);
    reloader.add("--grants", move || {
        let new = Grants::load(&path)?;
        *current.write() = new;
        Ok(())
    });
    Ok(grants)
}
