//! TLS and passwords for the connections of clients.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use taffrail::wire::Authenticator;

use super::socket::Socket;
use crate::Result;

#[derive(Debug, clap::Args)]
pub(super) struct SecurityArguments {
    /// Require SASL/PLAIN, with the users in this file; each line is NAME:PASSWORD
    #[arg(long, value_name = "FILE")]
    users: Option<PathBuf>,
    /// Require TLS, with the certificate chain in this PEM file
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The PEM file with the certificate's private key
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Allow addresses other than loopback without TLS and authentication
    #[arg(long)]
    pub(super) insecure: bool,
}

impl SecurityArguments {
    /// Fails if other machines could use the log without a password, or read the passwords.
    pub(super) fn check_exposure(&self, addresses: &[SocketAddr]) -> Result<()> {
        let is_protected = self.users.is_some() && self.tls_cert.is_some();
        if self.insecure || is_protected {
            return Ok(());
        }
        match addresses.iter().find(|address| !address.ip().is_loopback()) {
            Some(address) => Err(format!(
                "{address} is not a loopback address; add --tls-cert, --tls-key and --users, or --insecure"
            )
            .into()),
            None => Ok(()),
        }
    }

    pub(super) fn users(&self) -> Result<Option<Users>> {
        let Some(path) = &self.users else { return Ok(None) };
        let mut users = Users { keys: Default::default(), digests: BTreeMap::new() };
        let text = String::from_utf8(read(path)?)?;
        for (index, line) in text.lines().enumerate() {
            if line.is_empty() {
                continue;
            }
            let number = index + 1;
            let entry = line.split_once(':').filter(|(name, password)| !name.is_empty() && !password.is_empty());
            let Some((name, password)) = entry else {
                return Err(format!("line {number} of {} is not NAME:PASSWORD", path.display()).into());
            };
            let digest = users.digest(password);
            let previous = users.digests.insert(name.to_owned(), digest);
            if previous.is_some() {
                return Err(format!("line {number} of {} repeats the user {name}", path.display()).into());
            }
        }
        if users.digests.is_empty() {
            return Err(format!("{} has no users; add lines of the form NAME:PASSWORD", path.display()).into());
        }
        Ok(Some(users))
    }

    pub(super) fn tls(&self) -> Result<Option<Tls>> {
        let Some(chain_path) = &self.tls_cert else { return Ok(None) };
        let Some(key_path) = &self.tls_key else { return Ok(None) };
        let chain = read(chain_path)?;
        let key = read(key_path)?;
        Ok(Some(Tls::new(&chain, &key)?))
    }
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    Ok(fs::read(path).map_err(|error| format!("cannot read {}: {error}", path.display()))?)
}

/// The users who may connect. Passwords are compared through hashes with random keys, so that the time of a comparison
/// does not reveal how much of a guess was right.
pub(super) struct Users {
    keys: [RandomState; 2],
    digests: BTreeMap<String, [u64; 2]>,
}

impl Users {
    fn digest(&self, password: &str) -> [u64; 2] {
        self.keys.each_ref().map(|key| key.hash_one(password))
    }
}

impl Authenticator for Users {
    fn authenticate(&self, user: &str, password: &str) -> bool {
        // Hash the password first, so that an unknown user takes as long as a known one.
        let digest = self.digest(password);
        self.digests.get(user) == Some(&digest)
    }
}

/// A socket, with or without TLS.
pub(super) trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// The server's side of TLS 1.3.
#[cfg(feature = "tls")]
pub(super) struct Tls(std::sync::Arc<rustls::ServerConfig>);

#[cfg(feature = "tls")]
impl Tls {
    fn new(chain: &[u8], key: &[u8]) -> Result<Self> {
        use rustls::pki_types::pem::PemObject as _;
        use rustls::pki_types::{CertificateDer, PrivateKeyDer};

        let chain = CertificateDer::pem_slice_iter(chain).collect::<Result<_, _>>();
        let chain = chain.map_err(|error| format!("invalid PEM in --tls-cert: {error}"))?;
        // Replace the parser's error, because it can quote the private key.
        let key =
            PrivateKeyDer::from_pem_slice(key).map_err(|_| "--tls-key must be an unencrypted key in PEM format")?;
        #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds much faster than AWS-LC")]
        let provider = rustls::crypto::ring::default_provider().into();
        let builder = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let config = builder.with_no_client_auth().with_single_cert(chain, key);
        let config = config.map_err(|error| format!("cannot use --tls-cert with --tls-key: {error}"))?;
        Ok(Self(config.into()))
    }

    pub(super) fn wrap(&self, socket: Socket) -> Result<Box<dyn Stream>> {
        let session = rustls::ServerConnection::new(self.0.clone())?;
        Ok(Box::new(rustls::StreamOwned::new(session, socket)))
    }
}

/// Cannot be created, because this build has no TLS.
#[cfg(not(feature = "tls"))]
pub(super) enum Tls {}

#[cfg(not(feature = "tls"))]
impl Tls {
    fn new(_chain: &[u8], _key: &[u8]) -> Result<Self> {
        Err("--tls-cert needs a build with the tls feature".into())
    }

    pub(super) fn wrap(&self, _socket: Socket) -> Result<Box<dyn Stream>> {
        match *self {}
    }
}
