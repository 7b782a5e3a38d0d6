//! Upgrades three processes from the latest release to the working tree, rolls them back, and upgrades them again.
//!
//! The processes run `upgrade_node`, which `.ci/run mixed_versions` builds with each of the two libraries. The test
//! process has no node, so the cluster consists only of those builds. Each node runs the clients of the chaos tests
//! throughout, and the checker judges their history at the end.
//!
//! A *roll* replaces the processes one at a time. Before it, the outgoing build creates a topic and starts a move that
//! lasts for the whole roll. The first node to be replaced receives a metadata snapshot from the outgoing build. The
//! second is killed, so that the incoming build must recover its files. After each replacement, every client on every
//! node must make progress.
//!
//! The first roll replaces the release with itself, and measures how long an ordinary deploy pauses writes. The other
//! rolls may exceed that by [`PAUSE_TOLERANCE`].

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::PoisonError;
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use rustix::fs::inotify;
use tempfile::TempDir;

use crate::checker::{self, Report};
use crate::clients::{END_RECORD_ID, PARTITIONS};
use crate::cluster::RUNNING;
use crate::history::{self, Entry, Event, History};
use crate::node::{CHECK_INTERVAL, SERVERS};
use crate::pauses::Pause;
use crate::support::WATCHDOG;

/// Less than the election timeout of 1 s, so that a handover which fails between two versions exceeds it.
const PAUSE_TOLERANCE: Duration = Duration::from_millis(750);
/// A busy machine can lengthen any pause, but an incompatibility lengthens the same pause every time. A pause therefore
/// fails the test only if it is too long in this many clusters in a row. Every other failure counts at once.
const ATTEMPTS: usize = 4;
const HISTORY_FILE: &str = "history.txt";

const ORDINARY_DEPLOY: Roll =
    Roll { name: "ordinary deploy", from: Build::Release, to: Build::Release, second: Role::Controller };
/// While the controller is replaced last, it works with one and then with two nodes of the other build. Killing the
/// controller instead makes the two builds elect its successor together.
const ROLLS: [Roll; 3] = [
    Roll { name: "upgrade", from: Build::Release, to: Build::WorkingTree, second: Role::Follower },
    Roll { name: "rollback", from: Build::WorkingTree, to: Build::Release, second: Role::Follower },
    Roll { name: "second upgrade", from: Build::Release, to: Build::WorkingTree, second: Role::Controller },
];

#[test]
#[ignore = "needs the builds of `.ci/run mixed_versions`"]
fn upgrade_and_rollback_lose_and_repeat_nothing() {
    let builds = PathBuf::from(env::var_os("MIXED_BUILDS").expect("run this test with `.ci/run mixed_versions`"));
    let _running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let mut long_pauses = run_rolls(&builds);
    for _ in 1..ATTEMPTS {
        if long_pauses.is_empty() {
            return;
        }
        println!("repeating the rolls, because writes paused for too long in {long_pauses:?}");
        long_pauses = &long_pauses & &run_rolls(&builds);
    }
    assert!(long_pauses.is_empty(), "writes always paused for longer than in an ordinary deploy: {long_pauses:?}");
}

/// Runs all rolls in a new cluster, and checks its history. Returns the rolls and stops whose pause was too long.
fn run_rolls(builds: &Path) -> BTreeSet<(&'static str, Stop)> {
    let mut service = Service::start(builds);
    let ordinary_pauses = ORDINARY_DEPLOY.run(&mut service);
    let mut long_pauses = BTreeSet::new();
    for roll in ROLLS {
        for (stop, pause) in roll.run(&mut service) {
            let limit = ordinary_pauses[&stop] + PAUSE_TOLERANCE;
            println!("    longest pause of writes after a {stop:?}: {pause:.2?} (limit {limit:.2?})");
            if pause > limit {
                long_pauses.insert((roll.name, stop));
            }
        }
    }
    let report = service.finish();
    println!("{report}");
    assert!(report.is_valid(), "the checker found anomalies");
    long_pauses
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Build {
    Release,
    WorkingTree,
}

impl Build {
    fn file_name(self) -> &'static str {
        match self {
            Self::Release => "release",
            Self::WorkingTree => "working-tree",
        }
    }

    /// Returns the event with which a process of this build identifies itself.
    fn event(self) -> Event {
        match self {
            Self::Release => Event::RunsRelease,
            Self::WorkingTree => Event::RunsWorkingTree,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stop {
    Close,
    Kill,
}

/// A node's role in the metadata quorum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Controller,
    Follower,
}

#[derive(Clone, Copy)]
struct Roll {
    name: &'static str,
    from: Build,
    to: Build,
    /// The role of the node that is replaced second.
    second: Role,
}

impl Roll {
    /// Replaces all processes, and returns the longest pause of writes after each kind of stop.
    fn run(self, service: &mut Service) -> BTreeMap<Stop, Duration> {
        println!("{}:", self.name);
        service.history.recorder().note(self.name);
        let mut remaining = SERVERS.to_vec();
        let first = service.take_node(&mut remaining, Role::Follower);
        let moving_topic = service.create_topic(first);
        service.command(first, &format!("start-move {moving_topic}"));

        // Both other nodes run the outgoing build, so the snapshot comes from that build.
        let started = Instant::now();
        service.stop(first, Stop::Close);
        service.command(remaining[0], "write-snapshots");
        let watch = SnapshotWatch::start(&service.directory(first));
        let first_pause = service.resume(first, self.to, started);
        service.wait_until("the replaced node receives a snapshot", |_| watch.has_seen_snapshot());
        self.work_under_outgoing_controller(service, first);

        let second = service.take_node(&mut remaining, self.second);
        let second_pause = service.replace(second, Stop::Kill, self.to);
        let topic = service.create_topic(remaining[0]);
        service.settled_topics.push(topic);

        let third_pause = service.replace(remaining[0], Stop::Close, self.to);
        service.command(first, &format!("finish-move {moving_topic}"));
        service.command(first, &format!("check-topic {moving_topic}"));
        service.settled_topics.push(moving_topic);
        BTreeMap::from([(Stop::Close, first_pause.max(third_pause)), (Stop::Kill, second_pause)])
    }

    /// Lets `replaced`, the only node with the incoming build, change the metadata through a controller with the
    /// outgoing build. All clients must make progress under that controller too.
    fn work_under_outgoing_controller(self, service: &mut Service, replaced: u32) {
        loop {
            let controller = service.controller();
            if controller == replaced {
                // A busy machine has caused an election.
                service.replace(replaced, Stop::Close, self.to);
                continue;
            }
            assert_eq!(service.processes[&controller].build, self.from);
            let topic = service.create_topic(replaced);
            service.settled_topics.push(topic);
            service.wait_for_progress();
            if service.controller() == controller {
                return;
            }
        }
    }
}

/// The three processes, and what they have stored.
struct Service {
    builds: PathBuf,
    addresses: [String; 3],
    processes: BTreeMap<u32, Process>,
    started_processes: u64,
    created_topics: u32,
    /// The topics from `create-topic` that are not being moved. Every new process checks them.
    settled_topics: Vec<String>,
    history: History,
    root: TempDir,
}

impl Service {
    fn start(builds: &Path) -> Self {
        let root = TempDir::with_prefix("taffrail-upgrade-").unwrap();
        // Outgoing connections take their ports on 127.0.0.1, so none can take the port of a node that is stopped.
        let listeners = SERVERS.map(|node| TcpListener::bind(format!("127.0.2.{node}:0")).unwrap());
        let mut service = Self {
            builds: builds.to_owned(),
            addresses: listeners.map(|listener| listener.local_addr().unwrap().to_string()),
            processes: BTreeMap::new(),
            started_processes: 0,
            created_topics: 0,
            settled_topics: Vec::new(),
            history: History::create(&root.path().join(HISTORY_FILE), 0),
            root,
        };
        for node in SERVERS {
            service.spawn(node, Build::Release);
        }
        // The clients create the internal topics, which must exist before the nodes' readiness means anything.
        service.wait_for_progress();
        service.command_all("wait-until-ready");
        service
    }

    /// Lets the consumers finish, reads all records and checks the history.
    fn finish(&mut self) -> Report {
        let started = Instant::now();
        self.command_all("stop-producer");
        self.command(SERVERS[0], "end-input");
        for number in 0..2 * PARTITIONS {
            let is_end = |entry: &Entry| match entry.event {
                Event::Polled { partition, id, .. } => (partition, id) == (number, END_RECORD_ID),
                _ => false,
            };
            self.wait_for_entry(&format!("the group reaches the end of partition {number}"), started, is_end);
        }
        self.command_all("stop-clients");
        self.command(SERVERS[0], "read-everything");
        self.check_health();
        checker::check(&self.history.events())
    }

    /// Replaces the process of a node, and returns the longest pause of writes.
    fn replace(&mut self, node: u32, stop: Stop, build: Build) -> Duration {
        let started = Instant::now();
        self.stop(node, stop);
        self.resume(node, build, started)
    }

    fn stop(&mut self, node: u32, stop: Stop) {
        let role = if self.controller() == node { ", the controller" } else { "" };
        println!("    {stop:?} node {node}{role}");
        if stop == Stop::Close {
            self.command(node, "stop-clients");
            self.command(node, "close");
        }
        self.history.recorder().note(format_args!("killing node {node}"));
        self.processes.remove(&node);
    }

    /// Starts a stopped node, waits until the cluster has recovered, and checks it. Returns the longest pause of writes
    /// since `stopped_at`.
    fn resume(&mut self, node: u32, build: Build, stopped_at: Instant) -> Duration {
        self.spawn(node, build);
        self.command(node, "wait-until-ready");
        self.command_all("wait-until-ready");
        self.command(node, "balance-leaders");
        self.wait_for_progress();
        let pause = Pause::of(&self.history.since(stopped_at), &SERVERS);
        for topic in self.settled_topics.clone() {
            self.command(node, &format!("check-topic {topic}"));
        }
        self.check_health();
        let builds: Vec<_> = self.processes.values().map(|process| process.build).collect();
        println!("        now {builds:?}, controller {}: paused {pause}", self.controller());
        pause.writes
    }

    /// Starts a process, and checks which build it reports.
    fn spawn(&mut self, node: u32, build: Build) {
        self.history.recorder().note(format_args!("starting node {node} as {build:?}"));
        self.started_processes += 1;
        let started = Instant::now();
        let mut command = Command::new(self.builds.join(build.file_name()));
        command.arg(node.to_string()).arg(self.started_processes.to_string()).args(&self.addresses);
        command.current_dir(self.root.path()).stdin(Stdio::piped()).stderr(self.history.pipe());
        self.processes.insert(node, Process { child: command.spawn().unwrap(), build });
        let is_report = |entry: &Entry| (entry.node, entry.event) == (node, build.event());
        self.wait_for_entry(&format!("node {node} reports the build {build:?}"), started, is_report);
    }

    /// Has `node` create, fill, change and move a new topic, and returns its name.
    fn create_topic(&mut self, node: u32) -> String {
        self.created_topics += 1;
        let topic = format!("topic-{}", self.created_topics);
        self.command(node, &format!("create-topic {topic}"));
        topic
    }

    fn check_health(&mut self) {
        self.command_all("check-health");
        for node in SERVERS {
            for entry in fs::read_dir(self.directory(node)).unwrap() {
                let path = entry.unwrap().path();
                assert!(!path.to_string_lossy().ends_with("-stray"), "node {node} has set {} aside", path.display());
            }
        }
    }

    /// Removes a node that has the given role from `nodes`, and returns it.
    fn take_node(&mut self, nodes: &mut Vec<u32>, role: Role) -> u32 {
        let controller = self.controller();
        let has_role = |node: &u32| (*node == controller) == (role == Role::Controller);
        // On a busy machine, a node that was already replaced may have become the controller.
        let index = nodes.iter().position(has_role).unwrap_or(0);
        nodes.remove(index)
    }

    /// Returns the active controller. All nodes must be running.
    fn controller(&mut self) -> u32 {
        let started = Instant::now();
        self.command(SERVERS[0], "report-controller");
        for entry in self.history.since(started) {
            if let Event::Controller { node } = entry.event {
                return node;
            }
        }
        panic!("no controller was reported");
    }

    fn directory(&self, node: u32) -> PathBuf {
        self.root.path().join(format!("node-{node}"))
    }

    /// Waits until every node has written new records to all partitions, has read records and committed their offsets,
    /// and has committed a transaction.
    fn wait_for_progress(&mut self) {
        let started = Instant::now();
        for node in SERVERS {
            let mut sent = BTreeSet::new();
            let mut written = BTreeSet::new();
            self.wait_for_entry(&format!("node {node} writes to all partitions"), started, |entry| {
                match entry.event {
                    Event::Sending { id, .. } if entry.node == node => sent.insert(id),
                    Event::Acknowledged { partition, id, .. } if sent.contains(&id) => written.insert(partition),
                    _ => false,
                };
                written.len() == PARTITIONS as usize
            });
            let is_read = |entry: &Entry| entry.node == node && matches!(entry.event, Event::Polled { .. });
            let read_at = self.wait_for_entry(&format!("node {node} reads a record"), started, is_read);
            let is_commit = |entry: &Entry| entry.node == node && entry.event == Event::OffsetsCommitted;
            self.wait_for_entry(&format!("node {node} commits its offsets"), read_at, is_commit);
            let is_commit = |entry: &Entry| entry.node == node && matches!(entry.event, Event::Committed { .. });
            self.wait_for_entry(&format!("node {node} commits a transaction"), started, is_commit);
        }
    }

    fn command_all(&mut self, command: &str) {
        for node in SERVERS {
            self.command(node, command);
        }
    }

    /// Runs one of the commands of `upgrade_node`, and waits for it to finish.
    fn command(&mut self, node: u32, command: &str) {
        self.history.recorder().note(format_args!("sending `{command}` to node {node}"));
        let started = Instant::now();
        let input = self.processes.get_mut(&node).unwrap().child.stdin.as_mut().unwrap();
        writeln!(input, "{command}").unwrap_or_else(|_| panic!("node {node} has exited"));
        let is_finished = |entry: &Entry| entry.event == Event::CommandFinished;
        self.wait_for_entry(&format!("node {node} finishes `{command}`"), started, is_finished);
    }

    /// Waits until `is_awaited` returns `true` for an entry at or after the time `since`, and returns that entry's time.
    fn wait_for_entry(
        &mut self,
        description: &str,
        since: Instant,
        mut is_awaited: impl FnMut(&Entry) -> bool,
    ) -> Instant {
        let mut seen = 0;
        let mut found_at = None;
        self.wait_until(description, |history| {
            let entries = history.since(since);
            found_at = entries[seen..].iter().find(|entry| is_awaited(entry)).map(|entry| entry.time);
            seen = entries.len();
            found_at.is_some()
        });
        found_at.unwrap()
    }

    fn wait_until(&mut self, description: &str, mut condition: impl FnMut(&History) -> bool) {
        let started = Instant::now();
        while !condition(&self.history) {
            assert!(started.elapsed() < WATCHDOG, "timed out waiting until {description}");
            for (node, process) in &mut self.processes {
                assert_eq!(process.child.try_wait().unwrap(), None, "node {node} ({:?}) has exited", process.build);
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.processes.clear();
        if thread::panicking() {
            self.root.disable_cleanup(true);
            history::print_last_notes(&self.root.path().join(HISTORY_FILE));
            println!("{HISTORY_FILE} and the nodes' directories are in {}", self.root.path().display());
        }
    }
}

/// A running build of `upgrade_node`, which gets `SIGKILL` when this value is dropped.
struct Process {
    child: Child,
    build: Build,
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Detects that a node receives a metadata snapshot. The node keeps a received snapshot in a file of its own, but only
/// until it has installed it.
struct SnapshotWatch(OwnedFd);

impl SnapshotWatch {
    fn start(node_directory: &Path) -> Self {
        let watch = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK).unwrap();
        inotify::add_watch(&watch, node_directory.join("__taffrail_metadata-0"), inotify::WatchFlags::DELETE).unwrap();
        Self(watch)
    }

    /// Returns `true` if the node has installed a received snapshot since the previous call.
    fn has_seen_snapshot(&self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut deletions = inotify::Reader::new(&self.0, &mut buffer);
        let mut has_seen = false;
        while let Ok(deletion) = deletions.next() {
            has_seen |= deletion.file_name() == Some(c"received-snapshot.taffrail");
        }
        has_seen
    }
}
