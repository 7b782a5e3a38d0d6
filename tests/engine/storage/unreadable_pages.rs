//! Reads of pages that would raise `SIGBUS` if they were accessed through a memory map.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use taffrail::storage::{FileStorage, Storage};
use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, Record, TopicConfig};

use crate::support::on_disk::FIRST_SEGMENT;
use crate::support::{WATCHDOG, wait_until};

const BLOCK_BYTES: usize = 4096;

#[test]
fn read_is_short_after_another_program_truncates_the_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("file");
    fs::write(&path, vec![1; 3 << 20]).unwrap();
    let file = FileStorage::new().open(&path, 0).unwrap();
    fs::File::options().write(true).open(&path).unwrap().set_len(2 << 20).unwrap();
    assert_eq!(file.read(0..3 << 20).unwrap().to_vec().len(), 2 << 20);
}

/// Changes each block of a disk image that has the given contents.
fn corrupt_block(image: &Path, contents: &[u8]) {
    let image = fs::File::options().read(true).write(true).open(image).unwrap();
    let mut block = [0; BLOCK_BYTES];
    for position in (0..image.metadata().unwrap().len()).step_by(BLOCK_BYTES) {
        image.read_exact_at(&mut block, position).unwrap();
        if block == contents {
            image.write_all_at(b"corrupt", position).unwrap();
        }
    }
}

fn evict(path: &Path) {
    let file = fs::File::open(path).unwrap();
    let status = Command::new("dd").args(["iflag=nocache", "count=0", "status=none"]).stdin(file).status();
    assert!(status.unwrap().success());
}

#[test]
#[ignore = "needs the btrfs mount of `.ci/run disk_full`"]
fn block_that_goes_bad_after_a_read_returns_an_error() {
    let mounts = std::env::var("TAFFRAIL_MOUNTS").unwrap();
    let directory = tempfile::tempdir_in(format!("{mounts}/32")).unwrap();
    let path = directory.path().join("file");
    let block = b"bad!".repeat(BLOCK_BYTES / 4);
    let contents = [vec![1; 40_960], block.clone(), vec![2; 40_960]].concat();
    fs::write(&path, &contents).unwrap();
    let file = FileStorage::new().open(&path, 0).unwrap();
    file.sync().unwrap();
    assert_eq!(file.read(0..u64::MAX).unwrap(), contents);

    corrupt_block(&Path::new(&mounts).join("32.img"), &block);
    file.release_range(0..u64::MAX);
    evict(&path);
    // Outlast the documented time for which a page is assumed to stay in memory.
    std::thread::sleep(Duration::from_millis(20));

    for file in [file, FileStorage::new().open(&path, 0).unwrap()] {
        assert_eq!(file.read(0..40_960).unwrap(), vec![1; 40_960]);
        assert_eq!(file.read(45_056..u64::MAX).unwrap(), vec![2; 40_960]);
        for range in [0..u64::MAX, 40_959..40_961, 45_055..45_057] {
            let error = file.read(range).map(|bytes| bytes.to_vec()).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EIO));
        }
    }
}

/// Node 1 is the preferred leader of one of the three partitions, and has a bad block in an old segment of each.
#[test]
#[ignore = "needs the btrfs mount of `.ci/run disk_full`"]
fn cluster_repairs_a_bad_block_from_the_other_replicas() {
    let mounts = std::env::var("TAFFRAIL_MOUNTS").unwrap();
    for scrub_interval in [Some(Duration::ZERO), None] {
        let disks = [32, 64, 64].map(|size| tempfile::tempdir_in(format!("{mounts}/{size}")).unwrap());
        let config = ClusterConfig::new("test", [NodeId(3)]);
        Log::builder(&disks[2]).format(NodeId(3), &config).unwrap();
        let network = InProcessNetwork::new();
        let start = |id: u32, scrub_interval| {
            let builder = Log::builder(&disks[id as usize - 1]).scrub_interval(scrub_interval);
            builder.cluster(NodeId(id), config.clone(), network.join(NodeId(id))).open().unwrap()
        };
        let voter = start(3, None);
        let _other = start(2, None);
        let node = start(1, None);
        voter.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
        let topic = TopicConfig::new().partitions(3).replication_factor(3).segment_bytes(128 << 10);
        voter.create_topic("t", topic).unwrap();
        let producer = voter.producer().open().unwrap();
        for value in [vec![1; 50_000], vec![7; 2 * BLOCK_BYTES - 1], vec![2; 50_000], vec![3; 50_000]] {
            for partition in 0..3 {
                producer.send("t", Record::new(&value).partition(partition)).unwrap().wait().unwrap();
            }
        }
        node.close().unwrap();

        let segment = |disk: usize, partition| disks[disk].path().join(format!("t-{partition}/{FIRST_SEGMENT}"));
        corrupt_block(&Path::new(&mounts).join("32.img"), &[7; BLOCK_BYTES]);
        for partition in 0..3 {
            evict(&segment(0, partition));
            assert!(fs::read(segment(0, partition)).is_err());
        }
        let node = start(1, scrub_interval);
        for partition in 0..3 {
            if scrub_interval.is_none() {
                wait_until("the replica is verified", || {
                    node.partition(("t", partition)).and_then(|replica| replica.verify()).is_ok()
                });
            }
            let expected = fs::read(segment(1, partition)).unwrap();
            wait_until("the file is restored", || fs::read(segment(0, partition)).is_ok_and(|bytes| bytes == expected));
        }
    }
}
