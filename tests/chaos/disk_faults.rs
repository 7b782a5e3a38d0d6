//! Faults of one node's disk, with each node on its own ext4 volume.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{fs, thread};

use fastrand::Rng;
use rustix::process::Signal;
use taffrail::Acks;

use crate::cluster::Cluster;
use crate::node::{self, CLIENT, NODES, SERVERS, SESSION_TIMEOUT};
use crate::pauses::Pause;
use crate::support::counts;
use crate::volume::{self, Volume, copy_directory};

/// Makes the records large enough that every partition soon needs more disk space.
const PADDING_BYTES: usize = 600;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DiskFault {
    /// The volume drops its unsynced writes, and the node is killed. The machine does not reboot.
    LoseUnsynced,
    /// The same, but all nodes are killed at once.
    LoseUnsyncedAndKillAll,
    /// The same, but one other node has left the ISRs before. The only complete replica starts last.
    LoseUnsyncedWithOneCopyLeft,
    /// The directory returns to a copy that was taken after a clean shutdown.
    RestoreBackup,
    /// The directory returns to a copy that was taken while the node was running.
    RestoreSnapshot,
    /// Writes fail with `EROFS`.
    ReadOnly,
    /// All operations fail with `EIO`.
    Dead,
    /// Writes fail with `ENOSPC`.
    Full,
    /// Writes do not return.
    Frozen,
    /// All nodes are killed at once, and their disks stay intact.
    KillAll,
}

impl DiskFault {
    const ALL: [Self; 10] = [
        Self::LoseUnsynced,
        Self::LoseUnsyncedAndKillAll,
        Self::LoseUnsyncedWithOneCopyLeft,
        Self::RestoreBackup,
        Self::RestoreSnapshot,
        Self::ReadOnly,
        Self::Dead,
        Self::Full,
        Self::Frozen,
        Self::KillAll,
    ];
}

#[test]
#[ignore = "needs root; run `.ci/run disk_faults`"]
fn disk_faults_lose_nothing_and_do_not_stop_the_clients() {
    node::run_if_child(Acks::All);
    let mut faults = DiskFault::ALL.to_vec();
    if let Ok(name) = std::env::var("CHAOS_FAULT") {
        faults.retain(|fault| format!("{fault:?}") == name);
        assert!(!faults.is_empty(), "CHAOS_FAULT must be one of {:?}", DiskFault::ALL);
    }
    let cycles = counts::DISK_FAULT_CYCLES.get();
    let seed = counts::first_seed();
    println!("{cycles} cycles with TEST_SEED={seed}");

    volume::enter_mount_namespace();
    let mut volumes = BTreeMap::new();
    let mut cluster = Cluster::start_with(Acks::All, PADDING_BYTES, |root| {
        for node in SERVERS {
            volumes.insert(node, Volume::create(node::volume_directory(root, node)));
        }
    });
    let mut rng = Rng::with_seed(seed);
    for cycle in 0..cycles {
        rng.shuffle(&mut faults);
        for &fault in &faults {
            let targets_controller = (cycle + fault as u64) % 2 == seed % 2;
            let target = choose_target(&cluster, targets_controller, &mut rng);
            let role = if targets_controller { ", the controller" } else { "" };
            let description = format!("{fault:?} on node {target}{role}");
            cluster.history.recorder().note(&description);

            let started = Instant::now();
            inject(fault, &mut cluster, target, &volumes[&target], &mut rng);
            cluster.wait_for_recovery();
            let pause = Pause::of(&cluster.history.since(started), &[CLIENT]);
            println!("{description}: paused {pause}, took {:.1?}", started.elapsed());
        }
    }
    let report = cluster.finish();
    println!("{report}");
    assert!(report.is_valid(), "the checker found anomalies");
    cluster.kill(&SERVERS);
    // The cluster removes the images and the mount points, so unmount them first.
    drop(volumes);
}

fn choose_target(cluster: &Cluster, is_controller: bool, rng: &mut Rng) -> u32 {
    let controller = cluster.controller();
    if is_controller {
        return controller;
    }
    rng.choice(without(&SERVERS, controller)).unwrap()
}

fn without(nodes: &[u32], excluded: u32) -> Vec<u32> {
    nodes.iter().copied().filter(|node| *node != excluded).collect()
}

/// Injects the fault and ends it.
fn inject(fault: DiskFault, cluster: &mut Cluster, target: u32, volume: &Volume, rng: &mut Rng) {
    match fault {
        DiskFault::LoseUnsynced => {
            volume.shut_down();
            restart_on_remounted_volume(cluster, target, volume);
        }
        DiskFault::LoseUnsyncedAndKillAll => {
            cluster.kill(&without(&SERVERS, target));
            volume.shut_down();
            cluster.kill(&[target]);
            volume.remount();
            restart_all(cluster, target, rng);
        }
        DiskFault::LoseUnsyncedWithOneCopyLeft => lose_unsynced_with_one_copy_left(cluster, target, volume, rng),
        DiskFault::RestoreBackup | DiskFault::RestoreSnapshot => roll_back(fault, cluster, target, rng),
        DiskFault::ReadOnly => {
            volume.make_read_only();
            wait_for_progress_without(cluster, target);
            restart_on_remounted_volume(cluster, target, volume);
        }
        DiskFault::Dead => {
            volume.shut_down();
            wait_for_progress_without(cluster, target);
            restart_on_remounted_volume(cluster, target, volume);
        }
        // After these two faults, the node must rejoin without a restart.
        DiskFault::Full => {
            let _filler = volume.fill();
            wait_for_progress_without(cluster, target);
        }
        DiskFault::Frozen => {
            let _freezer = volume.freeze();
            wait_for_progress_without(cluster, target);
        }
        DiskFault::KillAll => {
            cluster.kill(&SERVERS);
            restart_all(cluster, target, rng);
        }
    }
}

/// Waits until the broken node has left the ISRs, and all kinds of clients on the other nodes have made progress since.
fn wait_for_progress_without(cluster: &mut Cluster, broken: u32) {
    let others = without(&NODES, broken);
    cluster.wait_until_out_of_sync(broken);
    cluster.wait_for_writes(&others);
    cluster.wait_for_clients_on(&others);
    cluster.wait_for_consumers(Instant::now());
}

fn restart_on_remounted_volume(cluster: &mut Cluster, node: u32, volume: &Volume) {
    cluster.kill(&[node]);
    volume.remount();
    cluster.spawn(node);
}

/// Starts `first` and one other node, and gives them time to elect leaders before the last node starts.
fn restart_all(cluster: &mut Cluster, first: u32, rng: &mut Rng) {
    let mut others = without(&SERVERS, first);
    rng.shuffle(&mut others);
    cluster.spawn(first);
    cluster.spawn(others[0]);
    thread::sleep(Duration::from_millis(rng.u64(..3000)));
    cluster.spawn(others[1]);
}

fn lose_unsynced_with_one_copy_left(cluster: &mut Cluster, damaged: u32, volume: &Volume, rng: &mut Rng) {
    let mut others = without(&SERVERS, damaged);
    rng.shuffle(&mut others);
    let lagging = others[0];
    let complete = others[1];
    cluster.close(lagging);
    cluster.wait_for_writes(&[CLIENT, damaged, complete]);
    cluster.kill(&[complete]);
    volume.shut_down();
    restart_on_remounted_volume(cluster, damaged, volume);
    cluster.spawn(lagging);
    // Let the controller fence the missing node, and elect leaders without it if it is willing to.
    thread::sleep(3 * SESSION_TIMEOUT);
    cluster.spawn(complete);
}

/// Copies a node's directory, lets the node store more records and metadata, and puts the copy back. The other voters
/// keep running, because the guarantee covers a rolled-back voter only while they are reachable.
fn roll_back(fault: DiskFault, cluster: &mut Cluster, node: u32, rng: &mut Rng) {
    let directory = cluster.directory(node);
    let copy = directory.with_extension("copy");
    if fault == DiskFault::RestoreBackup {
        cluster.close(node);
        copy_directory(&directory, &copy);
        cluster.spawn(node);
    } else {
        cluster.suspend(node);
        copy_directory(&directory, &copy);
        cluster.signal(node, Signal::CONT);
    }
    cluster.wait_for_recovery();
    cluster.change_metadata();
    cluster.wait_for_writes(&[CLIENT]);

    if rng.bool() {
        cluster.close(node);
    } else {
        cluster.kill(&[node]);
    }
    fs::remove_dir_all(&directory).unwrap();
    fs::rename(&copy, &directory).unwrap();
    cluster.spawn(node);
}
