//! Tests of `taffrail serve`.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use taffrail::{BatchBuilder, Record};

use super::{Running, Workspace};
use crate::support::WATCHDOG;
use crate::support::platform;
use crate::wire::{Request, Response, fetch_request, produce_request, produce_result};

/// Starts a server on a free port, and returns its address once it is ready.
pub(super) fn serve(workspace: &Workspace, options: &str) -> (Running, String) {
    start(&mut workspace.command(&format!("serve data --listen 127.0.0.1:0 {options}")))
}

fn start(command: &mut Command) -> (Running, String) {
    let mut server = Running(command.spawn().unwrap());
    let address = server.lines().next().unwrap().strip_prefix("listening on ").unwrap().to_owned();
    (server, address)
}

pub(super) fn connect(address: &str) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(WATCHDOG)).unwrap();
    socket
}

pub(super) fn call(stream: &mut (impl Read + Write), request: &Request) -> Response {
    stream.write_all(&request.frame()).unwrap();
    receive(stream)
}

pub(super) fn receive(stream: &mut impl Read) -> Response {
    let mut size = [0; 4];
    stream.read_exact(&mut size).unwrap();
    let mut frame = vec![0; u32::from_be_bytes(size) as usize];
    stream.read_exact(&mut frame).unwrap();
    Response(frame.split_off(4).into())
}

/// Creates `orders`, writes a value that exceeds the buffers of sockets and TLS, and reads it back.
fn round_trip(stream: &mut (impl Read + Write)) {
    call(stream, &Request::new(3, 1).i32(1).string("orders"));
    let mut builder = BatchBuilder::new();
    builder.push(&Record::new(&"v".repeat(900_000))).unwrap();
    assert_eq!(produce_result(call(stream, &produce_request(None, -1, "orders", builder.encode().unwrap()))), Ok(0));
    assert!(call(stream, &fetch_request("orders", 0, 0)).0.len() > 900_000);
}

#[test]
#[cfg_attr(windows, ignore = "needs signals")]
fn serves_until_a_signal_despite_stuck_clients() {
    for send_signal in [platform::stop, platform::interrupt] {
        let workspace = Workspace::new();
        let (mut server, address) = serve(&workspace, "--auto-create-topics --partitions 2 --durability os");
        round_trip(&mut connect(&address));
        let [mut never_reads, mut waits, mut invalid] = [(); 3].map(|()| connect(&address));
        never_reads.write_all(&fetch_request("orders", 0, 0).frame().repeat(100)).unwrap();
        waits.write_all(&fetch_request("orders", 1, i32::MAX).frame()).unwrap();
        invalid.write_all(&Request::new(3, 1).i32(i32::MAX).frame()).unwrap();
        assert_eq!(invalid.read(&mut [0]).unwrap(), 0);
        assert_eq!(call(&mut connect(&address), &Request::new(18, 0)).i16(), 0);

        send_signal(&mut server.0);
        assert!(server.0.wait().unwrap().success());
        let config = workspace.open().describe_topic("orders").unwrap().config;
        assert_eq!((config.get_partitions(), config.settings()), (2, vec![("taffrail.durability", "os".to_owned())]));
    }
}

#[test]
fn serves_although_nobody_reads_stderr() {
    let workspace = Workspace::new();
    let (mut server, address) = serve(&workspace, "--log-level debug");
    // The events about these connections are larger than the buffer of a pipe.
    for _ in 0..1000 {
        let mut invalid = connect(&address);
        invalid.write_all(&[0xff; 4]).unwrap();
        assert_eq!(invalid.read(&mut [0]).unwrap(), 0);
    }
    assert_eq!(call(&mut connect(&address), &Request::new(18, 0)).i16(), 0);
    platform::stop(&mut server.0);
}

#[test]
fn client_that_never_reads_is_disconnected() {
    let workspace = Workspace::with_orders(1000);
    let (_server, address) = serve(&workspace, "--idle-timeout 200ms");
    let mut socket = connect(&address);
    let requests = fetch_request("orders", 0, 0).frame().repeat(1000);
    socket.set_write_timeout(Some(WATCHDOG)).unwrap();
    let error = std::iter::repeat_with(|| socket.write_all(&requests)).find_map(Result::err).unwrap();
    assert!(matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset), "{error}");
}

#[test]
#[cfg_attr(windows, ignore = "needs a limit on open files")]
fn clients_cannot_take_the_descriptors_of_the_log() {
    let workspace = Workspace::new();
    let script = "ulimit -n 200 && exec \"$0\" serve data --listen 127.0.0.1:0 --auto-create-topics --partitions 50";
    let mut command = Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_taffrail")]).current_dir(workspace.path(""));
    let (_server, address) = start(command.stdout(Stdio::piped()).stderr(Stdio::null()));
    let mut clients: Vec<_> = (0..100).map(|_| connect(&address)).collect();
    // The newest clients evict the others. Half of the limit, without 64 reserved descriptors, is enough for 36.
    for evicted in &mut clients[..64] {
        assert_eq!(evicted.read(&mut [0]).unwrap(), 0);
    }
    round_trip(&mut clients[64]);
}

#[test]
#[cfg(target_os = "linux")]
fn fetched_records_do_not_stay_resident() {
    let workspace = Workspace::new();
    let (server, address) = serve(&workspace, "--auto-create-topics --durability os");
    let mut socket = connect(&address);
    let mut builder = BatchBuilder::new();
    round_trip(&mut socket);
    let mapped_kib = || -> u64 {
        let maps = std::fs::read_to_string(format!("/proc/{}/smaps", server.0.id())).unwrap();
        let sizes =
            maps.split(".log\n").skip(1).filter_map(|map| map.split_once("\nRss:")?.1.split_whitespace().next());
        sizes.map(|size| size.parse::<u64>().unwrap()).sum()
    };
    builder.push(&Record::new(&"v".repeat(900_000))).unwrap();
    let produce = produce_request(None, -1, "orders", builder.encode().unwrap());
    for _ in 0..40 {
        let offset = produce_result(call(&mut socket, &produce)).unwrap();
        assert!(call(&mut socket, &fetch_request("orders", offset, 0)).0.len() > 900_000);
    }
    assert!(mapped_kib() < 8 << 10, "{} KiB", mapped_kib());
}

#[test]
fn serves_tls_with_passwords() {
    check_tls_with_passwords(&rustls::version::TLS12);
    check_tls_with_passwords(&rustls::version::TLS13);
}

fn tls_file(name: &str) -> String {
    format!("{}/../../tests/data/tls/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// Copies a certificate to the workspace, and returns the options that serve it.
pub(super) fn tls_options(workspace: &Workspace) -> &'static str {
    for name in ["node-0.pem", "node-0.key"] {
        std::fs::copy(tls_file(name), workspace.path(name)).unwrap();
    }
    "--tls-cert node-0.pem --tls-key node-0.key"
}

pub(super) fn connect_with_tls(address: &str, version: &'static rustls::SupportedProtocolVersion) -> impl Read + Write {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(tls_file("ca.pem")).unwrap()).unwrap();
    #[allow(deprecated, reason = "selects ring, as the library does")]
    let builder = ClientConfig::builder_with_protocol_versions(&[version]);
    let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
    let session = ClientConnection::new(config, "taffrail-node-0".try_into().unwrap()).unwrap();
    StreamOwned::new(session, connect(address))
}

fn check_tls_with_passwords(version: &'static rustls::SupportedProtocolVersion) {
    let workspace = Workspace::new();
    workspace.set_password("ann", "se:cret");
    let options = format!("--auto-create-topics --users users {}", tls_options(&workspace));
    let (_server, address) = serve(&workspace, &options);
    for (token, code) in [("\0ann\0se", 58), ("\0bob\0se:cret", 58), ("\0ann\0se:cret", 0)] {
        let mut stream = connect_with_tls(&address, version);
        call(&mut stream, &Request::new(17, 1).string("PLAIN"));
        assert_eq!(call(&mut stream, &Request::new(36, 0).bytes(token.as_bytes())).i16(), code);
        if code == 0 {
            round_trip(&mut stream);
        }
    }
}

#[test]
fn refuses_unsafe_addresses_and_foreign_directories() {
    let workspace = Workspace::new();
    workspace.set_password("ann", "secret");
    for options in ["", "--users users"] {
        workspace.fails(&format!("serve data --listen 192.0.2.1:9092 {options}"), "not a loopback address");
    }
    assert!(!workspace.path("data").exists());
    let before = workspace.snapshot();
    assert_eq!(workspace.run("serve . --listen 127.0.0.1:0").code, Some(1));
    assert_eq!(workspace.snapshot(), before);
}

#[test]
fn invalid_options_create_no_log() {
    let workspace = Workspace::new();
    std::fs::write(workspace.path("empty"), "").unwrap();
    workspace.set_password("ann", "secret");
    let users = std::fs::read_to_string(workspace.path("users")).unwrap();
    std::fs::write(workspace.path("repeated"), format!("{users}{}", users.lines().last().unwrap())).unwrap();
    let serve = "serve data --listen 127.0.0.1:0";
    for option in [
        "--idle-timeout 0s",
        "--advertise host:0",
        "--advertise :9092",
        "--advertise 0.0.0.0:9092",
        "--max-connections 0",
        "--admin ann",
        "--tls-client-ca empty",
    ] {
        assert_eq!(workspace.run(&format!("{serve} {option}")).code, Some(2), "{option}");
    }
    for (options, message) in [
        ("--users empty", "has no users"),
        ("--users repeated", "repeated: line 4 repeats the user ann"),
        ("--node-id 1 --format --peers 1=127.0.0.1:0,2=127.0.0.1:0", "repeats an id or an address"),
        ("--replication-factor 3", "need 3 replicas"),
        ("--set taffrail.commits=manual", "unknown topic setting"),
        ("--set min.insync.replicas=2", "need 2 replicas"),
        ("--node-id 1 --format --peers 1=127.0.0.1:0 --group-session-timeout 2d", "at most 24 hours"),
        ("--node-id 1 --format --peers 1=127.0.0.1:0,2=192.0.2.1:7400", "add --peer-tls, or --insecure"),
        ("--node-id 1 --format --peers 1=127.0.0.1:0 --voters 1,2", "--peers lacks node 2"),
    ] {
        workspace.fails(&format!("{serve} {options}"), message);
    }
    assert!(!workspace.path("data").exists());
}

#[test]
fn errors_about_the_kind_of_directory_name_options() {
    let command = "serve data --listen 127.0.0.1:0";
    let node = "--node-id 1 --peers 1=127.0.0.1:0";
    Workspace::with_orders(1).fails(&format!("{command} {node}"), "omit --node-id");
    Workspace::new().fails(&format!("{command} {node}"), "add --format");
    let workspace = Workspace::new();
    let (server, _address) = serve(&workspace, &format!("{node} --format"));
    drop(server);
    workspace.fails(command, "add its --node-id and --peers");
}

#[test]
fn recovered_node_serves_its_records_under_the_new_cluster_id() {
    let workspace = Workspace::new();
    let node = "--node-id 1 --peers 1=127.0.0.1:0 --auto-create-topics";
    let recover = "recover data --cluster-id new --survivors 1";
    let (server, address) = serve(&workspace, &format!("{node} --format"));
    round_trip(&mut connect(&address));
    workspace.fails(recover, "is in use");
    drop(server);

    assert!(workspace.ok(recover).contains("in-sync, 1 partition: complete"));
    let output = workspace.run(recover).success();
    assert!(output.stdout.contains("node 1 did not stop cleanly"));
    assert!(output.stderr.contains("keep the lost nodes shut down"));
    let plan = workspace.run(&format!("{recover} --write --json")).success().json();
    let expected = serde_json::json!([{
        "topic": "orders", "partition": 0, "data": "in-sync", "log_end_offset": 1, "replicas": [1],
        "former_replicas": 1, "former_min_isr": 1,
    }]);
    assert_eq!(plan["partitions"], expected);
    let (_server, address) = serve(&workspace, &format!("{node} --cluster-id new"));
    assert!(call(&mut connect(&address), &fetch_request("orders", 0, 30_000)).0.len() > 900_000);
}

#[test]
fn backup_is_not_changed_by_an_attempt_to_serve_it() {
    let workspace = Workspace::with_orders(1);
    workspace.ok("backup data copy");
    let before = workspace.snapshot();
    for options in ["", "--node-id 1 --peers 1=127.0.0.1:0"] {
        assert_eq!(workspace.run(&format!("serve copy --listen 127.0.0.1:0 {options}")).code, Some(1));
        assert_eq!(workspace.snapshot(), before);
    }
}

#[test]
fn every_address_can_be_a_port_alone() {
    let workspace = Workspace::new();
    let line = "serve data --listen 0 --http 0 --advertise 19092 --node-id 1 --peers 1=0 --format";
    let (_server, address) = start(&mut workspace.command(line));
    let port = address.strip_prefix("127.0.0.1:").unwrap();
    assert!(workspace.ok(&format!("cluster status --server {port}")).contains("127.0.0.1:19092"));
}

#[test]
fn malformed_address_is_an_invalid_argument() {
    let workspace = Workspace::new();
    for option in ["--listen ", "--http ", "--advertise ", "--node-id 1 --peers 1="] {
        for address in ["localhost", "65536", ":9092", "http://localhost:9092", "::1", "fd00::1:2", "a:1:1", "[a:1"] {
            let run = workspace.run(&format!("serve data {option}{address}"));
            assert!(run.code == Some(2) && run.stderr.contains("expected HOST:PORT or PORT"), "{option}: {run:?}");
        }
    }
}
