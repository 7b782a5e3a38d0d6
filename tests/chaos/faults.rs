//! The faults, and the order in which they are injected.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::time::Instant;
use std::{fmt, thread};

use fastrand::Rng;
use rustix::process::Signal;

use crate::clients::PARTITIONS;
use crate::cluster::{Cluster, TOPICS};
use crate::history::Event;
use crate::node::{CLIENT, MEMBER_SESSION_TIMEOUT, NODES, SERVERS, SESSION_TIMEOUT};
use crate::proxy::Link;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// `SIGKILL`, followed by a restart.
    Kill,
    /// `SIGSTOP`, followed by `SIGCONT`.
    Stop,
    /// A node can neither send nor receive.
    Isolate,
    /// A node can send, but not receive.
    BlockInbound,
    /// A node can receive, but not send.
    BlockOutbound,
    /// A node is killed, and restarts with an empty directory.
    Wipe,
    /// One bit of a segment changes, while its node is running or down.
    FlipBit,
    /// Each node in turn is closed and restarted. No client may see an error.
    RollingRestart,
    /// Two nodes lose their link in one or both directions, but still reach the others.
    CutLink,
    /// All nodes in child processes are killed at once, and then restarted.
    KillAll,
}

impl Fault {
    /// The kills, pauses and cut links.
    pub(crate) const OUTAGES: [Self; 7] =
        [Self::Kill, Self::Stop, Self::Isolate, Self::BlockInbound, Self::BlockOutbound, Self::CutLink, Self::KillAll];

    pub(crate) const ALL: [Self; 10] = [
        Self::Kill,
        Self::Stop,
        Self::Isolate,
        Self::BlockInbound,
        Self::BlockOutbound,
        Self::Wipe,
        Self::FlipBit,
        Self::RollingRestart,
        Self::CutLink,
        Self::KillAll,
    ];

    /// Returns `true` if the fault affects one node at a time.
    pub(crate) fn is_single_failure(self) -> bool {
        !matches!(self, Self::CutLink | Self::KillAll)
    }

    fn has_target(self) -> bool {
        !matches!(self, Self::RollingRestart | Self::KillAll)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Round {
    pub(crate) fault: Fault,
    pub(crate) targets_controller: bool,
    /// Whether the fault ends after a random time, instead of lasting until the other nodes have taken over.
    pub(crate) is_brief: bool,
    pub(crate) seed: u64,
}

/// Returns an endless sequence of rounds, in cycles that each inject every fault once. A fault that has a target node
/// hits the active controller in every other cycle, and is brief in every third.
pub(crate) fn schedule(faults: &[Fault], seed: u64) -> impl Iterator<Item = Round> {
    let mut rng = Rng::with_seed(seed);
    let mut faults = faults.to_vec();
    if let Ok(name) = std::env::var("CHAOS_FAULT") {
        faults = Fault::ALL.to_vec();
        faults.retain(|fault| format!("{fault:?}") == name);
        assert!(!faults.is_empty(), "CHAOS_FAULT must be one of {:?}", Fault::ALL);
    }
    (0_u64..).flat_map(move |cycle| {
        rng.shuffle(&mut faults);
        let rounds = faults.iter().map(|&fault| Round {
            fault,
            targets_controller: fault.has_target() && (cycle + fault as u64) % 2 == seed % 2,
            is_brief: fault.has_target() && cycle % 3 == 2,
            seed: rng.u64(..),
        });
        rounds.collect::<Vec<_>>()
    })
}

impl Round {
    /// Injects the fault, ends it, and waits until the cluster has recovered.
    pub(crate) fn run(&self, cluster: &mut Cluster) {
        let rng = &mut Rng::with_seed(self.seed);
        let controller = cluster.controller();
        let mut servers = SERVERS;
        rng.shuffle(&mut servers);
        let target = servers.into_iter().find(|node| (*node == controller) == self.targets_controller).unwrap();
        let broken = if rng.bool() { Link::Stalled } else { Link::Rejecting };
        match self.fault {
            Fault::Kill | Fault::Wipe => {
                cluster.kill(&[target]);
                if self.fault == Fault::Wipe {
                    fs::remove_dir_all(cluster.directory(target)).unwrap();
                }
                self.wait_during_fault(cluster, target, rng);
                cluster.spawn(target);
            }
            Fault::Stop => {
                cluster.signal(target, Signal::STOP);
                self.wait_during_fault(cluster, target, rng);
                cluster.signal(target, Signal::CONT);
            }
            Fault::Isolate | Fault::BlockInbound | Fault::BlockOutbound => {
                let inbound = self.fault != Fault::BlockOutbound;
                let outbound = self.fault != Fault::BlockInbound;
                cluster.set_links(broken, |from, to| (inbound && to == target) || (outbound && from == target));
                cluster.history.recorder().record(Event::Isolated { node: target });
                self.wait_during_fault(cluster, target, rng);
                cluster.history.recorder().record(Event::Reconnected);
                cluster.set_links(Link::Up, |_, _| true);
            }
            Fault::FlipBit => self.corrupt_replica(cluster, target, rng),
            Fault::RollingRestart => restart_gracefully(cluster, servers),
            Fault::CutLink => {
                let peer = servers.into_iter().rfind(|node| *node != target).unwrap();
                let is_two_way = rng.bool();
                cluster.set_links(broken, |from, to| {
                    (from, to) == (target, peer) || (is_two_way && (to, from) == (target, peer))
                });
                thread::sleep(SESSION_TIMEOUT.mul_f64(if self.is_brief { rng.f64() } else { 2.0 + rng.f64() }));
                cluster.set_links(Link::Up, |_, _| true);
            }
            Fault::KillAll => {
                cluster.kill(&servers);
                for node in servers {
                    cluster.spawn(node);
                }
            }
        }
        cluster.wait_for_recovery();
    }

    /// Waits for a random time if the round is brief, and otherwise until all nodes except `target` can write again.
    fn wait_during_fault(&self, cluster: &mut Cluster, target: u32, rng: &mut Rng) {
        if self.is_brief {
            thread::sleep(SESSION_TIMEOUT.mul_f64(1.5 * rng.f64()));
            return;
        }
        cluster.wait_for_writes(&NODES.into_iter().filter(|node| *node != target).collect::<Vec<_>>());
        if rng.u8(..5) == 0 {
            // Let the groups remove the target's members, which then return with outdated assignments.
            thread::sleep(MEMBER_SESSION_TIMEOUT);
        }
    }

    /// Flips a bit in a replica on `target`, and waits until that node has repaired the replica. Without the wait,
    /// later rounds could destroy the remaining intact copies of the batch.
    fn corrupt_replica(&self, cluster: &mut Cluster, target: u32, rng: &mut Rng) {
        let restarts = rng.bool();
        if restarts {
            cluster.kill(&[target]);
        }
        let (topic, partition) = loop {
            let topic = rng.choice(TOPICS).unwrap();
            let partition = rng.u32(..PARTITIONS);
            if flip_bit(cluster, target, &format!("{topic}-{partition}"), rng).is_some() {
                break (topic, partition);
            }
        };
        if restarts {
            self.wait_during_fault(cluster, target, rng);
            cluster.spawn(target);
        }
        cluster.wait_for_writes(&[CLIENT]);
        cluster.command(target, &format!("wait-until-intact {topic} {partition}"));
    }
}

impl fmt::Display for Round {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = if self.targets_controller { ", controller" } else { "" };
        write!(f, "{:?}{target}{}", self.fault, if self.is_brief { ", brief" } else { "" })
    }
}

/// Flips a random bit in a random segment of a replica. Returns `None` if that segment is empty or was just deleted.
fn flip_bit(cluster: &Cluster, node: u32, partition: &str, rng: &mut Rng) -> Option<()> {
    let paths = fs::read_dir(cluster.directory(node).join(partition)).unwrap().map(|entry| entry.unwrap().path());
    let mut segments: Vec<_> = paths.filter(|path| path.extension().is_some_and(|suffix| suffix == "log")).collect();
    segments.sort();
    let path = rng.choice(segments)?;
    let file = File::options().write(true).open(&path).ok()?;
    let bytes = fs::read(&path).ok()?;
    // Exclude the zero-filled preallocation at the end of the file.
    let last_nonzero = bytes.iter().rposition(|byte| *byte != 0)?;
    let position = rng.usize(..=last_nonzero);
    let bit = rng.u8(..8);
    cluster.history.recorder().note(format_args!("flipping bit {bit} of byte {position} in {}", path.display()));
    file.write_all_at(&[bytes[position] ^ (1 << bit)], position as u64).unwrap();
    Some(())
}

fn restart_gracefully(cluster: &mut Cluster, servers: [u32; 3]) {
    // Let the clients report any errors from the previous round first, so that those do not count against this round.
    cluster.wait_for_clients();
    let started = Instant::now();
    for node in servers {
        cluster.close(node);
        cluster.spawn(node);
        cluster.wait_for_replicas();
    }
    cluster.wait_for_clients();
    let failure = cluster.history.since(started).into_iter().find(|entry| entry.event == Event::Failed);
    assert_eq!(failure.map(|entry| entry.node), None, "a client on this node saw an error during a rolling restart");
}
