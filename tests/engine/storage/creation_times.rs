//! Work that backdates files. On macOS and FreeBSD, that lowers their creation times. `.ci/run bsd_rules` runs these
//! tests with that rule on Linux.

use std::fs;
use std::io::IoSlice;
use std::path::Path;
use std::time::{Duration, SystemTime};

use taffrail::config::CleanupPolicy;
use taffrail::storage::{FileStorage, Storage};
use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, Record, Timestamp, TopicConfig};

use crate::support::on_disk::{FIRST_SEGMENT, values};
use crate::support::{WATCHDOG, wait_until};

fn backdate(path: &Path) {
    let time = SystemTime::now() - Duration::from_secs(60);
    fs::File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
    if std::env::var_os("TAFFRAIL_BSD_RULES").is_some() {
        assert_eq!(fs::metadata(path).unwrap().created().unwrap(), time, "the rule is not in effect");
    }
}

#[test]
fn backdated_file_can_be_reopened_and_renamed() {
    // The second time is before the Unix epoch.
    for time in [Timestamp(1_000), Timestamp(-1_000)] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("file");
        let storage = FileStorage::new();
        let file = storage.create(&path, 0).unwrap();
        file.write(0, &[IoSlice::new(b"value")]).unwrap();
        storage.set_modified(&path, time).unwrap();
        file.release();
        assert_eq!(file.read(0..5).unwrap(), "value");
        file.rename(&path.with_extension("renamed")).unwrap();
    }
}

#[test]
fn compaction_replaces_old_segments() {
    let directory = tempfile::tempdir().unwrap();
    let log = Log::builder(&directory).background_threads(false).open().unwrap();
    log.create_topic("t", TopicConfig::new().cleanup_policy(CleanupPolicy::Compact)).unwrap();
    let producer = log.producer().open().unwrap();
    for value in ["old", "new"] {
        producer.send("t", Record::new(value).key("key")).unwrap().wait().unwrap();
    }
    log.partition(("t", 0)).unwrap().roll().unwrap();
    backdate(&directory.path().join("t-0").join(FIRST_SEGMENT));
    log.compact(("t", 0)).unwrap();
    assert_eq!(values(&log), ["new"]);
    log.close().unwrap();
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn replica_repairs_an_old_segment() {
    let disks = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let config = ClusterConfig::new("test", [NodeId(0)]);
    Log::builder(&disks[0]).format(NodeId(0), &config).unwrap();
    let network = InProcessNetwork::new();
    let logs = [0, 1].map(|id| {
        let builder = Log::builder(&disks[id as usize]);
        builder.cluster(NodeId(id), config.clone(), network.join(NodeId(id))).open().unwrap()
    });
    logs[0].cluster().unwrap().wait_for_nodes(2, WATCHDOG).unwrap();
    logs[0].create_topic("t", TopicConfig::new().replication_factor(2).segment_bytes(128 << 10)).unwrap();
    let producer = logs[0].producer().open().unwrap();
    for _ in 0..4 {
        producer.send("t", Record::new(vec![7; 50_000])).unwrap().wait().unwrap();
    }

    let segment = disks[1].path().join("t-0").join(FIRST_SEGMENT);
    let intact = fs::read(&segment).unwrap();
    let mut damaged = intact.clone();
    damaged[1000] ^= 1;
    fs::write(&segment, damaged).unwrap();
    backdate(&segment);
    wait_until("the replica is verified", || logs[1].partition(("t", 0)).and_then(|replica| replica.verify()).is_ok());
    wait_until("the file is restored", || fs::read(&segment).is_ok_and(|bytes| bytes == intact));
}
