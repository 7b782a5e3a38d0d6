//! Tests of passwords, TLS, and the errors of connections.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;

use crate::serve::serve;
use crate::support::WATCHDOG;
use crate::{Run, Running, Workspace};

const MUTUAL_TLS: &str = "--tls-cert node-0.pem --tls-key node-0.key --tls-client-ca ca.pem";
const TRUST: &str = "--tls-ca ca.pem --tls-server-name taffrail-node-0";

fn workspace_with_certificates() -> Workspace {
    let workspace = Workspace::with_orders(1);
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tls")).unwrap().map(Result::unwrap)
    {
        fs::copy(entry.path(), workspace.path("").join(entry.file_name())).unwrap();
    }
    workspace
}

#[test]
fn unreachable_and_silent_servers_are_reported() {
    let workspace = Workspace::new();
    workspace.fails("cluster status", "cannot connect to 127.0.0.1:0: ");
    workspace.fails("cluster status --server host", "expected HOST:PORT");
    workspace.fails("cluster status --server a:1,b:2", "give the address of only one node");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    workspace.fails(&format!("cluster status --server {address} --timeout 200ms"), "did not respond within 200ms");
}

#[test]
fn password_comes_from_a_file_or_the_environment() {
    let workspace = workspace_with_certificates();
    workspace.set_password("ann", "secret");
    fs::write(workspace.path("wrong"), "guess\n").unwrap();
    let (_server, address) = serve(&workspace, "--users users");
    let verify = format!("cluster verify --server {address}");
    for (options, message) in [
        ("", "add --user if it requires a password"),
        ("--user ann", "--user needs --password-file or TAFFRAIL_PASSWORD"),
        ("--user ann --password-file wrong", "as ann: wrong user name or password"),
        ("--user ann --password-file wrong --sasl-mechanism SCRAM-SHA-512", "as ann: wrong user name or password"),
        ("--tls-ca ca.pem", "check that it uses TLS"),
    ] {
        workspace.fails(&format!("{verify} {options}"), message);
    }
    // The command logs in twice, but can read a pipe only once.
    #[cfg(unix)]
    workspace.run_with_input(&format!("{verify} --user ann --password-file /dev/stdin"), b"secret\n").success();
    Run::of(workspace.command(&format!("{verify} --user ann")).env("TAFFRAIL_PASSWORD", "secret"), b"").success();
}

#[test]
fn certificates_are_checked() {
    let workspace = workspace_with_certificates();
    let (_server, address) = serve(&workspace, "--tls-cert node-0.pem --tls-key node-0.key");
    let verify = format!("cluster verify --server {address}");
    let trusted = "--tls-ca ca.pem --tls-server-name taffrail-node-0";
    for (options, message) in [
        ("", "add --tls-ca if it uses TLS"),
        ("--tls-ca missing.pem", "cannot read missing.pem"),
        ("--tls-ca node-0.key", "has no certificates"),
        ("--tls-ca node-1.pem", "is not signed by an authority in --tls-ca"),
        ("--tls-ca ca.pem", "is for another name"),
        ("--tls-cert node-1.pem --tls-key node-1.key", "need --tls-ca"),
    ] {
        workspace.fails(&format!("{verify} {options}"), message);
    }
    workspace.ok(&format!("{verify} {trusted} --tls-cert node-1.pem --tls-key node-1.key"));
}

fn certificate(name: &str) -> String {
    format!("{TRUST} --tls-cert {name}.pem --tls-key {name}.key")
}

/// Returns a function that waits until the server prints the given text to stderr.
fn watch_stderr(server: &mut Running) -> impl Fn(&str) + use<> {
    let stderr = BufReader::new(server.0.stderr.take().unwrap());
    let (sender, lines) = mpsc::channel();
    thread::spawn(move || stderr.lines().map(Result::unwrap).try_for_each(|line| sender.send(line)));
    move |text| while !lines.recv_timeout(WATCHDOG).expect(text).contains(text) {}
}

#[test]
fn both_sides_explain_a_failed_handshake() {
    let workspace = workspace_with_certificates();
    let (mut server, address) = serve(&workspace, MUTUAL_TLS);
    let expect_note = watch_stderr(&mut server);
    for (options, message, note) in [
        (String::new(), "add --tls-ca if it uses TLS", "the client does not use TLS"),
        (TRUST.to_owned(), "requires a client certificate", "the client sent no certificate"),
        (certificate("node-2-untrusted"), "does not trust the authority", "by an authority in --tls-client-ca"),
        (certificate("node-2-expired"), "--tls-cert has expired", "certificate has expired"),
    ] {
        workspace.fails(&format!("cluster status --server {address} {options}"), message);
        expect_note(note);
    }
    drop(server);

    let (mut server, address) = serve(&workspace, "");
    let expect_note = watch_stderr(&mut server);
    workspace.fails(&format!("cluster status --server {address} {TRUST}"), "check that it uses TLS");
    expect_note("the client uses TLS, but this port does not");
}

#[test]
fn unsupported_certificates_are_explained() {
    let workspace = workspace_with_certificates();
    for (name, advice) in [("node-2-version-1", "issue it as version 3"), ("p521", "P-256")] {
        workspace.fails(&format!("serve data --listen 127.0.0.1:0 --tls-cert {name}.pem --tls-key {name}.key"), advice);
        workspace.fails(&format!("cluster status {}", certificate(name)), advice);
    }

    let (mut server, address) =
        serve(&workspace, "--tls-cert node-0.pem --tls-key node-0.key --tls-client-ca p521.pem");
    let expect_note = watch_stderr(&mut server);
    for (options, message, note) in [
        (certificate("node-2-from-p521"), "P-256", "the client's certificate"),
        (certificate("node-2-authority"), "CA:FALSE", "CA:FALSE"),
        // A client whose key the server does not support sends no certificate.
        (TRUST.to_owned(), "requires a client certificate", "P-256"),
    ] {
        workspace.fails(&format!("cluster status --server {address} {options}"), message);
        expect_note(note);
    }
    drop(server);

    for (name, authority, advice) in [("from-p521", "p521", "P-256"), ("authority", "node-2-authority", "CA:FALSE")] {
        let (_server, address) =
            serve(&workspace, &format!("--tls-cert node-2-{name}.pem --tls-key node-2-{name}.key"));
        workspace.fails(&format!("cluster status --server {address} --tls-ca {authority}.pem"), advice);
    }
}

#[test]
fn unfinished_handshake_times_out() {
    let workspace = workspace_with_certificates();
    let (_server, address) = serve(&workspace, &format!("{MUTUAL_TLS} --idle-timeout 200ms"));
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(WATCHDOG)).unwrap();
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
}

#[test]
fn only_admins_change_the_cluster() {
    let login = |name| format!("--user {name} --password-file password");
    for (options, admin, other, principal) in [
        ("--users users --admin ann".to_owned(), login("ann"), login("bob"), "bob"),
        (format!("{MUTUAL_TLS} --admin CN=node-1"), certificate("node-1"), certificate("node-2"), "CN=node-2"),
    ] {
        let workspace = workspace_with_certificates();
        fs::remove_dir_all(workspace.path("data")).unwrap();
        fs::write(workspace.path("password"), "secret").unwrap();
        workspace.set_password("ann", "secret");
        workspace.set_password("bob", "secret");
        let node = "--node-id 1 --peers 1=127.0.0.1:0 --peer-tls . --format";
        let (_server, address) = serve(&workspace, &format!("{node} {options}"));
        let is_cordoned = || workspace.ok(&format!("cluster status --server {address} {other}")).contains("cordoned");
        let cordon = format!("cluster cordon 1 --write --server {address}");

        let refused = workspace.run(&format!("{cordon} {other}"));
        assert_eq!(refused.stderr, format!("error: user {principal} lacks the permission Alter on the cluster\n"));
        assert!(!is_cordoned());
        workspace.ok(&format!("{cordon} {admin}"));
        assert!(is_cordoned());
    }
}

#[test]
fn verify_reports_a_missing_permission_once() {
    let workspace = Workspace::with_orders(1);
    workspace.ok("create-topic data payments");
    fs::write(workspace.path("password"), "secret").unwrap();
    workspace.set_password("bob", "secret");
    let (_server, address) = serve(&workspace, "--users users --admin ann");
    let refused = workspace.run(&format!("cluster verify --server {address} --user bob --password-file password"));
    assert_eq!(refused.code, Some(1));
    assert_eq!(refused.stderr, "error: user bob lacks the permission Alter on the cluster\n");
}
