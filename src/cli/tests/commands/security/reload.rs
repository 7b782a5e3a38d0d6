//! Tests of `SIGHUP`, and of the reports about the server's own certificates.

use std::fs;
use std::net::TcpListener;
use std::time::{Duration, SystemTime};

use rustix::process::{Pid, Signal, kill_process};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::version::TLS13;

use super::grants::allowed;
use super::{MUTUAL_TLS, connect_tls, is_served, log_in, start, tls_client, workspace};
use crate::certificates::{file, reissue, second_authority};
use crate::monitoring::wait_for_event;
use crate::support::wait_until;
use crate::{Running, Workspace};

const DAY: Duration = Duration::from_secs(86_400);

/// Sends `SIGHUP`, and waits for `count` more events that contain `event`.
fn reload(workspace: &Workspace, server: &mut Running, event: &str, count: usize) {
    let logged = || fs::read_to_string(workspace.path("events")).unwrap().matches(event).count();
    let expected = logged() + count;
    kill_process(Pid::from_child(&server.0), Signal::HUP).unwrap();
    wait_until(event, || {
        assert_eq!(server.0.try_wait().unwrap(), None);
        logged() == expected
    });
}

#[test]
fn users_are_reloaded_unless_they_are_invalid() {
    let workspace = workspace();
    workspace.set_password("ann", "secret");
    workspace.set_password("eve", "secret");
    let (mut server, address) = start(&workspace, "--users users");
    let [mut ann, mut eve] = ["ann", "eve"].map(|user| log_in(&address, user).unwrap());
    workspace.set_password("bob", "secret");
    workspace.ok("users remove users eve");
    reload(&workspace, &mut server, "reloaded", 1);
    assert!(is_served(&mut ann) && !is_served(&mut eve));
    fs::write(workspace.path("users"), "").unwrap();
    reload(&workspace, &mut server, "stays in use error=", 1);
    assert!(log_in(&address, "bob").is_some() && log_in(&address, "eve").is_none());
}

#[test]
fn reloaded_grants_apply_to_open_connections() {
    let workspace = workspace();
    workspace.set_password("ann", "secret");
    fs::write(workspace.path("grants"), "read topic * ann").unwrap();
    let (mut server, address) = start(&workspace, "--users users --grants grants");
    let mut ann = log_in(&address, "ann").unwrap();
    for (grants, event, expected) in [
        ("write topic * ann\nread", "cannot reload --grants", "fetch"),
        ("read group * ann", "reloaded --grants", "join"),
    ] {
        fs::write(workspace.path("grants"), grants).unwrap();
        reload(&workspace, &mut server, event, 1);
        assert_eq!(allowed(&mut ann, "orders"), expected);
    }
}

#[test]
fn certificates_of_both_listeners_are_reloaded_unless_they_are_invalid() {
    let workspace = workspace();
    fs::remove_dir_all(workspace.path("data")).unwrap();
    let peers = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let options = format!("{MUTUAL_TLS} --node-id 0 --peers 0={peers} --peer-tls . --format");
    let (mut server, address) = start(&workspace, &options);
    let next_year = SystemTime::now() + 365 * DAY;
    let old_client = tls_client(&TLS13, &file("node-1.pem"));
    let new_client = tls_client(&TLS13, &reissue("node-1", next_year));
    let mut streams = [&old_client, &new_client].map(|client| connect_tls(&address, client));
    assert_eq!(streams.each_mut().map(is_served), [true, true]);

    let renewed = reissue("node-0", next_year);
    fs::write(workspace.path("node-0.pem"), &renewed).unwrap();
    fs::write(workspace.path("ca.pem"), second_authority()).unwrap();
    reload(&workspace, &mut server, "reloaded", 2);
    assert_eq!(streams.each_mut().map(is_served), [false, true]);
    assert!(!is_served(&mut connect_tls(&address, &old_client)));

    for invalid in [Vec::new(), reissue("node-1", next_year), reissue("node-0", SystemTime::now() - DAY)] {
        fs::write(workspace.path("node-0.pem"), invalid).unwrap();
        reload(&workspace, &mut server, "cannot reload", 2);
    }
    for address in [address, peers] {
        let mut stream = connect_tls(&address, &new_client);
        stream.conn.complete_io(&mut stream.sock).unwrap();
        assert_eq!(stream.conn.peer_certificates().unwrap(), [CertificateDer::from_pem_slice(&renewed).unwrap()]);
    }
}

#[test]
fn own_certificate_is_reported_before_and_after_it_expires() {
    let now = SystemTime::now();
    for (options, expires_at, event) in [
        (MUTUAL_TLS, now - DAY, "ERROR the certificate CN=node-0 in node-0.pem expired at"),
        // This node never gets ready.
        (
            "--node-id 0 --peers 0=127.0.0.1:0,1=127.0.0.1:1 --peer-tls . --format",
            now + DAY,
            "WARN the certificate CN=node-0 in ./node-0.pem expires at",
        ),
    ] {
        let workspace = workspace();
        fs::remove_dir_all(workspace.path("data")).unwrap();
        fs::write(workspace.path("node-0.pem"), reissue("node-0", expires_at)).unwrap();
        let _server = super::spawn(&workspace, options);
        assert!(!wait_for_event(&workspace, event).contains("ca.pem"));
    }
}
