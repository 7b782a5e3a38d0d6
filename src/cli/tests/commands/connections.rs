//! Tests of `taffrail serve` with many connections.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;
use std::{fs, thread};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use taffrail::{BatchBuilder, Record};

use super::serve::{call, connect, connect_with_tls, receive, serve, tls_options};
use super::{Running, Workspace};
use crate::wire::{Request, fetch_request, produce_request, produce_result};

/// Opens `count` connections, and sends `bytes` on each.
fn flood(address: &str, count: usize, bytes: &[u8]) -> Vec<TcpStream> {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).unwrap();
    let mut sockets = Vec::new();
    for _ in 0..count {
        let mut socket = connect(address);
        socket.write_all(bytes).unwrap();
        sockets.push(socket);
        // Overflowing the listener's backlog would cost a second.
        thread::sleep(Duration::from_micros(200));
    }
    sockets
}

fn thread_count(server: &Running) -> usize {
    fs::read_dir(format!("/proc/{}/task", server.0.id())).unwrap().count()
}

#[track_caller]
fn assert_no_thread_per_client(server: &Running, before: usize) {
    // The workers start on demand, up to a limit that depends only on the cores.
    let cores = std::thread::available_parallelism().unwrap().get();
    let max_workers = (4 * cores).clamp(32, 128) + (cores / 2).clamp(2, 16);
    let after = thread_count(server);
    assert!(after < before + max_workers + 10, "{before} threads became {after}");
}

fn create_topic(address: &str) {
    call(&mut connect(address), &Request::new(3, 1).i32(1).string("orders"));
}

fn produce(socket: &mut TcpStream) -> i64 {
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new("placed")).unwrap();
    produce_result(call(socket, &produce_request(None, -1, "orders", builder.encode().unwrap()))).unwrap()
}

#[test]
fn logins_work_beside_silent_sockets() {
    let workspace = Workspace::new();
    workspace.set_password("ann", "secret");
    let (server, address) = serve(&workspace, "--users users --max-connections 1024");
    let threads = thread_count(&server);
    let _silent = flood(&address, 1100, &[]);
    for mut socket in flood(&address, 10, &[]) {
        call(&mut socket, &Request::new(17, 1).string("PLAIN"));
        assert_eq!(call(&mut socket, &Request::new(36, 0).bytes(b"\0ann\0secret")).i16(), 0);
    }
    assert_no_thread_per_client(&server, threads);
}

#[test]
fn unfinished_handshakes_do_not_lock_out_clients() {
    let workspace = Workspace::new();
    let (server, address) = serve(&workspace, &format!("--max-connections 50 {}", tls_options(&workspace)));
    let threads = thread_count(&server);
    let _slow = flood(&address, 200, &[22, 3, 1, 2, 0, 1]);
    assert_eq!(call(&mut connect_with_tls(&address, &rustls::version::TLS13), &Request::new(18, 0)).i16(), 0);
    assert_no_thread_per_client(&server, threads);
}

#[test]
fn waiting_fetches_and_partial_requests_take_no_threads() {
    let workspace = Workspace::new();
    let (server, address) = serve(&workspace, "--auto-create-topics");
    create_topic(&address);
    let threads = thread_count(&server);
    let frame = fetch_request("orders", 0, i32::MAX).frame();
    let mut waiting = flood(&address, 300, &frame);
    let partial = flood(&address, 300, &frame[..10]);
    assert_eq!(produce(&mut connect(&address)), 0);
    assert_no_thread_per_client(&server, threads);
    for mut socket in partial {
        socket.write_all(&frame[10..]).unwrap();
        waiting.push(socket);
    }
    for socket in &mut waiting {
        assert!(receive(socket).0.ends_with(b"placed\0"));
    }
}

#[test]
fn group_with_more_members_than_threads_rebalances() {
    let workspace = Workspace::new();
    let (server, address) = serve(&workspace, "--initial-rebalance-delay 500ms");
    call(&mut connect(&address), &Request::new(10, 0).string("group"));
    let threads = thread_count(&server);
    let start = Request::new(11, 1).string("group").i32(30_000).i32(5000).string("").string("consumer");
    let mut members = flood(&address, 200, &start.i32(1).string("range").bytes(&[]).frame());
    for member in &mut members {
        assert_eq!(receive(member).i16(), 0);
    }
    assert_no_thread_per_client(&server, threads);
}

#[test]
fn clients_that_alternate_between_busy_and_idle_get_every_response() {
    let workspace = Workspace::new();
    let (_server, address) = serve(&workspace, "--auto-create-topics");
    create_topic(&address);
    thread::scope(|scope| {
        for (pause_ms, mut socket) in (0..).zip(flood(&address, 150, &[])) {
            scope.spawn(move || {
                for _ in 0..4 {
                    for _ in 0..5 {
                        produce(&mut socket);
                    }
                    thread::sleep(Duration::from_millis(pause_ms));
                }
            });
        }
    });
    assert_eq!(produce(&mut connect(&address)), 3000);
}
