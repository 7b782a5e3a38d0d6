//! Tests with mounts, in a mount namespace of their own. They do nothing where the system does not permit one.

use std::fs;
use std::path::Path;
use std::process::Command;

use taffrail::config::Durability;
use taffrail::storage::Storage as _;
use taffrail::{Log, TopicConfig};

use crate::kept_bytes::{is_mapped, mapped};
use crate::mapped_writes;
use crate::support::child;
use crate::support::on_disk::{assert_locked, names, open_partition, open_with_topic, send, values};
use crate::support::wait_until;

/// Runs `body` with a temporary directory, in a process whose mounts end with it.
fn with_private_mounts(body: impl FnOnce(&Path)) {
    const OPTIONS: [&str; 2] = ["--map-root-user", "--mount"];
    if let Some(root) = child::enter() {
        return body(Path::new(&root));
    }
    let probe = Command::new("unshare").args(OPTIONS).arg("true").output();
    if !probe.is_ok_and(|output| output.status.success()) {
        eprintln!("skipped, because `unshare` cannot create a mount namespace");
        return;
    }
    let root = tempfile::tempdir().unwrap();
    let test = child::command(&child::current_test(), root.path());
    let mut command = Command::new("unshare");
    command.args(OPTIONS).arg(test.get_program()).args(test.get_args());
    for (name, value) in test.get_envs() {
        command.env(name, value.unwrap());
    }
    assert!(child::spawn(&mut command).wait_with_output().unwrap().status.success());
}

fn run(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?} failed");
}

fn mount_empty_disk(path: &Path) {
    fs::create_dir_all(path).unwrap();
    run(Command::new("mount").args(["-t", "tmpfs", "tmpfs"]).arg(path));
}

#[test]
fn bind_mounts_of_an_open_log_are_locked() {
    with_private_mounts(|root| {
        let _log = open_with_topic(&root.join("data"));
        fs::remove_file(root.join("data/.lock")).unwrap();
        for (source, target) in [("data", "log"), ("data/t-0", "partition")] {
            fs::create_dir(root.join(target)).unwrap();
            run(Command::new("mount").arg("--bind").arg(root.join(source)).arg(root.join(target)));
        }
        assert_locked(open_partition(&root.join("partition")));
        assert_locked(Log::open(root.join("log")));
    });
}

#[test]
fn log_ignores_a_file_system_that_is_mounted_over_it() {
    with_private_mounts(|root| {
        let path = root.join("data");
        let log = open_with_topic(&path);
        send(&log, "a").unwrap();
        mount_empty_disk(&path);
        log.partition(("t", 0)).unwrap().roll().unwrap();
        send(&log, "b").unwrap();
        log.close().unwrap();
        assert!(names(&path).is_empty());
        run(Command::new("umount").arg(&path));
        assert_eq!(values(&Log::open(&path).unwrap()), ["a", "b"]);
    });
}

#[test]
fn topic_on_a_mount_point_can_be_recreated_and_fails_when_unmounted() {
    with_private_mounts(|root| {
        let directory = root.join("data/t-0");
        let log = Log::open(root.join("data")).unwrap();
        mount_empty_disk(&directory);
        log.create_topic("t", TopicConfig::new()).unwrap();
        send(&log, "old").unwrap();
        log.delete_topic("t").unwrap();
        wait_until("the files are removed", || names(&directory).is_empty());
        log.create_topic("t", TopicConfig::new()).unwrap();
        send(&log, "new").unwrap();
        assert_eq!(values(&log), ["new"]);

        run(Command::new("umount").arg("--lazy").arg(&directory));
        send(&log, "lost").unwrap_err();
        log.close().unwrap_err();
        assert!(names(&directory).is_empty());
    });
}

#[test]
fn mapped_appends_return_an_error_on_a_full_disk() {
    with_private_mounts(|root| {
        run(Command::new("mount").args(["-t", "tmpfs", "-o", "size=1m", "tmpfs"]).arg(root));
        fs::write(root.join("other"), vec![1; 400_000]).unwrap();
        let partition = mapped_writes::open(&root.join("t-0"), Durability::Os);
        mapped_writes::append(&partition, 50).unwrap();
        assert_eq!(mapped_writes::writable_map_count(root), 1);
        let error = mapped_writes::append(&partition, 250).unwrap_err();
        assert!(error.is_disk_full(), "{error:?}");
        let count = mapped_writes::check_records(&partition);

        fs::remove_file(root.join("other")).unwrap();
        mapped_writes::append(&partition, 10).unwrap();
        partition.close().unwrap();
        let reopened = mapped_writes::open(&root.join("t-0"), Durability::Os);
        assert_eq!(mapped_writes::check_records(&reopened), count + 10);
    });
}

/// On an overlay, a map refers to the underlying file, so it does not keep the locks of its descriptor.
#[test]
fn mapped_bytes_outlive_their_handle_on_an_overlay() {
    with_private_mounts(|root| {
        mount_empty_disk(root);
        for name in ["lower", "upper", "work", "merged"] {
            fs::create_dir(root.join(name)).unwrap();
        }
        let options = "lowerdir=lower,upperdir=upper,workdir=work";
        run(Command::new("mount").args(["-t", "overlay", "-o", options, "overlay", "merged"]).current_dir(root));
        let path = root.join("merged/file");
        fs::write(&path, "old").unwrap();
        let storage = mapped();
        let kept = storage.open(&path, 1 << 20).unwrap().read(0..3).unwrap();
        assert!(is_mapped(&kept));
        storage.open(&path, 0).unwrap().write_hint(0, b"new").unwrap();
        assert_eq!(kept, "old");
    });
}
