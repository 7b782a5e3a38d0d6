//! Tests of mutual TLS. `tests/data/tls/generate.sh` creates the certificates.

use std::io::{Read, Write};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use taffrail::Transport;
use taffrail::cluster::transport::{TcpTransport, TcpTransportBuilder, TlsConfig};
use taffrail::testkit::transport_suite;
use taffrail::types::NodeId;

use crate::certificates::{both_authorities, connect_and_let_expire, file, reissue, second_authority};
use crate::connections::{
    ANY_PORT, SHORT_TIMEOUT, TIMEOUT, assert_connected, builder, check_idle_connections, dial, expect_outgoing_error,
    expect_rejection, handshake, start, wait_until,
};

fn config(name: &str) -> TlsConfig {
    TlsConfig::from_pem(file("ca.pem"), file(&format!("{name}.pem")), file(&format!("{name}.key"))).unwrap()
}

/// Returns a builder with node `id`'s certificate. It also sets `allow_plaintext`, which must not weaken a node that
/// has TLS.
pub(crate) fn secure(id: u32) -> TcpTransportBuilder {
    builder(id).tls(config(&format!("node-{id}"))).allow_plaintext(true)
}

/// Checks that node 2 is rejected as a server and as a client, and that the other nodes are unaffected. `reason` is
/// part of the error that node 0 reports, and `reason_on_node_2` part of the error that node 2 reports.
fn check_rejected(node_2: &TcpTransportBuilder, reason: &str, reason_on_node_2: &str) {
    let [first, second, third] = start(|id| if id == 2 { node_2.clone() } else { secure(id) });
    third.send(NodeId(0), vec![1].into());
    expect_outgoing_error(&first, 2, reason);
    expect_rejection(&first, reason);
    expect_outgoing_error(&third, 0, reason_on_node_2);
    assert_connected(&first, &second);
}

/// Connects to node 0, claims to be node 2, and sends a frame without waiting for the response.
fn send_as_node_2(node: &TcpTransport, certificate: Option<&str>) -> impl Sized {
    let parse = |name: &str| CertificateDer::from_pem_slice(&file(&format!("{name}.pem"))).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(parse("ca")).unwrap();
    #[allow(deprecated, reason = "selects ring, as the library does")]
    let config = ClientConfig::builder().with_root_certificates(roots);
    let config = match certificate {
        Some(name) => {
            let key = PrivateKeyDer::from_pem_slice(&file(&format!("{name}.key"))).unwrap();
            // Unlike `with_client_auth_cert`, this also sends a certificate that rustls cannot parse.
            let key = config.crypto_provider().key_provider.load_private_key(key).unwrap();
            let certificate = SingleCertAndKey::from(CertifiedKey::new(vec![parse(name)], key));
            config.with_client_cert_resolver(Arc::new(certificate))
        }
        None => config.with_no_client_auth(),
    };
    let session = ClientConnection::new(Arc::new(config), "taffrail-node-0".try_into().unwrap()).unwrap();
    let mut stream = StreamOwned::new(session, dial(node));
    let _ = stream.write_all(&[&handshake(2, 0)[..], b"\0\0\0\x01x"].concat());
    let _ = stream.read_exact(&mut [0]);
    stream
}

#[test]
fn tls_transport_conforms() {
    transport_suite(&|_| start(secure).map(|transport| Arc::new(transport) as _));
}

#[test]
fn idle_connections_stay_open() {
    check_idle_connections(secure);
}

#[test]
fn untrusted_certificate_is_rejected() {
    check_rejected(&builder(2).tls(config("node-2-untrusted")), "not from a trusted CA", "UnknownCA");
}

#[test]
fn expired_certificate_is_rejected() {
    check_rejected(&builder(2).tls(config("node-2-expired")), "certificate has expired", "CertificateExpired");
}

fn send_until_disconnected(node: &TcpTransport, peer: u32) {
    wait_until(node, |status| {
        node.send(NodeId(peer), vec![1].into());
        status.peers[&NodeId(peer)].outgoing_error.is_some()
    });
}

#[test]
fn connection_ends_when_its_certificate_expires() {
    let [first, second] = connect_and_let_expire("node-1", |short_lived| {
        let [first, second] = start(|id| {
            let chain = if id == 1 { short_lived.to_vec() } else { file("node-0.pem") };
            builder(id).tls(TlsConfig::from_pem(both_authorities(), chain, file(&format!("node-{id}.key"))).unwrap())
        });
        second.send(NodeId(0), vec![1].into());
        first.recv(TIMEOUT)?;
        Some([first, second])
    });
    send_until_disconnected(&second, 0);
    expect_rejection(&first, "certificate has expired");
}

#[test]
fn connection_ends_when_its_authority_is_removed() {
    let [first, second] = start(secure);
    first.set_tls(config("node-1")).unwrap_err();
    assert_connected(&first, &second);
    let chain = reissue("node-0", SystemTime::now() + Duration::from_secs(3600));
    let trusting = |authorities| TlsConfig::from_pem(authorities, &chain, file("node-0.key")).unwrap();
    first.set_tls(trusting(file("ca.pem"))).unwrap_err();
    first.set_tls(trusting(second_authority())).unwrap();
    send_until_disconnected(&first, 1);
    expect_outgoing_error(&first, 1, "not from a trusted CA");
}

#[test]
fn plaintext_peer_is_rejected() {
    check_rejected(&builder(2), "the peer does not use TLS", "the peer uses TLS, but this node does not");
}

#[test]
fn certificate_of_another_node_is_rejected() {
    let [first, second] = start(secure);
    first.set_peer(NodeId(2), second.local_addr()).unwrap();
    expect_outgoing_error(&first, 2, "certificate not valid for name \"taffrail-node-2\"");

    for (certificate, reason) in [(Some("node-1"), "does not belong to node 2"), (None, "sent no certificates")] {
        let _stream = send_as_node_2(&first, certificate);
        expect_rejection(&first, reason);
    }
    assert_connected(&first, &second);

    let _stream = send_as_node_2(&first, Some("node-2"));
    while first.recv(TIMEOUT).unwrap().0 != NodeId(2) {}
}

#[test]
fn unsupported_certificate_of_a_peer_is_explained() {
    let authorities = [file("ca.pem"), file("p521.pem")].concat();
    let tls = TlsConfig::from_pem(authorities, file("node-0.pem"), file("node-0.key")).unwrap();
    let [node] = start(|id| builder(id).tls(tls.clone()));
    for (certificate, advice) in
        [("node-2-version-1", "issue it as version 3"), ("node-2-from-p521", "P-256"), ("node-2-authority", "CA:FALSE")]
    {
        let _stream = send_as_node_2(&node, Some(certificate));
        expect_rejection(&node, advice);
    }
}

#[test]
fn handshake_that_arrives_byte_by_byte_times_out() {
    let [node] = start(|id| secure(id).connection_timeout(SHORT_TIMEOUT));
    let mut socket = dial(&node);
    // A TLS record header that announces 16 KiB of handshake data. The data then arrives one byte at a time.
    socket.write_all(&[22, 3, 1, 0x40, 0]).unwrap();
    wait_until(&node, |_| socket.write_all(&[0]).is_err());
    expect_rejection(&node, "the handshake did not finish within 300ms");
}

#[test]
fn wrong_files_are_reported_at_startup() {
    for (names, expected) in [
        (["node-1.key", "node-1.pem", "node-1.key"], "invalid PEM for the CA certificates"),
        (["ca.pem", "node-1.key", "node-1.key"], "invalid PEM for the node's certificate"),
        (["ca.pem", "node-1.pem", "node-1.pem"], "invalid PEM for the private key"),
        (["ca.pem", "node-1.pem", "node-2.key"], "does not match the key"),
        (["ca.pem", "node-2-version-1.pem", "node-2-version-1.key"], "issue it as version 3"),
        (["ca.pem", "p521.pem", "p521.key"], "P-256"),
        (["ca.pem", "node-2.pem", "node-2.key"], "lacks the subject alternative name DNS:taffrail-node-1"),
    ] {
        let [authorities, chain, key] = names.map(file);
        let result = TlsConfig::from_pem(authorities, chain, key).and_then(|tls| builder(1).tls(tls).bind(ANY_PORT));
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn debug_output_has_no_keys() {
    assert_eq!(format!("{:?}", config("node-0")), "TlsConfig { .. }");
    let text = format!("{:?}", secure(0));
    assert!(text.contains("TlsConfig { .. }") && text.len() <= 500, "{text}");
}
