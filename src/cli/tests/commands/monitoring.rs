//! Tests of the events, metrics and readiness check of `taffrail serve`.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;

use serde_json::Value;

use super::serve::{call, connect, serve};
use super::{Run, Running, Workspace};
use crate::support::wait_until;
use crate::wire::Request;

const SOLE_NODE: &str = "--node-id 1 --peers 1=127.0.0.1:0";

/// The HTTP address of a server.
pub(super) struct Http(String);

impl Http {
    pub(super) fn find(events: &str) -> Self {
        let (_, rest) = events.split_once("http://").unwrap();
        Self(rest.lines().next().unwrap().to_owned())
    }

    fn get(&self, path: &str) -> (u16, String) {
        let mut socket = connect(&self.0);
        socket.write_all(format!("GET {path} HTTP/1.1\r\nHost: test\r\n\r\n").as_bytes()).unwrap();
        let mut response = String::new();
        socket.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    fn wait_for(&self, path: &str, description: &str, condition: impl Fn(u16, &str) -> bool) {
        wait_until(description, || {
            // Each request takes a local port.
            std::thread::sleep(std::time::Duration::from_millis(50));
            let (status, body) = self.get(path);
            condition(status, &body)
        });
    }

    pub(super) fn wait_for_readiness(&self, expected_status: u16, expected_body: &str) {
        self.wait_for("/ready", expected_body, |status, body| status == expected_status && body == expected_body);
    }

    pub(super) fn wait_for_series(&self, expected: &str) {
        self.wait_for("/metrics", expected, |_, body| body.lines().any(|line| line == expected));
    }
}

/// Starts a server whose stderr goes to a file, without waiting for it.
pub(super) fn spawn(workspace: &Workspace, options: &str) -> Running {
    let mut command = workspace.command(&format!("serve data --listen 127.0.0.1:0 --max-connections 100 {options}"));
    Running(command.stderr(File::create(workspace.path("events")).unwrap()).spawn().unwrap())
}

pub(super) fn client_address(server: &mut Running) -> String {
    server.lines().next().unwrap().strip_prefix("listening on ").unwrap().to_owned()
}

/// Waits for an event that contains `text`, and returns all events.
pub(super) fn wait_for_event(workspace: &Workspace, text: &str) -> String {
    let mut events = String::new();
    wait_until(text, || {
        events = fs::read_to_string(workspace.path("events")).unwrap();
        events.contains(text) && events.ends_with('\n')
    });
    events
}

fn send_invalid_request(address: &str) {
    let mut socket = connect(address);
    socket.write_all(&[0xff; 4]).unwrap();
    assert_eq!(socket.read(&mut [0]).unwrap(), 0);
}

/// Returns the name of each metric in the guide's alerts, with the label that it selects, if any. Leaves out those of
/// pending records, which only an application has.
fn selectors_in_guide() -> Vec<(&'static str, &'static str)> {
    let guide = include_str!("../../../guide/monitoring.md");
    let alerts = guide.split("\n## ").find(|section| section.starts_with("Alerts")).unwrap();
    let words = alerts.split([' ', '`', '(', ')', '[', '}']);
    let selectors = words.filter(|word| word.starts_with("taffrail_") && !word.starts_with("taffrail_pending_"));
    selectors.map(|word| word.split_once('{').unwrap_or((word, ""))).collect()
}

#[test]
fn idle_node_prints_nothing_and_exports_the_metrics_in_the_guide() {
    let workspace = Workspace::with_orders(10);
    let mut commit = workspace.command("groups data");
    commit.args(["a\"b\\c\nd", "--reset", "2", "--topic", "orders", "--write"]);
    Run::of(&mut commit, b"").success();
    fs::create_dir(workspace.path("bucket")).unwrap();
    workspace.ok("configure data orders --set remote.storage.enable=true --store bucket --write");
    workspace.ok("cluster convert data --node-id 1 --store bucket --write");
    let mut server = spawn(&workspace, &format!("{SOLE_NODE} --store bucket --http 0"));
    let address = client_address(&mut server);
    send_invalid_request(&address);
    let startup = wait_for_event(&workspace, "closed the connection");
    let http = Http::find(&startup);

    let selectors = selectors_in_guide();
    assert!(selectors.len() > 15, "{selectors:?}");
    for (name, label) in selectors {
        http.wait_for("/metrics", name, |_, body| {
            body.lines().any(|line| line.split(['{', ' ']).next() == Some(name) && line.contains(label))
        });
    }
    http.wait_for_series(r#"taffrail_group_lag_records{group="a\"b\\c\nd",topic="orders",partition="0"} 8"#);
    http.wait_for_series(r#"taffrail_topic_bytes{topic="orders"} 750"#);
    http.wait_for_series("taffrail_disk_reserve_bytes 4194304");
    http.wait_for_series("taffrail_background_errors 0");
    http.wait_for_series("taffrail_ready 1");
    let events = fs::read_to_string(workspace.path("events")).unwrap();
    assert_eq!(events.matches(" WARN ").count(), 1, "{events}");
    // Only the summaries of the startup's events can follow it.
    assert!(events[startup.len()..].lines().all(|event| event.contains(" INFO omitted ")), "{events}");

    let delete_topic = Request::new(20, 1).i32(1).string("orders").i32(30_000);
    call(&mut connect(&address), &delete_topic);
    let (_, metrics) = http.get("/metrics");
    assert!(!metrics.contains("orders") && metrics.contains("__consumer_offsets"), "{metrics}");
}

#[test]
fn slow_clients_do_not_block_the_readiness_check() {
    let workspace = Workspace::new();
    let mut server = spawn(&workspace, "--http 0");
    client_address(&mut server);
    let http = Http::find(&wait_for_event(&workspace, "http://127.0.0.1:"));
    let mut slow: Vec<_> = (0..40).map(|_| connect(&http.0)).collect();
    slow[39].write_all(b"GET /rea").unwrap();
    assert_eq!(http.get("/ready"), (200, "ready\n".to_owned()));
    assert_eq!(slow[0].read(&mut [0]).unwrap(), 0);
    assert_eq!(http.get("/").0, 404);

    workspace.fails(&format!("serve other --listen 127.0.0.1:0 --http {}", http.0), "cannot serve HTTP on");
    assert!(!workspace.path("other").exists());
}

#[tokio::test]
#[cfg_attr(target_os = "macos", ignore = "needs a second loopback address")]
async fn connections_from_one_host_do_not_replace_those_of_another() {
    let workspace = Workspace::new();
    let mut server = spawn(&workspace, "--http 0");
    client_address(&mut server);
    let http = Http::find(&wait_for_event(&workspace, "http://127.0.0.1:"));
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let mut probe = socket.connect(http.0.parse().unwrap()).await.unwrap().into_std().unwrap();
    probe.set_nonblocking(false).unwrap();
    let mut flood: Vec<_> = (0..40).map(|_| connect(&http.0)).collect();
    assert_eq!(flood[0].read(&mut [0]).unwrap(), 0);

    probe.write_all(b"GET /ready HTTP/1.0\r\n\r\n").unwrap();
    let response = std::io::read_to_string(probe).unwrap();
    assert!(response.ends_with("ready\n"), "{response:?}");
}

#[test]
fn node_is_not_ready_until_it_has_joined() {
    let workspace = Workspace::new();
    let silent_voter = TcpListener::bind("127.0.0.1:0").unwrap();
    let _server =
        spawn(&workspace, &format!("{SOLE_NODE},2={} --voters 2 --http 0", silent_voter.local_addr().unwrap()));
    let http = Http::find(&wait_for_event(&workspace, "http://"));
    http.wait_for_series(r#"taffrail_cluster_quorum_leader{node="1"} -1"#);
    http.wait_for_readiness(503, "not ready: the server is opening its log, or waiting to join its cluster\n");
}

#[test]
fn elections_of_many_partitions_are_summarized() {
    let workspace = Workspace::new();
    workspace.ok("create-topic data orders --create-log --partitions 100");
    workspace.ok("cluster convert data --node-id 1 --write");
    let _server = spawn(&workspace, &format!("{SOLE_NODE} --json"));
    let mut printed = 0;
    let mut omitted = 0;
    wait_until("every election is counted", || {
        printed = 0;
        omitted = 0;
        for line in wait_for_event(&workspace, "like this: became the leader").lines() {
            let event: Value = serde_json::from_str(line).unwrap();
            let message = event["message"].as_str().unwrap();
            if message.starts_with("became the leader of orders-") {
                assert_eq!(event["level"], "INFO");
                printed += 1;
            } else if message.contains("like this: became the leader") {
                omitted += message.split(' ').nth(1).unwrap().parse::<u32>().unwrap();
            }
        }
        printed + omitted == 100
    });
    // The elections can span two intervals.
    assert!((20..=40).contains(&printed), "{printed}");
}

#[test]
fn failed_authentication_is_logged_despite_a_flood_of_other_events() {
    let workspace = Workspace::new();
    workspace.set_password("ann", "secret");
    let mut server = spawn(&workspace, "--users users --log-level warn --http 0");
    let address = client_address(&mut server);
    for _ in 0..50 {
        send_invalid_request(&address);
    }
    let mut socket = connect(&address);
    let expected = format!(" WARN authentication failed for the client at {}\n", socket.local_addr().unwrap());
    call(&mut socket, &Request::new(17, 1).string("PLAIN"));
    call(&mut socket, &Request::new(36, 0).bytes(b"\0ann\0guess"));
    drop(socket);
    let events = wait_for_event(&workspace, &expected);
    assert!(!events.contains("INFO") && !events.contains("guess"), "{events}");
}

#[test]
fn admin_who_is_not_a_user_causes_a_warning() {
    let workspace = Workspace::new();
    workspace.set_password("ann", "secret");
    let mut server = spawn(&workspace, "--users users --admin ann --admin bob");
    client_address(&mut server);
    let events = wait_for_event(&workspace, " WARN the admin bob is not in the --users file");
    assert!(!events.contains("admin ann"), "{events}");
}

#[test]
fn blocked_or_closed_stderr_only_loses_events() {
    let workspace = Workspace::new();
    let (mut server, address) = serve(&workspace, "--log-level debug --auto-create-topics");
    // These events exceed the buffer of the pipe and the server's queue.
    for _ in 0..2000 {
        send_invalid_request(&address);
    }
    // Creating a topic logs an event inside the library.
    call(&mut connect(&address), &Request::new(3, 1).i32(1).string("blocked"));
    let mut events = BufReader::new(server.0.stderr.take().unwrap()).lines();
    assert!(events.any(|event| event.unwrap().ends_with("because stderr was blocked")));
    drop(events);
    call(&mut connect(&address), &Request::new(3, 1).i32(1).string("closed"));
    assert!(workspace.path("data/blocked-0").exists() && workspace.path("data/closed-0").exists());
}

#[test]
fn fatal_error_is_a_json_event() {
    let run = Workspace::new().run("serve data --listen 192.0.2.1:9092 --json");
    let event: Value = serde_json::from_str(&run.stderr).unwrap();
    assert_eq!(run.code, Some(1));
    assert_eq!(event["level"], "ERROR");
    assert!(event["message"].as_str().unwrap().contains("not a loopback address"), "{event}");
}
