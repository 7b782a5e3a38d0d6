//! Tests of passwords, TLS, and the errors of connections.

use std::fs;
use std::net::TcpListener;

use crate::cli::serve::serve;
use crate::cli::{Run, Workspace};

fn workspace_with_certificates() -> Workspace {
    let workspace = Workspace::with_orders(1);
    for name in ["ca.pem", "node-0.pem", "node-0.key", "node-1.pem", "node-1.key"] {
        fs::copy(format!("{}/tests/data/tls/{name}", env!("CARGO_MANIFEST_DIR")), workspace.path(name)).unwrap();
    }
    workspace
}

#[test]
fn unreachable_and_silent_servers_are_reported() {
    let workspace = Workspace::new();
    workspace.fails("cluster status", "cannot connect to 127.0.0.1:0: ");
    workspace.fails("cluster status --server host", "expected HOST:PORT");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    workspace.fails(&format!("cluster status --server {address} --timeout 200ms"), "did not respond within 200ms");
}

#[test]
fn password_comes_from_a_file_or_the_environment() {
    let workspace = workspace_with_certificates();
    fs::write(workspace.path("users"), "ann:secret\n").unwrap();
    fs::write(workspace.path("wrong"), "guess\n").unwrap();
    let (_server, address) = serve(&workspace, "--users users");
    let verify = format!("cluster verify --server {address}");
    for (options, message) in [
        ("", "add --user if it requires a password"),
        ("--user ann", "--user needs --password-file or TAFFRAIL_PASSWORD"),
        ("--user ann --password-file wrong", "as ann: wrong user name or password"),
        ("--tls-ca ca.pem", "check that it uses TLS"),
    ] {
        workspace.fails(&format!("{verify} {options}"), message);
    }
    // The command logs in twice, but can read a pipe only once.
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
