//! Tests nodes that set `format_if_empty` at every start.

use std::time::Duration;

use taffrail::storage::Fault;
use taffrail::{NodeId, Record, TopicConfig};

use crate::support::cluster::TestCluster;
use crate::support::sample;

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// Returns the nodes 0 to 3 with empty disks, none of which is running. Node 0 is client-only.
fn empty_cluster(voters: &[u32]) -> TestCluster {
    let builder = TestCluster::builder(3).voters(voters.iter().copied());
    let builder = builder.config(|config| config.api_timeout(20 * SECOND));
    let cluster = builder.customize(|_, builder| builder.format_if_empty(true)).start();
    for id in 0..=3 {
        cluster.wipe(id);
    }
    cluster.run_for(SECOND); // The frames in flight are dropped.
    cluster
}

fn start_all(cluster: &TestCluster) {
    for id in 0..=3 {
        cluster.restart(id);
    }
}

fn cluster_with_record(voters: &[u32]) -> TestCluster {
    let cluster = empty_cluster(voters);
    start_all(&cluster);
    cluster.log(0).cluster().unwrap().wait_for_nodes(4, MINUTE).unwrap();
    cluster.create_topic("t", TopicConfig::new());
    cluster.log(0).producer().open().unwrap().send("t", Record::new("a")).unwrap().wait().unwrap();
    cluster
}

#[track_caller]
fn assert_keeps_record(cluster: &TestCluster) {
    for id in 1..=3 {
        assert!(!cluster.log(id).ensure_topic("t", TopicConfig::new()).unwrap().created);
        cluster.run_until("the node has the record", || cluster.values(id, "t", 0) == ["a"]);
    }
}

#[test]
fn same_call_creates_a_cluster_and_restarts_it() {
    for voters in [&[0][..], &[1, 2, 3]] {
        let cluster = cluster_with_record(voters);
        for end in [TestCluster::stop, TestCluster::kill] {
            for id in 0..=3 {
                end(&cluster, id);
            }
            start_all(&cluster);
            assert_keeps_record(&cluster);
        }
    }
}

#[test]
fn emptied_voter_rejoins() {
    let cluster = cluster_with_record(&[1, 2, 3]);
    cluster.wipe(1);
    cluster.restart(1);
    assert_keeps_record(&cluster);
}

#[test]
fn emptied_voters_wait_for_the_cluster_that_another_node_has_joined() {
    // The voters, the emptied ones among them, whether the others run meanwhile, and a part of the error.
    let cases: [(&[u32], &[u32], bool, &str); 4] = [
        (&[1, 2, 3], &[1, 2], true, "majority of the voters"),
        (&[1, 2, 3], &[1, 2], false, "voters [3] have not responded"),
        (&[1, 2, 3], &[1, 2, 3], true, "node 0 has joined a cluster"),
        (&[0], &[0], true, "no configured voter has its metadata"),
    ];
    for (voters, emptied, do_others_run, text) in cases {
        let cluster = cluster_with_record(voters);
        let mut disks = Vec::new();
        for id in 0..=3 {
            if emptied.contains(&id) {
                disks.push((id, cluster.storage(id).snapshot()));
                cluster.wipe(id);
            } else if !do_others_run {
                cluster.kill(id);
            }
        }
        cluster.run_for(SECOND);
        for &id in emptied {
            cluster.restart(id);
        }
        let error = cluster.log(emptied[0]).ensure_topic("t", TopicConfig::new()).unwrap_err();
        assert!(error.to_string().contains(text), "{emptied:?}: {error}");

        for (id, disk) in disks {
            cluster.restore(id, disk);
        }
        start_all(&cluster);
        assert_keeps_record(&cluster);
    }
}

#[test]
fn emptied_founder_creates_no_second_cluster_although_it_lists_only_itself() {
    let cluster = cluster_with_record(&[1]);
    for id in [2, 3] {
        cluster.log(0).cluster().unwrap().add_voter(NodeId(id)).unwrap();
    }
    cluster.wipe(1);
    cluster.run_for(10 * SECOND);
    cluster.restart(1);
    assert_keeps_record(&cluster);
}

#[test]
fn cluster_forms_after_a_power_loss_at_any_step_of_the_first_start() {
    for voters in [&[1][..], &[1, 2, 3]] {
        let cluster = empty_cluster(voters);
        for step in sample(0..) {
            for id in 1..=3 {
                cluster.wipe(id);
            }
            cluster.run_for(SECOND);
            let storage = cluster.storage(1);
            storage.crash_at(step);
            let is_open = cluster.try_restart(1, cluster.config().clone()).is_ok();
            for &id in &voters[1..] {
                cluster.restart(id);
            }
            let has_formed = || is_open && cluster.log(1).list_topics().is_ok();
            if has_formed() && !storage.has_lost_power() {
                break;
            }
            cluster.power_loss(1);
            cluster.restart(1);
            let result = cluster.log(1).cluster().unwrap().wait_for_nodes(voters.len(), MINUTE);
            assert!(result.is_ok(), "step {step}: {result:?}");
        }
    }
}

#[test]
fn formatting_is_retried_after_a_disk_error() {
    let cluster = empty_cluster(&[1]);
    cluster.restart(1);
    let storage = cluster.storage(1);
    storage.fail_between(storage.operation_count()..u64::MAX, Fault::SyncFailure);
    cluster.run_for(5 * SECOND);
    assert!(!cluster.log(1).background_errors().is_empty());
    storage.clear_faults();
    cluster.log(1).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap();
}
