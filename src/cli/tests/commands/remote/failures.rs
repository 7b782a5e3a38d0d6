//! Tests of servers that are down, hung or lost, and of missing permissions.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use crate::Workspace;
use crate::serve::serve;

const PRODUCE_KEY: i16 = 10_523;

/// What a proxy does with a request.
#[derive(Clone, Copy, PartialEq)]
enum Action {
    Forward,
    Close,
    LoseResponse,
    Hang,
}

/// Returns the address of a proxy for the server at `address`, which chooses an action by each request's API key.
fn proxy(address: String, choose: impl Fn(i16) -> Action + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own_address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        for mut client in listener.incoming().map(Result::unwrap) {
            let mut server = TcpStream::connect(&address).unwrap();
            while let Some(request) = read_frame(&mut client) {
                let action = choose(i16::from_be_bytes([request[4], request[5]]));
                match action {
                    Action::Close => break,
                    Action::Hang => continue,
                    Action::Forward | Action::LoseResponse => server.write_all(&request).unwrap(),
                }
                let response = read_frame(&mut server).unwrap();
                if action == Action::LoseResponse {
                    break;
                }
                client.write_all(&response).unwrap();
            }
        }
    });
    own_address
}

pub(super) fn read_frame(socket: &mut TcpStream) -> Option<Vec<u8>> {
    let mut size = [0; 4];
    socket.read_exact(&mut size).ok()?;
    let mut body = vec![0; u32::from_be_bytes(size) as usize];
    socket.read_exact(&mut body).ok()?;
    Some([&size[..], &body].concat())
}

#[test]
fn unusable_server_gets_a_clear_message() {
    let workspace = Workspace::with_orders(1);
    let (_server, address) = serve(&workspace, "");
    workspace.fails("topics --server 0", "cannot connect to 127.0.0.1:0");
    for (action, expected) in [(Action::Close, "closed the connection"), (Action::Hang, "did not respond within")] {
        let address = proxy(address.clone(), move |_| action);
        let timeout = if action == Action::Hang { "100ms" } else { "30s" };
        for line in ["groups", "delete-topic orders --write"] {
            workspace.fails(&format!("{line} --server {address} --timeout {timeout}"), expected);
        }
    }
}

#[test]
fn lost_response_is_reported_and_the_records_are_not_sent_again() {
    let workspace = Workspace::with_orders(0);
    let (_server, address) = serve(&workspace, "");
    let lossy = proxy(address.clone(), |key| if key == PRODUCE_KEY { Action::LoseResponse } else { Action::Forward });
    let run = workspace.run_with_input(&format!("produce --server {lossy} orders"), b"a\nb\n");
    assert_eq!((run.code, run.stdout.as_str()), (Some(1), "wrote 0 records to orders\n"));
    assert!(run.stderr.contains("line 1: the lines from here to line 2 may or may not have been written"), "{run:?}");
    assert_eq!(workspace.ok(&format!("consume --server {address} orders --values")), "a\nb\n");
}

#[test]
fn read_continues_on_a_new_connection() {
    const FETCH_KEY: i16 = 10_522;
    let workspace = Workspace::with_orders(2);
    let (_server, address) = serve(&workspace, "");
    let has_closed = Arc::new(AtomicBool::new(false));
    let flaky = proxy(address, move |key| {
        let closes = key == FETCH_KEY && !has_closed.swap(true, Ordering::Relaxed);
        if closes { Action::Close } else { Action::Forward }
    });
    assert_eq!(workspace.ok(&format!("consume --server {flaky} orders --values")), "value 0\nvalue 1\n");
}

#[test]
fn login_is_required_and_accepted() {
    let workspace = Workspace::with_orders(1);
    workspace.set_password("ann", "secret");
    std::fs::write(workspace.path("password"), "secret\n").unwrap();
    let (_server, address) = serve(&workspace, "--users users --admin ann");
    workspace.fails(&format!("topics --server {address}"), "add --user");
    let line = format!("consume --server {address} orders --values --user ann --password-file password");
    assert_eq!(workspace.ok(&line), "value 0\n");
}
