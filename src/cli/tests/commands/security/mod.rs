//! Tests of who may use `taffrail serve`, and for what.

mod audit;
mod expiry;
mod files;
mod grants;
#[cfg(unix)]
mod reload;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned, SupportedProtocolVersion};

use super::monitoring::{client_address, spawn};
use super::serve::{call, connect};
use super::{Running, Workspace};
use crate::certificates::{both_authorities, file};
use crate::wire::Request;

const MUTUAL_TLS: &str = "--tls-cert node-0.pem --tls-key node-0.key --tls-client-ca ca.pem";

/// Returns a workspace with the topic `orders`, and the certificates of node 0.
fn workspace() -> Workspace {
    let workspace = Workspace::with_orders(1);
    fs::write(workspace.path("ca.pem"), both_authorities()).unwrap();
    for name in ["node-0.pem", "node-0.key"] {
        fs::write(workspace.path(name), file(name)).unwrap();
    }
    workspace
}

/// Starts a server whose events go to a file, and returns its address.
fn start(workspace: &Workspace, options: &str) -> (Running, String) {
    let mut server = spawn(workspace, options);
    let address = client_address(&mut server);
    (server, address)
}

/// Returns the configuration of a client that has the key of node 1, and resumes sessions if it can.
fn tls_client(version: &'static SupportedProtocolVersion, certificate: &[u8]) -> Arc<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&both_authorities()).map(Result::unwrap));
    let chain = vec![CertificateDer::from_pem_slice(certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&file("node-1.key")).unwrap();
    #[allow(deprecated, reason = "selects ring, as the library does")]
    let builder = ClientConfig::builder_with_protocol_versions(&[version]);
    Arc::new(builder.with_root_certificates(roots).with_client_auth_cert(chain, key).unwrap())
}

fn connect_tls(address: &str, client: &Arc<ClientConfig>) -> StreamOwned<ClientConnection, TcpStream> {
    let session = ClientConnection::new(Arc::clone(client), "taffrail-node-0".try_into().unwrap()).unwrap();
    StreamOwned::new(session, connect(address))
}

/// Returns whether a request for metadata gets a response.
fn is_served(stream: &mut (impl Read + Write)) -> bool {
    let mut size = [0; 4];
    let sent = stream.write_all(&Request::new(3, 1).i32(0).frame());
    let started = sent.and_then(|()| stream.read_exact(&mut size));
    started.and_then(|()| stream.read_exact(&mut vec![0; u32::from_be_bytes(size) as usize])).is_ok()
}

/// Logs in with the password `secret`.
fn log_in(address: &str, user: &str) -> Option<TcpStream> {
    let mut socket = connect(address);
    call(&mut socket, &Request::new(17, 1).string("PLAIN"));
    let code = call(&mut socket, &Request::new(36, 0).bytes(format!("\0{user}\0secret").as_bytes())).i16();
    (code == 0).then_some(socket)
}

#[test]
fn node_that_authenticates_clients_must_authenticate_peers() {
    let workspace = workspace();
    fs::remove_dir_all(workspace.path("data")).unwrap();
    workspace.set_password("ann", "secret");
    let node = "--node-id 0 --peers 0=127.0.0.1:0";
    for options in ["--users users", MUTUAL_TLS] {
        workspace.fails(&format!("serve data --listen 127.0.0.1:0 {node} {options}"), "add --peer-tls, or --insecure");
    }
    assert!(!workspace.path("data").exists());
    for option in ["--peer-tls .", "--insecure"] {
        let (server, address) = start(&workspace, &format!("{node} --format --users users {option}"));
        assert!(log_in(&address, "ann").is_some());
        drop(server);
        fs::remove_dir_all(workspace.path("data")).unwrap();
    }
}
