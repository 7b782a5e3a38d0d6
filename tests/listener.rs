//! Tests of the library's listener for Kafka clients. The tests of `taffrail serve` put it under load.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod support;
#[expect(dead_code, reason = "these tests send the requests over sockets, and need only some of them")]
#[path = "wire/client.rs"]
mod wire;

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, mpsc};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::storage::MemoryStorage;
use taffrail::wire::{Access, Listener, Protection, Resource, Server, ServerBuilder, ServerTls};
use taffrail::{BatchBuilder, ClusterConfig, Log, NodeId, Record, TopicConfig};

use self::support::{WATCHDOG, child, repository, wait_until};
use self::wire::{Request, Response, fetch_request, produce_request, produce_result};

const ANY_PORT: &str = "127.0.0.1:0";

fn open_log() -> Log {
    let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared());
    let log = builder.advertised_address("broker", 9092).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    log
}

fn connect(listener: &Listener) -> TcpStream {
    let socket = TcpStream::connect(listener.local_addr()).unwrap();
    socket.set_read_timeout(Some(WATCHDOG)).unwrap();
    socket
}

fn call(stream: &mut (impl Read + Write), request: &Request) -> io::Result<Response> {
    stream.write_all(&request.frame())?;
    let mut size = [0; 4];
    stream.read_exact(&mut size)?;
    let mut frame = vec![0; u32::from_be_bytes(size) as usize];
    stream.read_exact(&mut frame)?;
    Ok(Response(frame.split_off(4).into()))
}

fn metadata_request(topic: &str) -> Request {
    Request::new(3, 1).i32(1).string(topic)
}

fn is_served(stream: &mut (impl Read + Write)) -> bool {
    call(stream, &metadata_request("orders")).is_ok()
}

#[track_caller]
fn assert_disconnected(socket: &mut TcpStream) {
    match socket.read(&mut [0]) {
        Ok(count) => assert_eq!(count, 0),
        Err(error) => assert!(matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted)),
    }
}

fn file(name: &str) -> Vec<u8> {
    std::fs::read(repository().join("tests/data/tls").join(name)).unwrap()
}

fn server_tls(name: &str) -> ServerTls {
    ServerTls::from_pem(file(&format!("{name}.pem")), file(&format!("{name}.key"))).unwrap()
}

fn mutual_tls(authority: &str) -> ServerTls {
    server_tls("node-0").client_authorities(file(authority)).unwrap()
}

/// Connects with the certificate `name`.
fn connect_with_tls(listener: &Listener, name: &str) -> impl Read + Write {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&file("ca.pem")).unwrap()).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(&file(&format!("{name}.pem"))).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&file(&format!("{name}.key"))).unwrap();
    #[allow(deprecated, reason = "selects ring, as the library does")]
    let builder = ClientConfig::builder_with_protocol_versions(&[&rustls::version::TLS12]);
    let config = builder.with_root_certificates(roots).with_client_auth_cert(chain, key).unwrap();
    let session = ClientConnection::new(Arc::new(config), "taffrail-node-0".try_into().unwrap()).unwrap();
    StreamOwned::new(session, connect(listener))
}

#[test]
fn one_call_serves_the_topics_of_the_application() {
    let log = open_log();
    let listener = Server::builder(&log).listen(ANY_PORT).unwrap();
    log.producer().open().unwrap().send("orders", Record::new("placed")).unwrap().wait().unwrap();
    let mut socket = connect(&listener);
    assert!(call(&mut socket, &fetch_request("orders", 0, 0)).unwrap().0.ends_with(b"placed\0"));
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("paid")).unwrap();
    let produce = produce_request(None, -1, "orders", batch.encode().unwrap());
    assert_eq!(produce_result(call(&mut socket, &produce).unwrap()), Ok(1));
}

/// Stops a listener, and returns what it leaves alive.
type Stop = fn(Log, Listener) -> (Option<Log>, Option<Listener>);

const STOPS: [Stop; 3] = [
    |log, listener| {
        drop(listener);
        (Some(log), None)
    },
    |log, listener| {
        log.close().unwrap();
        (None, Some(listener))
    },
    |log, listener| {
        drop(log);
        (None, Some(listener))
    },
];

/// Returns clients that are silent, idle, in the middle of a request, and waiting for records.
fn clients_in_every_state(listener: &Listener) -> [TcpStream; 4] {
    let [silent, mut idle, mut partial, mut waiting] = [(); 4].map(|()| connect(listener));
    let fetch = fetch_request("orders", 0, i32::MAX).frame();
    partial.write_all(&fetch[..10]).unwrap();
    assert!(is_served(&mut waiting));
    waiting.write_all(&fetch).unwrap();
    for _ in 0..5 {
        assert!(is_served(&mut idle));
    }
    [silent, idle, partial, waiting]
}

/// Another test could take the free port, or start a process that briefly inherits the socket.
#[test]
fn stop_frees_the_port_at_once_and_disconnects_the_clients() {
    child::isolated(|| {
        for stop in STOPS {
            let log = open_log();
            let listener = Server::builder(&log).listen(ANY_PORT).unwrap();
            let address = listener.local_addr();
            let mut clients = clients_in_every_state(&listener);
            let _alive = stop(log, listener);
            let _socket = TcpListener::bind(address).unwrap();
            for client in &mut clients {
                assert_disconnected(client);
            }
        }
    });
}

#[test]
fn drop_returns_although_a_request_is_blocked() {
    let log = open_log();
    let (entered, has_entered) = mpsc::channel();
    let (_release, released) = mpsc::channel::<()>();
    let released = Mutex::new(released);
    let block = move |_: &Access<'_>| entered.send(()).is_ok() && released.lock().unwrap().recv().is_ok();
    let listener = Server::builder(&log).authorizer(block).listen(ANY_PORT).unwrap();
    let mut socket = connect(&listener);
    socket.write_all(&metadata_request("orders").frame()).unwrap();
    has_entered.recv_timeout(WATCHDOG).unwrap();
    // The drop waits a second for the blocked thread, but the client does not.
    let dropping = std::thread::spawn(|| drop(listener));
    assert_disconnected(&mut socket);
    if cfg!(feature = "slow-tests") {
        wait_until("the drop returns", || dropping.is_finished());
    }
}

#[test]
fn panic_of_the_application_closes_only_its_connection() {
    let log = open_log();
    let authorizer = |access: &Access<'_>| {
        assert_ne!(access.resource, Resource::Topic("fatal"));
        true
    };
    let authenticator = |user: &str, _: &str| {
        assert_ne!(user, "fatal");
        true
    };
    let listener = Server::builder(&log).authorizer(authorizer).authenticator(authenticator).listen(ANY_PORT).unwrap();
    let log_in = |user: &str| {
        let mut socket = connect(&listener);
        call(&mut socket, &Request::new(17, 1).string("PLAIN")).unwrap();
        call(&mut socket, &Request::new(36, 0).bytes(format!("\0{user}\0secret").as_bytes())).map(|_| socket)
    };
    let mut bystander = log_in("ann").unwrap();
    // These are more panics than there can be workers.
    for _ in 0..130 {
        assert!(log_in("fatal").is_err());
        assert!(call(&mut log_in("bob").unwrap(), &metadata_request("fatal")).is_err());
    }
    assert!(is_served(&mut bystander));
    log.close().unwrap();
}

#[test]
fn other_addresses_than_loopback_need_tls_and_authentication() {
    type Configure = fn(ServerBuilder) -> ServerBuilder;
    let log = open_log();
    // The port is taken and the log is closed, so an attempt that is allowed fails later, and serves nobody.
    let taken = TcpListener::bind(ANY_PORT).unwrap();
    let address = SocketAddr::from(([0, 0, 0, 0], taken.local_addr().unwrap().port()));
    log.clone().close().unwrap();
    let attempt = |configure: Configure| configure(Server::builder(&log)).listen(address).unwrap_err();
    let refused: [Configure; 3] = [
        |server| server,
        |server| server.tls(server_tls("node-0")),
        |server| server.authenticator(|_: &str, _: &str| true),
    ];
    for error in refused.map(attempt) {
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains(&format!("{address} is not a loopback address")), "{error}");
    }
    let allowed: [Configure; 3] = [
        |server| server.allow_insecure(true),
        |server| server.tls(mutual_tls("ca.pem")),
        |server| server.tls(server_tls("node-0")).authenticator(|_: &str, _: &str| true),
    ];
    for error in allowed.map(attempt) {
        assert!(!error.to_string().contains("loopback"), "{error}");
    }
    for (address, is_allowed) in
        [("0.0.0.0:1", false), ("[::]:1", false), ("[::1]:1", true), ("[::ffff:127.0.0.1]:1", true)]
    {
        assert_eq!(Protection::default().is_enough_for(address.parse().unwrap()), is_allowed, "{address}");
    }
}

#[test]
fn errors_name_the_mistake() {
    let log = open_log();
    let listener = Server::builder(&log).listen(ANY_PORT).unwrap();
    let in_use = Server::builder(&log).listen(listener.local_addr()).unwrap_err();
    assert_eq!(in_use.kind(), ErrorKind::AddrInUse);
    assert!(in_use.to_string().contains(&listener.local_addr().to_string()), "{in_use}");
    assert_eq!(listener.set_tls(server_tls("node-0")).unwrap_err().kind(), ErrorKind::InvalidInput);

    let unused_tls = Server::builder(&log).tls(server_tls("node-0")).build().unwrap_err();
    assert!(unused_tls.to_string().contains("applies only to `listen`"), "{unused_tls}");
    assert!(ServerTls::from_pem(file("node-0.pem"), file("node-1.key")).is_err());
    assert!(server_tls("node-0").client_authorities("").is_err());

    let builder = Server::builder(&log);
    log.close().unwrap();
    assert!(builder.listen(ANY_PORT).unwrap_err().to_string().contains("closed"));
    let unadvertised = Log::builder("/log").storage(MemoryStorage::new(1).shared()).open().unwrap();
    assert!(Server::builder(&unadvertised).listen(ANY_PORT).unwrap_err().to_string().contains("advertised_address"));
}

#[test]
fn client_certificates_name_the_principal_and_stay_required() {
    let log = open_log();
    let (principals, seen) = mpsc::channel();
    let authorizer = move |access: &Access<'_>| principals.send(access.principal.to_owned()).is_ok();
    let listener = Server::builder(&log).tls(mutual_tls("ca.pem")).authorizer(authorizer).listen(ANY_PORT).unwrap();
    let mut trusted = connect_with_tls(&listener, "node-1");
    assert!(is_served(&mut trusted));
    assert_eq!(seen.try_recv().unwrap(), "CN=node-1");

    assert_eq!(listener.set_tls(server_tls("node-0")).unwrap_err().kind(), ErrorKind::InvalidInput);
    assert!(!is_served(&mut connect_with_tls(&listener, "node-2-untrusted")));
    listener.set_tls(mutual_tls("node-2-untrusted.pem")).unwrap();
    assert!(!is_served(&mut trusted));
}

#[test]
fn flood_of_invalid_clients_causes_few_warnings() {
    child::isolated(|| {
        let events = tempfile::NamedTempFile::new().unwrap();
        tracing_subscriber::fmt().with_writer(events.reopen().unwrap()).init();
        let log = open_log();
        let listener = Server::builder(&log).listen(ANY_PORT).unwrap();
        for _ in 0..250 {
            let mut socket = connect(&listener);
            socket.write_all(&[0xff; 4]).unwrap();
            assert_disconnected(&mut socket);
        }
        let events = std::fs::read_to_string(events.path()).unwrap();
        // The flood can span two intervals.
        assert!((100..=200).contains(&events.matches("closed the connection from").count()), "{events}");
        assert!(events.contains("many connections are failing"), "{events}");
    });
}

/// Returns the leader of each partition of `orders`, as a client sees it.
fn leaders(listener: &Listener) -> Vec<i32> {
    let mut response = call(&mut connect(listener), &metadata_request("orders")).unwrap();
    response.array(|broker| (broker.i32(), broker.string(), broker.i32(), broker.string()));
    let leader = |entry: &mut Response| (entry.skip(6).i32(), entry.array(Response::i32), entry.array(Response::i32)).0;
    let mut leaders =
        response.skip(4).array(|topic| (topic.i16(), topic.string(), topic.skip(1).array(leader)).2).concat();
    leaders.sort_unstable();
    leaders
}

#[test]
fn rolling_deploy_makes_each_node_reachable_in_turn() {
    let network = InProcessNetwork::new();
    let disks = [MemoryStorage::new(1), MemoryStorage::new(2)];
    let open = |id: u32, address: Option<SocketAddr>| {
        let mut builder = Log::builder("/log").storage(disks[id as usize].shared()).format_if_empty(id == 0);
        if let Some(address) = address {
            builder = builder.advertised_address(address.ip().to_string(), address.port());
        }
        builder.cluster(NodeId(id), ClusterConfig::new("test", [NodeId(0)]), network.join(NodeId(id))).open().unwrap()
    };
    let deploy = |id| {
        let socket = TcpListener::bind(ANY_PORT).unwrap();
        let log = open(id, Some(socket.local_addr().unwrap()));
        let listener = Server::builder(&log).listen_on(socket).unwrap();
        (log, listener)
    };
    let (first, listener) = deploy(0);
    let old = open(1, None);
    first.cluster().unwrap().wait_for_nodes(2, WATCHDOG).unwrap();
    first.create_topic("orders", TopicConfig::new().partitions(2).replication_factor(1)).unwrap();
    assert_eq!(leaders(&listener), [-1, 0]);
    old.close().unwrap();
    let _second = deploy(1);
    wait_until("clients see both leaders", || leaders(&listener) == [0, 1]);
}

#[cfg(target_os = "linux")]
mod resources {
    use std::fs;

    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;

    fn descriptors() -> usize {
        fs::read_dir("/proc/self/fd").unwrap().count()
    }

    fn threads() -> usize {
        fs::read_dir("/proc/self/task").unwrap().count()
    }

    fn signal_handlers() -> String {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        status.lines().filter(|line| line.starts_with("SigCgt") || line.starts_with("SigIgn")).collect()
    }

    #[test]
    fn idle_listener_takes_little_and_a_stopped_one_nothing() {
        child::isolated(|| {
            let before = (threads(), descriptors());
            for stop in STOPS {
                let log = open_log();
                let with_log = (threads(), descriptors(), signal_handlers());
                let listener = Server::builder(&log).listen(ANY_PORT).unwrap();
                assert!(threads() <= with_log.0 + 3);
                assert_eq!((descriptors(), signal_handlers()), (with_log.1 + 5, with_log.2));
                let clients = clients_in_every_state(&listener);
                let alive = stop(log, listener);
                let log_threads = if alive.0.is_some() { with_log.0 } else { before.0 };
                wait_until("the threads end", || threads() <= log_threads);
                drop((clients, alive));
                wait_until("nothing is left", || (threads(), descriptors()) == before);
            }
        });
    }

    #[test]
    #[cfg(feature = "slow-tests")]
    fn threads_and_descriptors_are_released_after_a_burst() {
        child::isolated(|| {
            let log = open_log();
            let listener = Server::builder(&log).listen(ANY_PORT).unwrap();
            let idle = (threads(), descriptors());
            let mut clients: Vec<_> = (0..20).map(|_| connect(&listener)).collect();
            for _ in 0..20 {
                assert!(clients.iter_mut().all(is_served));
            }
            drop(clients);
            wait_until("the listener is idle", || threads() <= idle.0 && descriptors() == idle.1);
        });
    }

    #[test]
    fn clients_leave_most_descriptors_to_the_application() {
        child::isolated(|| {
            let limit = Rlimit { current: Some(256), ..getrlimit(Resource::Nofile) };
            setrlimit(Resource::Nofile, limit).unwrap();
            let log = open_log();
            let before = descriptors();
            let listener = Server::builder(&log).listen(ANY_PORT).unwrap();
            let mut served = Vec::new();
            for _ in 0..100 {
                let mut socket = connect(&listener);
                if is_served(&mut socket) && is_served(&mut socket) {
                    served.push(socket);
                }
            }
            // One user gets seven eighths of the 32 connections.
            assert_eq!(served.len(), 28);
            assert!(descriptors() - before - served.len() < 256 / 4);
            assert_eq!(getrlimit(Resource::Nofile), limit);
        });
    }
}
