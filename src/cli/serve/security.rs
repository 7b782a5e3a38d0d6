//! The options for TLS, passwords and permissions on the connections of clients.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::RwLock;
use taffrail::wire::{Server, Users};

use super::grants::{Grants, Permissions};
use super::reload::{Reloader, Validities};
use super::tls::Tls;
use super::users;
use crate::Result;
use crate::directory::read;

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
    #[arg(long = "admin", value_name = "NAME", requires = "authentication")]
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

    /// Fails if other machines could use the log without authenticating, or read the traffic.
    pub(super) fn check_exposure(&self, addresses: &[SocketAddr]) -> Result<()> {
        let is_protected = self.authenticates_clients() && self.tls_cert.is_some();
        if self.insecure || is_protected {
            return Ok(());
        }
        match addresses.iter().find(|address| !address.ip().is_loopback()) {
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

    pub(super) fn tls(&self, reloader: &mut Reloader) -> Result<Option<Tls>> {
        let (Some(chain), Some(key)) = (self.tls_cert.clone(), self.tls_key.clone()) else { return Ok(None) };
        let client_authorities = self.tls_client_ca.clone();
        let (tls, validities) = load_tls(&chain, &key, client_authorities.as_deref())?;
        let current = tls.clone();
        reloader.add_certificates("--tls-cert", validities, move || {
            let (new, validities) = load_tls(&chain, &key, client_authorities.as_deref())?;
            validities.check_own()?;
            current.replace(&new);
            Ok(validities)
        });
        Ok(Some(tls))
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

fn load_tls(chain: &Path, key: &Path, client_authorities: Option<&Path>) -> Result<(Tls, Validities)> {
    let mut validities = Validities::default();
    let chain = validities.read(chain)?;
    let key = read(key)?;
    let client_authorities = match client_authorities {
        Some(path) => Some(validities.read(path)?),
        None => None,
    };
    let tls = Tls::new(&chain, &key, client_authorities.as_deref())?;
    Ok((tls, validities))
}
