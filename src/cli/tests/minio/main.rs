//! Tests tiered storage against a real S3 server. Run them with `.ci/run tiering`, which sets the first two variables.
//!
//! | Variable | Meaning |
//! |---|---|
//! | `MINIO_BIN` | The absolute path of the server's program. |
//! | `TAFFRAIL_MOUNTS` | A directory with small, empty file systems at `1`, `2` and `3`. |
//! | `TEST_SEED` | Selects the targets and the moments of the faults. |
#![cfg(unix)]
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../../../../tests/support/mod.rs"]
mod support;

mod cluster;
mod process;
mod server;
mod workload;

use std::cell::Cell;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use fastrand::Rng;
use taffrail::Log;
use taffrail::testkit::object_store_suite;

use cluster::{Cluster, SERVERS, disk};
use server::{BUCKET, KEY_ID, Minio, SECRET};
use support::{WATCHDOG, counts};
use workload::Workload;

const PREFIX: &str = "logs/events";
const STORE_URL: &str = "s3://test/logs/events";

#[test]
#[ignore = "needs MinIO; run `.ci/run tiering`"]
fn cloud_store_conforms() {
    let minio = Minio::start();
    let count = Cell::new(0);
    object_store_suite(&|| {
        count.set(count.get() + 1);
        minio.store(&count.get().to_string())
    });
}

#[test]
#[ignore = "needs MinIO; run `.ci/run tiering`"]
fn errors_name_the_key_and_the_remedy() {
    let minio = Minio::start();
    for (url, key_id, secret, reason, remedy) in [
        (STORE_URL, KEY_ID, "mistyped", "HTTP status 403 (SignatureDoesNotMatch)", "check that the credentials"),
        (STORE_URL, "mistyped", SECRET, "HTTP status 403 (InvalidAccessKeyId)", "check that the credentials"),
        ("s3://missing/events", KEY_ID, SECRET, "the bucket does not exist", "check the bucket"),
    ] {
        let mut command = minio.cli(&format!("restore restored --rehearse --store {url}"));
        command.envs([("AWS_ACCESS_KEY_ID", key_id), ("AWS_SECRET_ACCESS_KEY", secret)]);
        let output = command.current_dir(&minio.root).output().unwrap();
        let text = format!("{output:?}");
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(text.contains(&format!("{url}/metadata")) && text.contains(reason) && text.contains(remedy), "{text}");
        assert!(!text.contains(key_id) && !text.contains(secret), "{text}");
    }
}

#[test]
#[ignore = "needs MinIO and small file systems; run `.ci/run tiering`"]
fn small_disks_lose_nothing_while_nodes_and_the_store_are_killed() {
    let rounds = counts::TIERING_ROUNDS.get();
    let seed = counts::first_seed();
    println!("{rounds} rounds with TEST_SEED={seed}");
    let mut test = Test::start(seed);
    let faults = Fault::ALL.into_iter().flat_map(|fault| [None, Some(fault), None]);
    for (round, fault) in (1..=rounds).zip(faults.cycle()) {
        let started = Instant::now();
        if let Some(fault) = fault {
            test.inject(fault);
        }
        while test.workload.acknowledged_bytes() < round * test.disk_bytes {
            test.write_and_upload();
        }
        test.cluster.wait_for_replicas();
        println!("round {round}: {fault:?}, took {:.1?}", started.elapsed());
    }
    test.read_from_the_beginning();
    test.lose_all_disks_and_restore();
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// A node is down until the others have deleted the records that it lacks.
    KillNode,
    KillStore,
    /// The store is down until writes fail, and a node restarts in that state.
    FillDisks,
    /// A node returns with an empty disk.
    WipeNode,
    /// The nodes return before the store does.
    KillEverything,
}

impl Fault {
    const ALL: [Self; 5] = [Self::KillNode, Self::KillStore, Self::FillDisks, Self::WipeNode, Self::KillEverything];
}

struct Test {
    cluster: Cluster,
    minio: Minio,
    workload: Workload,
    disk_bytes: u64,
    rng: Rng,
}

impl Test {
    fn start(seed: u64) -> Self {
        let minio = Minio::start();
        let cluster = Cluster::start(&minio);
        let workload = Workload::start(&cluster.client, minio.store(PREFIX));
        let status = rustix::fs::statvfs(disk(1)).unwrap();
        Self { cluster, minio, workload, disk_bytes: status.f_blocks * status.f_frsize, rng: Rng::with_seed(seed) }
    }

    fn write_and_upload(&mut self) {
        self.workload.write(self.disk_bytes / 4);
        self.workload.wait_for_upload();
    }

    fn inject(&mut self, fault: Fault) {
        let node = self.rng.choice(SERVERS).unwrap();
        // Let the fault hit the upload or the commit of these records.
        self.workload.write(self.disk_bytes / 8);
        thread::sleep(Duration::from_millis(self.rng.u64(..1000)));
        match fault {
            Fault::KillNode | Fault::WipeNode => {
                let _ = self.workload.burst(|| self.cluster.kill(node)); // the failover may outlast the deliveries
                if matches!(fault, Fault::WipeNode) {
                    fs::remove_dir_all(disk(node).join("log")).unwrap();
                }
                self.write_and_upload();
                self.write_and_upload();
                self.cluster.restart(node, &self.minio);
            }
            Fault::KillStore => {
                self.minio.kill();
                self.workload.write(self.disk_bytes / 8);
                self.minio.restart();
            }
            Fault::FillDisks => {
                self.minio.kill();
                let limit = self.workload.acknowledged_bytes() + 2 * self.disk_bytes;
                while let Ok(()) = self.workload.burst(|| ()) {
                    assert!(self.workload.acknowledged_bytes() < limit, "records left the disks without an upload");
                }
                self.cluster.kill(node);
                self.cluster.restart(node, &self.minio);
                self.minio.restart();
            }
            Fault::KillEverything => {
                self.kill_everything();
                for node in SERVERS {
                    self.cluster.restart(node, &self.minio);
                }
                self.workload.write(self.disk_bytes / 16);
                self.minio.restart();
            }
        }
        self.workload.wait_for_upload();
    }

    fn kill_everything(&mut self) {
        self.minio.kill();
        for node in SERVERS {
            self.cluster.kill(node);
        }
    }

    fn read_from_the_beginning(&mut self) {
        let started = Instant::now();
        let ends = self.workload.end_offsets();
        self.workload.check(&self.cluster.client, "before", &ends, || {
            self.minio.kill();
            self.minio.restart();
        });
        assert_eq!(self.cluster.client.cluster().unwrap().describe().unwrap().possible_loss, []);
        println!("read {} MiB in {:.1?}", self.workload.acknowledged_bytes() >> 20, started.elapsed());
    }

    fn lose_all_disks_and_restore(&mut self) {
        let uploaded = self.workload.end_offsets();
        self.workload.write(self.disk_bytes / 4);
        self.cluster.client.clone().close().unwrap();
        self.kill_everything();
        for node in SERVERS {
            assert_no_credentials(&disk(node));
            fs::remove_dir_all(disk(node).join("log")).unwrap();
        }
        self.minio.restart();
        let ends = self.workload.tiered_offsets();
        assert!(ends.iter().zip(&uploaded).all(|(end, uploaded)| end >= uploaded), "{ends:?} < {uploaded:?}");

        let output = self
            .minio
            .cli(&format!("restore restored --take-over --write --store {STORE_URL}"))
            .current_dir(disk(1))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        fs::write(self.cluster.root.path().join("restore.txt"), [output.stdout, output.stderr].concat()).unwrap();
        let log = Log::builder(disk(1).join("restored")).object_store(self.minio.store(PREFIX)).open().unwrap();
        self.workload.check(&log, "after", &ends, || ());
        log.upload(WATCHDOG).unwrap();
        log.close().unwrap();
        println!("restored the offsets {ends:?} of {:?}", self.workload.end_offsets());

        self.minio.kill();
        assert_no_credentials(&disk(1));
        assert_no_credentials(self.cluster.root.path());
        assert_no_credentials(&self.minio.root.path().join("data").join(BUCKET));
    }
}

fn assert_no_credentials(directory: &Path) {
    let output = Command::new("grep").args(["-rlaF", "-e", KEY_ID, "-e", SECRET]).arg(directory).output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
}

/// Like [`support::wait_until`], for a condition that sends requests.
#[track_caller]
fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < WATCHDOG, "timed out waiting until {description}");
        thread::sleep(Duration::from_millis(200));
    }
}
