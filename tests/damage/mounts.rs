//! Runs seeds on real file systems. Each seed has its own process and mount namespace, so that a signal is reported as
//! its failure, and no mount outlives it.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use fastrand::Rng;
use taffrail::storage::{FileStorage, Storage};

use crate::disk::{Blocks, CopyMethod, Disk};
use crate::plan::{Incident, Plan, Workload};
use crate::support::child;
use crate::{check_seeds, run, trace};

/// Shell commands that copy the directory `$1` to `$2`.
const COPY_COMMANDS: [CopyMethod; 10] = [
    ("cp -a --reflink=never $1 $2", Blocks::Own),
    ("cp -r --reflink=never $1 $2", Blocks::Own),
    ("cp -al $1 $2", Blocks::HardLinks),
    ("cp -a --reflink=never --sparse=always $1 $2", Blocks::Sparse),
    ("cp -a --reflink=auto $1 $2", Blocks::Reflinks),
    ("rsync -a $1/ $2", Blocks::Own),
    ("rsync -aS $1/ $2", Blocks::Sparse),
    ("rsync -a --link-dest=$1 $1/ $2", Blocks::HardLinks),
    ("mkdir $2; tar -C $1 -c . | tar -C $2 -x", Blocks::Own),
    ("mkdir $2; tar -C $1 -cS . | tar -C $2 -x", Blocks::Sparse),
];
const VIOLATION_PREFIX: &str = "violation: ";

/// Shell commands for the image `$1` and the mount point `$2`.
#[derive(Clone, Copy)]
struct FileSystem {
    create: &'static str,
    lose_power: &'static str,
}

const DROP_UNSYNCED_WRITES: &str = "xfs_io -x -c shutdown $2; umount $2; mount -o loop $1 $2";
/// One outcome of a power loss, for a file system that cannot be shut down.
const KEEP_ALL_WRITES: &str = "sync -f $2";

struct Mount {
    file_system: FileSystem,
    image: PathBuf,
    root: PathBuf,
    storage: Arc<dyn Storage>,
}

impl Mount {
    fn new(file_system: FileSystem, scratch: &Path) -> Self {
        let (image, root) = (scratch.join("image"), scratch.join("mount"));
        fs::create_dir(&root).unwrap();
        shell(file_system.create, &image, &root);
        Self { file_system, image, root, storage: Arc::new(FileStorage::new()) }
    }
}

impl Disk for Mount {
    fn root(&self) -> &Path {
        &self.root
    }

    fn storage(&self) -> Arc<dyn Storage> {
        Arc::clone(&self.storage)
    }

    fn preallocation(&self) -> Option<u64> {
        // On tmpfs, this stands for a log that comes from another file system.
        if self.image.exists() { None } else { Some(64 << 10) }
    }

    fn lose_power(&mut self, _: &mut Rng) {
        shell(self.file_system.lose_power, &self.image, &self.root);
    }

    fn fill(&self) {
        let mut filler = File::create(self.root.join("filler")).unwrap();
        // A sync can release space that was only reserved.
        for _ in 0..2 {
            let mut len = filler.metadata().unwrap().len();
            for step in [16 << 20, 1 << 20] {
                while rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), len, step).is_ok() {
                    len += step;
                }
            }
            std::io::Seek::seek(&mut filler, std::io::SeekFrom::End(0)).unwrap();
            while filler.write_all(&[1; 4096]).is_ok() {}
            let _ = filler.sync_all();
        }
    }

    fn free(&self) {
        shell("truncate -s 0 $2/filler; sync -f $2", &self.image, &self.root);
    }

    fn copy(&self, from: &Path, to: &Path, rng: &mut Rng) -> CopyMethod {
        let (command, blocks) = rng.choice(COPY_COMMANDS).unwrap();
        shell(&format!("{command}; sync -f $2"), from, to);
        (command, blocks)
    }
}

fn shell(script: &str, first: &Path, second: &Path) {
    let output = Command::new("sh").args(["-ec", script, "sh"]).arg(first).arg(second).output().unwrap();
    assert!(output.status.success(), "`{script}` failed: {}", String::from_utf8_lossy(&output.stderr));
}

/// Returns a plan that favors the incidents in which file systems differ.
fn plan(seed: u64) -> Plan {
    let mut plan = Plan::small(seed);
    if plan.workload == Workload::Mixed {
        plan.rounds[0].incident = [Incident::CopyAndFullDisk, Incident::FullDisk, Incident::Copy][seed as usize % 3];
    }
    plan
}

fn check(file_system: FileSystem) {
    let Some(input) = child::enter() else {
        return check_seeds(crate::support::counts::MOUNT_DAMAGE_SEEDS.seeds(), run_in_child);
    };
    let (seed, scratch) = input.split_once(' ').unwrap();
    if let Err(violation) = run(plan(seed.parse().unwrap()), Box::new(Mount::new(file_system, scratch.as_ref()))) {
        println!("{VIOLATION_PREFIX}{violation}");
    }
}

fn run_in_child(seed: u64) -> Result<(), String> {
    // An image in memory makes syncs cheap.
    let scratch = tempfile::tempdir_in("/dev/shm").unwrap();
    let test = child::command(&child::current_test(), format!("{seed} {}", scratch.path().display()));
    let mut command = Command::new("unshare");
    command.arg("--mount").arg(test.get_program()).args(test.get_args()).arg("--ignored");
    for (name, value) in test.get_envs() {
        command.env(name, value.unwrap());
    }
    let output = child::spawn(&mut command).wait_with_output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    trace(format_args!("{printed}"));
    match printed.lines().find_map(|line| line.strip_prefix(VIOLATION_PREFIX)) {
        Some(violation) => Err(violation.to_owned()),
        None if output.status.success() => Ok(()),
        None => Err(format!("the process ends with {}", output.status)),
    }
}

#[test]
#[ignore = "needs root, e2fsprogs, xfsprogs and rsync"]
fn observers_tell_the_truth_on_ext4() {
    let create = "truncate -s 96M $1; mkfs.ext4 -q -b 4096 -m 0 $1; mount -o loop $1 $2";
    check(FileSystem { create, lose_power: DROP_UNSYNCED_WRITES });
}

#[test]
#[ignore = "needs root, xfsprogs and rsync"]
fn observers_tell_the_truth_on_xfs() {
    let create = "truncate -s 300M $1; mkfs.xfs -q $1; mount -o loop $1 $2";
    check(FileSystem { create, lose_power: DROP_UNSYNCED_WRITES });
}

#[test]
#[ignore = "needs root, btrfs-progs and rsync"]
fn observers_tell_the_truth_on_btrfs() {
    let create = "truncate -s 256M $1; mkfs.btrfs -q $1; mount -o loop $1 $2";
    check(FileSystem { create, lose_power: KEEP_ALL_WRITES });
}

#[test]
#[ignore = "needs root and rsync"]
fn observers_tell_the_truth_on_tmpfs() {
    check(FileSystem { create: "mount -t tmpfs -o size=64m tmpfs $2", lose_power: KEEP_ALL_WRITES });
}
