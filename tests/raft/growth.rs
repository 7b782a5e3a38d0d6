//! Clusters that start with node 1 as their only node and voter. Every node sets `format_if_empty`.

use std::time::Duration;

use taffrail::cluster::Readiness;
use taffrail::error::LogDirProblem;
use taffrail::{Error, Log, NodeId, Record, Result, Timestamp, TopicConfig};

use crate::support::cluster::{DIRECTORY, TestCluster};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

fn one_node() -> TestCluster {
    let builder = TestCluster::builder(1).voters([1]).config(|config| config.api_timeout(10 * SECOND));
    let cluster = builder.customize(|_, builder| builder.format_if_empty(true)).start();
    cluster.stop(0);
    cluster
}

fn start(cluster: &TestCluster, node: u32, list: &[u32]) -> Result<()> {
    cluster.try_restart(node, cluster.config().clone().voters(list.iter().copied().map(NodeId)))
}

/// Starts the nodes 2 and 3 with the list `[1]`, adds the `voters`, and writes the record "first".
fn three_nodes(voters: &[u32]) -> TestCluster {
    let cluster = one_node();
    cluster.restart(2);
    cluster.restart(3);
    let admin = cluster.log(1).cluster().unwrap();
    admin.wait_for_nodes(3, MINUTE).unwrap();
    for &voter in voters {
        admin.add_voter(NodeId(voter)).unwrap();
    }
    write(&cluster, 1, "first").unwrap();
    cluster
}

fn write(cluster: &TestCluster, node: u32, value: &str) -> Result<u64> {
    let log = cluster.log(node);
    log.ensure_topic("t", TopicConfig::new())?;
    Ok(log.producer().open()?.send("t", Record::new(value))?.wait()?.offset.0)
}

fn voters(cluster: &TestCluster, node: u32) -> Vec<u32> {
    let quorum = cluster.log(node).cluster().unwrap().describe().unwrap().quorum;
    quorum.voters.iter().map(|voter| voter.id.0).collect()
}

/// Returns the node's background error about its list of voters.
fn report(cluster: &TestCluster, node: u32) -> Option<String> {
    let errors = cluster.log(node).background_errors();
    errors.iter().find(|error| matches!(error, Error::InvalidConfig { setting: "voters", .. })).map(Error::to_string)
}

fn reports_rival(cluster: &TestCluster, node: u32, rival: u32) -> bool {
    let report = format!("node {rival} belongs to another cluster with the same id");
    cluster.log(node).background_errors().iter().any(|error| error.to_string().contains(&report))
}

fn lose_disk_and_start_cut_off(cluster: &TestCluster, node: u32) {
    cluster.wipe(node);
    cluster.isolate(node);
    cluster.run_for(SECOND);
    cluster.restart(node);
}

#[track_caller]
fn assert_superseded<T: std::fmt::Debug>(result: &Result<T>) {
    assert!(matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::Superseded, .. })), "{result:?}");
}

#[test]
fn first_node_that_lost_its_disk_waits_for_its_peers_and_rejoins() {
    let cluster = three_nodes(&[2, 3]);
    cluster.set_peers([1, 2, 3]);
    lose_disk_and_start_cut_off(&cluster, 1);
    let error = write(&cluster, 1, "refused").unwrap_err();
    assert!(error.to_string().contains("peers [2, 3] have not responded"), "{error}");
    cluster.heal();
    assert_eq!(write(&cluster, 1, "second").unwrap(), 1);
}

#[test]
fn first_node_rejoins_although_the_node_that_it_heard_first_is_gone() {
    let cluster = three_nodes(&[2, 3]);
    cluster.restart(4);
    cluster.log(1).cluster().unwrap().wait_for_nodes(4, MINUTE).unwrap();
    cluster.wipe(1);
    // Node 1 hears only from node 4, and cannot ask it for the voters.
    for (from, to) in [(2, 1), (3, 1), (2, 4), (3, 4), (1, 4)] {
        cluster.block(from, to);
    }
    cluster.run_for(SECOND);
    cluster.restart(1);
    cluster.run_for(10 * SECOND);

    cluster.kill(4);
    cluster.heal();
    assert_eq!(write(&cluster, 1, "second").unwrap(), 1);
}

#[test]
fn second_cluster_stops_for_good_and_keeps_its_files_whatever_its_clock_says() {
    for skew_ms in [0, -1_000_000_000, 1_000_000_000] {
        let cluster = three_nodes(&[2, 3]);
        lose_disk_and_start_cut_off(&cluster, 1);
        cluster.clock_skew(1).set_wall(Timestamp(skew_ms));
        assert_eq!(write(&cluster, 1, "astray").unwrap(), 0);
        cluster.heal();
        cluster.run_for(5 * SECOND);
        assert_superseded(&write(&cluster, 1, "refused"));
        assert_eq!(write(&cluster, 2, "second").unwrap(), 1);

        cluster.power_loss(1);
        assert_superseded(&start(&cluster, 1, &[1]));
        let segment = cluster.storage(1).contents("/log/t-0/00000000000000000000.log").unwrap();
        assert!(String::from_utf8_lossy(&segment).contains("astray"));

        cluster.wipe(1);
        cluster.restart(1);
        assert_eq!(write(&cluster, 1, "third").unwrap(), 2);
    }
}

#[test]
fn second_cluster_stops_on_all_its_nodes_although_the_first_has_no_controller() {
    let cluster = three_nodes(&[]);
    cluster.wipe(1);
    cluster.wipe(2);
    cluster.isolate(3);
    cluster.run_for(SECOND);
    cluster.restart(1);
    cluster.restart(2);
    write(&cluster, 2, "astray").unwrap();
    cluster.heal();
    cluster.run_for(5 * SECOND);
    assert_superseded(&write(&cluster, 1, "refused"));
    assert_superseded(&write(&cluster, 2, "refused"));
    assert_eq!(cluster.values(3, "t", 0), ["first"]);
}

#[test]
fn second_cluster_stops_on_a_node_that_the_first_has_no_use_for() {
    let cluster = three_nodes(&[2, 3]);
    let admin = cluster.log(2).cluster().unwrap();
    admin.remove_voter(NodeId(1)).unwrap();
    cluster.log(2).delete_topic("t").unwrap();
    lose_disk_and_start_cut_off(&cluster, 1);
    write(&cluster, 1, "astray").unwrap();
    cluster.run_for(10 * SECOND);
    cluster.heal();
    cluster.run_for(5 * SECOND);
    assert_superseded(&write(&cluster, 1, "refused"));
}

#[test]
fn node_that_is_left_of_a_second_cluster_does_not_stop_the_first() {
    let cluster = three_nodes(&[2, 3]);
    cluster.wipe(4);
    lose_disk_and_start_cut_off(&cluster, 1);
    cluster.isolate(4);
    cluster.unblock(1, 4);
    cluster.unblock(4, 1);
    cluster.restart(4);
    write(&cluster, 4, "astray").unwrap();

    cluster.wipe(1);
    cluster.heal();
    cluster.isolate(4);
    cluster.run_for(SECOND);
    start(&cluster, 1, &[1, 2, 3]).unwrap();
    assert_eq!(write(&cluster, 1, "second").unwrap(), 1);
    cluster.heal();
    cluster.run_for(5 * SECOND);
    assert_superseded(&write(&cluster, 4, "refused"));
    assert_eq!(write(&cluster, 1, "third").unwrap(), 2);
}

#[test]
fn two_clusters_without_a_common_node_continue_and_report_each_other() {
    let cluster = one_node();
    start(&cluster, 2, &[2]).unwrap();
    start(&cluster, 3, &[2]).unwrap();
    cluster.isolate(1);
    write(&cluster, 3, "other").unwrap();
    cluster.heal();
    start(&cluster, 2, &[1, 2, 3]).unwrap();
    cluster.run_for(10 * SECOND);
    assert_eq!(write(&cluster, 3, "another").unwrap(), 1);
    assert_eq!(write(&cluster, 1, "first").unwrap(), 0);
    assert!(reports_rival(&cluster, 1, 2) && reports_rival(&cluster, 2, 1));
}

#[test]
fn two_clusters_with_the_same_members_continue_and_report_each_other() {
    let cluster = three_nodes(&[2, 3]);
    (4..=5).for_each(|node| start(&cluster, node, &[1, 2, 3]).unwrap());
    cluster.log(1).cluster().unwrap().wait_for_nodes(5, MINUTE).unwrap();
    (1..=5).for_each(|node| cluster.kill(node));
    let real_disks = [1, 2].map(|node| (node, cluster.storage(node).snapshot()));
    (1..=5).for_each(|node| cluster.wipe(node));
    cluster.run_for(SECOND);
    (1..=5).for_each(|node| start(&cluster, node, &[1, 2, 3]).unwrap());
    cluster.log(1).cluster().unwrap().wait_for_nodes(5, MINUTE).unwrap();

    for (node, disk) in real_disks {
        cluster.restore(node, disk);
        start(&cluster, node, &[1, 2, 3]).unwrap();
    }
    cluster.run_for(20 * SECOND);
    (1..=5).for_each(|node| cluster.log(node).check_open().unwrap());
    assert!(reports_rival(&cluster, 1, 3) && reports_rival(&cluster, 3, 1));
}

/// Node 1 is left over from an older cluster, and calls the nodes 2 to 4, which have never listed it.
fn cluster_with_stray_node() -> TestCluster {
    let cluster = one_node();
    cluster.run_for(SECOND);
    (2..=4).for_each(|node| start(&cluster, node, &[2, 3, 4]).unwrap());
    write(&cluster, 2, "first").unwrap();
    start(&cluster, 1, &[1, 2, 3, 4]).unwrap();
    cluster.run_for(5 * SECOND);
    cluster
}

#[test]
fn stray_node_stops_no_cluster_whichever_nodes_are_cut_off_or_stopped() {
    for affected in [&[2][..], &[3], &[4], &[2, 3], &[2, 4], &[3, 4]] {
        for is_stopped in [false, true] {
            let cluster = cluster_with_stray_node();
            for &node in affected {
                cluster.isolate(node);
                cluster.unblock(1, node);
                cluster.unblock(node, 1);
                if is_stopped {
                    cluster.kill(node);
                }
            }
            cluster.run_for(10 * SECOND);
            cluster.heal();
            if is_stopped {
                for &node in affected {
                    start(&cluster, node, &[2, 3, 4]).unwrap();
                }
            }
            cluster.run_for(5 * SECOND);
            for node in 2..=4 {
                let result = cluster.log(node).check_open();
                assert!(result.is_ok(), "{affected:?}, stopped: {is_stopped}: node {node} reports {result:?}");
                assert!(reports_rival(&cluster, node, 1));
            }
            assert_eq!(write(&cluster, 2, "second").unwrap(), 1);
        }
    }
}

#[test]
fn node_with_a_new_disk_does_not_join_a_stray_node() {
    let cluster = cluster_with_stray_node();
    cluster.wipe(4);
    cluster.isolate(4);
    cluster.unblock(1, 4);
    cluster.unblock(4, 1);
    cluster.run_for(SECOND);
    start(&cluster, 4, &[2, 3, 4]).unwrap();
    cluster.run_for(10 * SECOND);
    cluster.heal();
    assert_eq!(write(&cluster, 4, "second").unwrap(), 1);
}

/// Each cluster has recorded the other's voter, and has a node that the other never had.
#[test]
fn two_clusters_that_each_have_proof_against_the_other_continue() {
    let cluster = three_nodes(&[]);
    cluster.wipe(4);
    lose_disk_and_start_cut_off(&cluster, 1);
    cluster.unblock(1, 4);
    cluster.unblock(4, 1);
    cluster.restart(4);
    cluster.log(4).cluster().unwrap().wait_for_nodes(2, MINUTE).unwrap();
    cluster.heal();
    cluster.run_for(10 * SECOND);
    (1..=4).for_each(|node| cluster.log(node).check_open().unwrap());
    assert!(reports_rival(&cluster, 1, 2) && reports_rival(&cluster, 2, 1));
}

#[test]
fn old_disk_that_returns_stops_no_cluster() {
    for returning in [1, 3] {
        let cluster = three_nodes(&[]);
        let old_disk = cluster.storage(returning).snapshot();
        (1..=3).for_each(|node| cluster.wipe(node));
        cluster.run_for(SECOND);
        (1..=3).for_each(|node| start(&cluster, node, &[1, 2, 3]).unwrap());
        write(&cluster, 2, "new").unwrap();

        cluster.restore(returning, old_disk);
        cluster.restart(returning);
        cluster.run_for(10 * SECOND);
        assert_eq!(write(&cluster, 2, "newer").unwrap(), 1);
        write(&cluster, returning, "refused").unwrap_err();
    }
}

#[test]
fn longer_list_adds_voters_and_its_rollback_removes_none() {
    let cluster = one_node();
    for node in [3, 2, 1] {
        start(&cluster, node, &[1, 2, 3]).unwrap();
    }
    cluster.run_for(20 * SECOND);
    assert_eq!(voters(&cluster, 2), [1, 2, 3]);
    assert_eq!([1, 2, 3].map(|node| report(&cluster, node)), [None, None, None]);
    write(&cluster, 1, "first").unwrap();
    cluster.kill(1);
    assert_eq!(write(&cluster, 2, "second").unwrap(), 1);

    (1..=3).for_each(|node| start(&cluster, node, &[1]).unwrap());
    cluster.run_for(20 * SECOND);
    for node in 1..=3 {
        assert_eq!(voters(&cluster, node), [1, 2, 3]);
        assert!(report(&cluster, node).unwrap().contains("add [2, 3] to the list"));
    }
}

#[test]
fn nodes_are_not_all_ready_until_the_listed_voters_are_added() {
    let cluster = one_node();
    for node in [3, 2, 1] {
        start(&cluster, node, &[1, 2, 3]).unwrap();
    }
    let is_ready = |node| cluster.log(node).cluster().unwrap().readiness().unwrap() == Readiness::Ready;
    cluster.run_until("all nodes are ready", || (1..=3).all(is_ready));
    assert_eq!(voters(&cluster, 1), [1, 2, 3]);
}

#[test]
fn standalone_log_grows_to_three_voters_in_one_deploy() {
    let cluster = one_node();
    cluster.wipe(1);
    let builder = || Log::builder(DIRECTORY).storage(cluster.storage(1).shared()).background_threads(false);
    let standalone = builder().open().unwrap();
    standalone.create_topic("t", TopicConfig::new()).unwrap();
    standalone.producer().open().unwrap().send("t", Record::new("first")).unwrap().wait().unwrap();
    standalone.close().unwrap();

    let config = cluster.config().clone().voters([1, 2, 3].map(NodeId));
    builder().convert_to_cluster(NodeId(1), &config).unwrap();
    for node in [3, 2, 1] {
        start(&cluster, node, &[1, 2, 3]).unwrap();
    }
    cluster.run_until("all nodes are voters", || voters(&cluster, 1) == [1, 2, 3]);
    assert_eq!(write(&cluster, 3, "second").unwrap(), 1);
}

#[test]
fn longer_list_adds_no_voter_until_all_are_running_and_every_node_says_so() {
    let cluster = one_node();
    for node in [2, 1] {
        start(&cluster, node, &[1, 2, 3]).unwrap();
    }
    cluster.run_for(20 * SECOND);
    for node in [1, 2] {
        assert_eq!(voters(&cluster, node), [1]);
        assert!(report(&cluster, node).unwrap().contains("start the nodes [2, 3]"));
    }
}

#[test]
fn removed_voter_stays_removed_although_it_is_listed() {
    let builder = TestCluster::builder(3).voters([1, 2, 3]).config(|config| config.metadata_snapshot_interval(3));
    let cluster = builder.start();
    cluster.log(1).cluster().unwrap().remove_voter(NodeId(3)).unwrap();
    cluster.wipe(3);
    (1..=4).for_each(|node| start(&cluster, node, &[1, 2, 3, 4]).unwrap());
    cluster.run_for(20 * SECOND);
    assert_eq!(voters(&cluster, 1), [1, 2, 4]);
    assert!(report(&cluster, 3).unwrap().contains("drop [3] from the list"));

    cluster.log(1).cluster().unwrap().add_voter(NodeId(3)).unwrap();
    assert_eq!(voters(&cluster, 1), [1, 2, 3, 4]);
}
