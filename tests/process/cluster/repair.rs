//! Damages the files of running and stopped nodes while producers write.

use std::fs;

use taffrail::Log;
use taffrail::cluster::transport::InProcessNetwork;
use taffrail::testkit::LogTestExt as _;
use taffrail::types::NodeId;

use super::workload::{VOTER, Writers, assert_exactly_once, cluster_config, topic_config};
use crate::support::cluster::active_nodes;
use crate::support::{WATCHDOG, wait_until};

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn node_whose_directory_is_removed_is_fenced() {
    let root = tempfile::tempdir().unwrap();
    let network = InProcessNetwork::new();
    let directory = |id: NodeId| root.path().join(format!("node-{id}"));
    let open = |id| Log::builder(directory(id)).cluster(id, cluster_config(), network.join(id)).open().unwrap();
    Log::builder(directory(VOTER)).format(VOTER, &cluster_config()).unwrap();
    let [first, second, _third] = [VOTER, NodeId(2), NodeId(3)].map(open);
    first.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
    first.create_topic("input", topic_config()).unwrap();
    let writers = Writers::start(&[&first, &second], "input");

    // The node may create files meanwhile.
    wait_until("the directory is removed", || fs::remove_dir_all(directory(NodeId(3))).is_ok());
    wait_until("the node is fenced", || active_nodes(&first) == [VOTER.0, 2]);
    writers.wait_for_progress();
    assert_exactly_once(&first, "input", &writers.finish());
}

#[test]
#[cfg_attr(windows, ignore = "removes or moves files that are in use")]
fn replicas_whose_files_are_removed_while_in_use_are_copied_again() {
    let root = tempfile::tempdir().unwrap();
    let network = InProcessNetwork::new();
    let directory = |id: NodeId| root.path().join(format!("node-{id}"));
    let open = |id| Log::builder(directory(id)).cluster(id, cluster_config(), network.join(id)).open().unwrap();
    Log::builder(directory(VOTER)).format(VOTER, &cluster_config()).unwrap();
    let [first, second, third] = [VOTER, NodeId(2), NodeId(3)].map(open);
    first.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
    // The first segment must still be the active one when it is removed.
    first.create_topic("input", topic_config().segment_bytes(1 << 30)).unwrap();
    let writers = Writers::start(&[&first, &second], "input");
    let has_records = |index| third.partition(("input", index)).is_ok_and(|replica| replica.high_watermark().0 > 0);
    wait_until("every partition has records", || (0..3).all(has_records));

    // The node leads one of the partitions, and follows the others.
    let partition = |index: u32| directory(NodeId(3)).join(format!("input-{index}"));
    let first_segment = |index| partition(index).join(format!("{:020}.log", 0));
    wait_until("the directory is removed", || fs::remove_dir_all(partition(0)).is_ok());
    fs::remove_file(first_segment(1)).unwrap();
    fs::remove_file(first_segment(2)).unwrap();
    for index in 0..3 {
        wait_until("the segment is back", || first_segment(index).exists());
    }
    writers.wait_for_progress();
    let counts = writers.finish();
    wait_until("all replicas are in sync", || first.cluster().unwrap().describe().unwrap().under_replicated.is_empty());
    first.cluster().unwrap().elect_preferred_leaders().unwrap();
    assert_exactly_once(&third, "input", &counts);
    assert_eq!(first.cluster().unwrap().describe().unwrap().possible_loss, []);
}

#[test]
fn replicas_restore_real_files_under_load() {
    let root = tempfile::tempdir().unwrap();
    let network = InProcessNetwork::new();
    let directory = |id: NodeId| root.path().join(format!("node-{id}"));
    let first_segment = |id, index: u32| directory(id).join(format!("input-{index}/{:020}.log", 0));
    let open = |id| Log::builder(directory(id)).cluster(id, cluster_config(), network.join(id)).open().unwrap();
    Log::builder(directory(VOTER)).format(VOTER, &cluster_config()).unwrap();
    let [first, second, third] = [VOTER, NodeId(2), NodeId(3)].map(open);
    first.cluster().unwrap().wait_for_nodes(3, WATCHDOG).unwrap();
    first.create_topic("input", topic_config()).unwrap();
    let writers = Writers::start(&[&first, &second], "input");
    let has_records = |index| third.partition(("input", index)).is_ok_and(|replica| replica.high_watermark().0 > 0);
    wait_until("every partition has records", || (0..3).all(has_records));
    third.partition(("input", 1)).unwrap().roll().unwrap();

    third.close().unwrap();
    fs::remove_file(first_segment(NodeId(3), 1)).unwrap();
    fs::remove_dir_all(directory(NodeId(3)).join("input-2")).unwrap();
    for (id, index) in [(VOTER, 0), (NodeId(2), 0), (VOTER, 1), (NodeId(2), 2)] {
        let path = first_segment(id, index);
        // Byte 62 is in the first record, just after the 61-byte batch header.
        let flipped = fs::read(&path).unwrap()[62] ^ 1;
        crate::support::overwrite(path, 62, &[flipped]);
    }
    let third = open(NodeId(3));
    for (node, index) in [&first, &second, &third].into_iter().flat_map(|node| [0, 1, 2].map(|index| (node, index))) {
        wait_until("the replica is valid", || {
            let Ok(replica) = node.raw_partition("input", index) else { return false };
            replica.high_watermark().0 > 0 && replica.verify().is_ok_and(|corrupt| corrupt.is_empty())
        });
    }
    writers.wait_for_progress();
    assert_exactly_once(&third, "input", &writers.finish());
}
