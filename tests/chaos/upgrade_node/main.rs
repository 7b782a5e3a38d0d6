//! The application that the test in `upgrade.rs` deploys: one of three nodes, with the clients of the chaos tests.
//!
//! `.ci/run` compiles this program twice: with the library of the latest release, and with that of the working tree.
//! The program and the three modules that it includes from the chaos tests may therefore use only the API that both
//! have. A chaos client that needs a newer API belongs in a module of its own, like those in `registers.rs`.
//!
//! The arguments are the node's id, a unique number for the process, and the addresses of the nodes 1 to 3. The program
//! reads commands from standard input, and writes its part of the history to standard error.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../clients.rs"]
mod clients;
#[path = "../history.rs"]
#[expect(dead_code, reason = "only the test collects the history")]
mod history;
#[path = "../subscriber.rs"]
mod subscriber;
mod topics;

use std::time::Duration;
use std::{env, io, panic, process, thread};

use taffrail::cluster::Readiness;
use taffrail::{Acks, ClusterConfig, Error, Log, NodeId, Result, TcpTransport, TopicConfig};

use clients::{Clients, INPUT, OUTPUT, Options, PARTITIONS};
use history::{Event, Recorder};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The number of metadata entries between snapshots. All other settings of the cluster have their defaults.
const SNAPSHOT_INTERVAL: u64 = 10;
const SEND_INTERVAL: Duration = Duration::from_millis(50);
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Turns a hang into a failure.
const TIMEOUT: Duration = Duration::from_secs(60);

fn main() {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let node = arguments[0].parse().unwrap();
    let process = arguments[1].parse().unwrap();
    let recorder = Recorder::in_child(node);
    let panic_recorder = recorder.clone();
    panic::set_hook(Box::new(move |panic| {
        panic_recorder.note(panic);
        process::exit(1);
    }));
    tracing::subscriber::set_global_default(recorder.clone()).unwrap();
    // The manifest that names the package `release` is the one that selects the released library.
    recorder.record(if env!("CARGO_PKG_NAME") == "release" { Event::RunsRelease } else { Event::RunsWorkingTree });

    let log = open(NodeId(node), &arguments[2..], &recorder).unwrap();
    let options = Options {
        node,
        process,
        acks: Acks::All,
        send_interval: SEND_INTERVAL,
        padding_bytes: 0,
        session_timeout: None,
    };
    let mut clients = Clients::start(&log, &recorder, options);
    for command in io::stdin().lines() {
        run_command(&command.unwrap(), &log, &mut clients, &recorder).unwrap();
        recorder.record(Event::CommandFinished);
    }
}

fn open(node: NodeId, addresses: &[String], recorder: &Recorder) -> Result<Log> {
    let peers = NODES.into_iter().zip(addresses.to_vec());
    let transport = TcpTransport::builder(node).peers(peers).bind(&addresses[node.0 as usize - 1]).unwrap();
    recorder.record(Event::Listening { port: transport.local_addr().port() });
    let config = ClusterConfig::new("upgrade", NODES).metadata_snapshot_interval(SNAPSHOT_INTERVAL);
    let log = Log::builder(format!("node-{node}")).cluster(node, config, transport).format_if_empty(true).open()?;
    // Each version must also continue the segments that the other one has closed.
    let config = TopicConfig::new().partitions(PARTITIONS).segment_bytes(32 << 10);
    log.ensure_topic(INPUT, config.clone())?;
    log.ensure_topic(OUTPUT, config)?;
    Ok(log)
}

fn run_command(command: &str, log: &Log, clients: &mut Clients, recorder: &Recorder) -> Result<()> {
    match command.split(' ').collect::<Vec<_>>()[..] {
        ["wait-until-ready"] => wait_until_ready(log)?,
        ["balance-leaders"] => balance_leaders(log)?,
        ["report-controller"] => recorder.record(Event::Controller { node: log.cluster()?.describe()?.controller.0 }),
        ["check-health"] => check_health(log)?,
        ["write-snapshots"] => write_snapshots(log)?,
        ["create-topic", topic] => topics::create(log, topic)?,
        ["start-move", topic] => topics::start_move(log, topic)?,
        ["finish-move", topic] => topics::finish_move(log, topic)?,
        ["check-topic", topic] => topics::check(log, topic)?,
        ["stop-producer"] => clients.stop_producer(),
        ["end-input"] => clients.end_input(),
        ["stop-clients"] => clients.stop(),
        ["read-everything"] => clients.read_everything(TIMEOUT),
        ["close"] => log.clone().close()?,
        _ => panic!("unknown command `{command}`"),
    }
    Ok(())
}

/// Waits for the conditions under which the guide lets a deploy continue with the next node.
fn wait_until_ready(log: &Log) -> Result<()> {
    let cluster = log.cluster()?;
    cluster.wait_for_nodes(NODES.len(), TIMEOUT)?;
    while cluster.readiness()? != Readiness::Ready {
        thread::sleep(CHECK_INTERVAL);
    }
    Ok(())
}

/// Makes every node a leader and a coordinator. By default, a restarted node would only follow for up to five minutes.
fn balance_leaders(log: &Log) -> Result<()> {
    loop {
        log.cluster()?.elect_preferred_leaders()?;
        let states = log.partition_states(INPUT)?;
        if NODES.iter().all(|node| states.iter().any(|state| state.leader == Some(*node))) {
            return Ok(());
        }
        thread::sleep(CHECK_INTERVAL);
    }
}

/// A node repairs files that it cannot read from its peers, so its clients alone would not reveal such files.
fn check_health(log: &Log) -> Result<()> {
    let mut errors = log.background_errors();
    // A busy machine can make the transport seem to block.
    errors.retain(|error| !matches!(error, Error::InvalidConfig { setting: "transport", .. }));
    assert!(errors.is_empty(), "background errors: {errors:?}");
    let errors = log.group_load_errors();
    assert!(errors.is_empty(), "groups were not loaded: {errors:?}");
    let problems = log.recovery_problems();
    assert!(problems.is_empty(), "recovery found problems: {problems:?}");
    assert_eq!(log.cluster()?.describe()?.possible_loss, []);
    Ok(())
}

/// Changes the metadata until the running voters have discarded all entries that a stopped node could continue from.
fn write_snapshots(log: &Log) -> Result<()> {
    for change in 0..=2 * SNAPSHOT_INTERVAL {
        log.set_topic_config(INPUT, TopicConfig::new().delete_retention(Duration::from_secs(3600 + change)))?;
    }
    Ok(())
}
