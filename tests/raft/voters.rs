//! Clusters whose metadata quorum has several voters: controller failover, controlled shutdown and voter changes.
//!
//! Node 0 holds no replicas, and usually runs the clients. The *pause* after a failure is how long writes block.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::cluster::{QuorumDescription, QuorumMember};
use taffrail::config::ClusterConfig;
use taffrail::error::{LogDirProblem, TimeoutReason};
use taffrail::storage::{Fault, MemoryStorage, Storage};
use taffrail::testkit::quorum::SingleNodeQuorum;
use taffrail::types::NodeId;
use taffrail::{Error, Log, Producer, Record, Result, TopicConfig};

use crate::support::cluster::{DIRECTORY, Faults, TestCluster, TestClusterBuilder, active_nodes};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const METADATA_DIR: &str = "/log/__taffrail_metadata-0";
const METADATA_SEGMENT: &str = "/log/__taffrail_metadata-0/00000000000000000000.log";

fn three_voters(data_nodes: u32) -> TestClusterBuilder {
    TestCluster::builder(data_nodes).voters([1, 2, 3])
}

/// Starts a cluster with the topic `t`, which has three partitions.
fn start(builder: TestClusterBuilder) -> TestCluster {
    let cluster = builder.start();
    cluster.create_topic("t", TopicConfig::new().partitions(3));
    cluster
}

fn quorum(cluster: &TestCluster) -> QuorumDescription {
    cluster.log(0).cluster().unwrap().describe().unwrap().quorum
}

fn ids(members: &[QuorumMember]) -> Vec<u32> {
    members.iter().map(|member| member.id.0).collect()
}

/// Returns the controller, followed by the other two of the nodes 1 to 3.
fn controller_and_followers(cluster: &TestCluster) -> [u32; 3] {
    let controller = cluster.controller();
    [controller, controller % 3 + 1, (controller + 1) % 3 + 1]
}

/// Writes `value` to the first three partitions of `t`.
fn write(producer: &Producer, value: &str) {
    for delivery in [0, 1, 2].map(|index| producer.send("t", Record::new(value).partition(index)).unwrap()) {
        delivery.wait().unwrap();
    }
}

/// Runs until the node is active, and all replicas and voters have caught up.
#[track_caller]
fn wait_until_healthy(cluster: &TestCluster, id: u32) {
    cluster.log(id).cluster().unwrap().wait_for_nodes(1, MINUTE).unwrap();
    cluster.run_for(SECOND);
    cluster.run_until("all replicas and voters have caught up", || {
        let description = cluster.log(0).cluster().unwrap().describe().unwrap();
        let quorum = description.quorum;
        description.under_replicated.is_empty()
            && quorum.learners.is_empty()
            && quorum.voters.iter().all(|voter| voter.lag == Some(0))
    });
}

#[track_caller]
fn assert_refused(result: Result<()>, text: &str) {
    let error = result.unwrap_err();
    assert!(matches!(error, Error::InvalidVoterChange { .. }) && error.to_string().contains(text), "{error}");
}

#[test]
fn pause_after_the_controller_fails_is_bounded() {
    for (seed, fail) in (0..9).zip([TestCluster::kill, TestCluster::pause, TestCluster::isolate].iter().cycle()) {
        let cluster = start(three_voters(3).seed(seed));
        let producer = cluster.log(0).producer().open().unwrap();
        write(&producer, "a");
        let old = cluster.controller();
        let epoch = quorum(&cluster).epoch;
        let failed_at = cluster.now();
        fail(&cluster, old);
        write(&producer, "b");
        // The election overlaps with the old controller's session timeout, so it does not add to the pause.
        let pause = cluster.now().since(failed_at);
        assert!(pause <= cluster.config().get_session_timeout() + SECOND, "{pause:?} with seed {seed}");
        assert_eq!(active_nodes(&cluster.log(0)).len(), 3);
        assert!(quorum(&cluster).epoch > epoch);
        assert_eq!(quorum(&cluster).leader, Some(NodeId(cluster.controller())));
    }
}

#[test]
fn pause_is_bounded_if_the_controller_can_send_but_not_receive() {
    for seed in 0..8_u32 {
        let cluster = start(three_voters(3).seed(seed.into()));
        let producer = cluster.log(0).producer().open().unwrap();
        let config = cluster.config();
        write(&producer, "a");
        // The controller checks once per election timeout whether it has heard from a majority. Each seed starts the
        // fault at a different point of that period.
        cluster.run_for(config.get_election_timeout() * seed / 8);
        let old = cluster.controller();
        let failed_at = cluster.now();
        (0..=3).for_each(|node| cluster.block(node, old));
        write(&producer, "b");
        let pause = cluster.now().since(failed_at);
        assert!(
            pause <= config.get_session_timeout() + 2 * config.get_election_timeout() + SECOND / 4,
            "{pause:?} with seed {seed}"
        );
    }
}

#[test]
fn admin_calls_succeed_if_the_controller_fails_before_it_responds() {
    let calls: [fn(&Log) -> Result<()>; 3] = [
        |log| log.create_topic("u", TopicConfig::new()).map(drop),
        |log| log.increase_partitions_to("u", 2).map(drop),
        |log| log.delete_topic("u"),
    ];
    let cluster = Arc::new(three_voters(3).start());
    let weak = Arc::downgrade(&cluster);
    // Each of the calls changes the partition count of `u` (0 if the topic does not exist). Isolate the controller as
    // soon as it has applied such a change, so that its response is lost.
    let partitions = AtomicUsize::new(0);
    cluster.on_step(move || {
        let cluster = weak.upgrade().unwrap();
        let controller = cluster.log(0).cluster().unwrap().describe().unwrap().controller.0;
        let count = cluster.log(controller).partition_states("u").map_or(0, |states| states.len());
        if partitions.swap(count, Ordering::Relaxed) != count {
            cluster.isolate(controller);
        }
        cluster.now().after(MINUTE)
    });
    for call in calls {
        let old = cluster.controller();
        let started_at = cluster.now();
        call(&cluster.log(0)).unwrap();
        assert_ne!(cluster.controller(), old);
        assert!(cluster.now().since(started_at) < 5 * SECOND);
        cluster.heal();
        wait_until_healthy(&cluster, old);
    }
}

#[test]
fn admin_calls_time_out_without_a_quorum_while_clients_continue() {
    let builder = three_voters(5).config(|config| config.api_timeout(5 * SECOND));
    let cluster = start(builder.customize(|id, builder| builder.client_only(id <= 3)));
    let [_, second, third] = controller_and_followers(&cluster);
    let log = cluster.log(0);
    cluster.kill(second);
    cluster.kill(third);
    for result in
        [log.create_topic("u", TopicConfig::new()).map(drop), log.cluster().unwrap().remove_voter(NodeId(third))]
    {
        assert!(matches!(result, Err(Error::TimedOut { reason: TimeoutReason::NoController, .. })), "{result:?}");
    }
    assert_eq!(quorum(&cluster).leader, None);
    assert!(quorum(&cluster).voters.iter().all(|voter| voter.lag.is_none()));
    write(&log.producer().open().unwrap(), "a");
    assert!(!log.reader().topics(["t"]).open().unwrap().poll(MINUTE).unwrap().is_empty());

    cluster.restart(second);
    log.ensure_topic("u", TopicConfig::new()).unwrap();
}

/// Returns a cluster and the id of its former controller, which is isolated and still believes that it is the
/// controller. The new controller has deleted `t`, which the former one does not know.
fn with_deposed_controller() -> (TestCluster, u32) {
    let cluster = start(three_voters(3));
    cluster.run_for(SECOND);
    let old = cluster.controller();
    cluster.isolate(old);
    // Speed up the clocks of the other nodes, so that they elect a leader before the old one steps down.
    cluster.run_until("another controller is elected", || {
        (0..=3).filter(|id| *id != old).for_each(|id| cluster.clock_skew(id).advance(SECOND / 10));
        quorum(&cluster).leader.is_some_and(|id| id.0 != old)
    });
    cluster.log(0).delete_topic("t").unwrap();
    assert_eq!(cluster.log(old).cluster().unwrap().describe().unwrap().quorum.leader, Some(NodeId(old)));
    (cluster, old)
}

#[test]
fn deposed_controller_does_not_answer_from_outdated_metadata() {
    let (cluster, old) = with_deposed_controller();
    cluster.heal();
    cluster.log(old).create_topic("t", TopicConfig::new()).unwrap();
}

#[test]
fn stale_metadata_of_a_deposed_controller_is_not_mistaken_for_a_rollback() {
    let (cluster, old) = with_deposed_controller();
    cluster.isolate(0);
    cluster.unblock(0, old);
    cluster.unblock(old, 0);
    cluster.restart(0);
    cluster.run_for(3 * SECOND);
    cluster.heal();
    cluster.log(0).cluster().unwrap().wait_for_nodes(4, MINUTE).unwrap();
}

#[test]
fn isolated_leader_acknowledges_nothing() {
    let cluster = start(three_voters(3));
    let old = cluster.controller();
    let index = (0..3).find(|index| cluster.leader("t", *index) == old).unwrap();
    let producer = cluster.log(old).producer().open().unwrap();
    write(&producer, "a");
    cluster.isolate(old);
    let delivery = producer.send("t", Record::new("isolated").partition(index)).unwrap();
    write(&cluster.log(0).producer().open().unwrap(), "b");
    cluster.run_for(cluster.config().get_max_replica_lag() * 2);
    assert!(delivery.try_wait().is_none());

    cluster.heal();
    delivery.wait().unwrap();
    wait_until_healthy(&cluster, old);
    assert_eq!(cluster.values(old, "t", index), ["a", "b", "isolated"]);
}

#[test]
fn losing_a_rack_loses_nothing() {
    let cluster = three_voters(6).customize(|id, builder| builder.rack((id % 3).to_string())).start();
    cluster.create_topic("t", TopicConfig::new().partitions(12));
    let producer = cluster.log(0).producer().open().unwrap();
    let write_all = |value| {
        for index in 0..12 {
            producer.send("t", Record::new(value).partition(index)).unwrap().wait().unwrap();
        }
    };
    write_all("a");
    let controller = cluster.controller();
    cluster.wipe(controller);
    // This node is in the same rack as the controller.
    cluster.wipe(controller + 3);
    write_all("b");
    for index in 0..12 {
        assert_eq!(cluster.values(cluster.leader("t", index), "t", index), ["a", "b"]);
    }
    assert!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss.is_empty());
}

#[test]
fn rolling_restart_shows_no_error_to_any_client() {
    let cluster = start(three_voters(3));
    cluster.create_topic("output", TopicConfig::new());
    let log = cluster.log(0);
    let producer = log.producer().open().unwrap();
    let mut consumer = log.consumer("group").subscribe(["t"]).open().unwrap();
    let mut transactional = log.transactional_producer("copy").open().unwrap();
    let mut expected = Vec::new();
    // Runs `action` while records are in flight and a transaction is open.
    let mut under_load = |action: &dyn Fn()| {
        let value = expected.len().to_string();
        let started_at = cluster.now();
        let mut transaction = consumer.begin_transaction(&mut transactional).unwrap();
        transaction.send("output", Record::new(&value)).unwrap().wait().unwrap();
        let deliveries = [0, 1, 2].map(|index| producer.send("t", Record::new(&value).partition(index)).unwrap());
        action();
        for delivery in deliveries {
            delivery.wait().unwrap();
        }
        let mut copied = 0;
        while copied < 3 {
            let records = transaction.poll(MINUTE).unwrap();
            assert!(!records.is_empty());
            for record in &records {
                transaction.send("output", Record::new(record.value_str().unwrap())).unwrap().wait().unwrap();
                copied += 1;
            }
        }
        transaction.commit().unwrap();
        expected.extend(std::iter::repeat_n(value, 4));
        cluster.now().since(started_at)
    };
    under_load(&|| {});
    for id in [1, 2, 3, 3, 2, 1] {
        let duration = under_load(&|| cluster.stop(id));
        assert!(duration < cluster.config().get_election_timeout(), "{duration:?}");
        under_load(&|| cluster.restart(id));
        wait_until_healthy(&cluster, id);
    }
    assert_eq!(cluster.values(1, "output", 0), expected);
}

#[test]
fn closing_the_controller_transfers_its_role_to_another_voter() {
    let cluster = start(three_voters(3));
    let started_at = cluster.now();
    cluster.stop(cluster.controller());
    cluster.log(0).delete_topic("t").unwrap();
    assert!(cluster.now().since(started_at) < SECOND / 2);
}

#[test]
fn closing_all_nodes_is_quick_in_any_order() {
    for order in [[1, 2, 3, 0], [1, 3, 0, 2], [2, 1, 0, 3], [2, 3, 1, 0], [0, 3, 1, 2], [3, 2, 1, 0]] {
        let cluster = start(three_voters(3));
        let started_at = cluster.now();
        for id in order {
            cluster.stop(id);
        }
        assert!(cluster.now().since(started_at) < SECOND / 2, "{order:?}: {:?}", cluster.now().since(started_at));
        (0..=3).for_each(|id| cluster.restart(id));
        wait_until_healthy(&cluster, 0);
    }
}

#[test]
fn voters_run_on_background_threads() {
    let config = ClusterConfig::new("test", [1, 2, 3].map(NodeId)).election_timeout(SECOND / 2);
    let network = InProcessNetwork::new();
    let logs = [1, 2, 3, 4].map(NodeId).map(|id| {
        let storage = MemoryStorage::new(1);
        let builder = || Log::builder(DIRECTORY).storage(storage.shared());
        if config.get_voters().contains(&id) {
            builder().format(id, &config).unwrap();
        }
        builder().cluster(id, config.clone(), network.join(id)).open().unwrap()
    });
    logs[3].cluster().unwrap().wait_for_nodes(4, MINUTE).unwrap();
    logs[3].cluster().unwrap().add_voter(NodeId(4)).unwrap();
    logs[0].create_topic("t", TopicConfig::new()).unwrap();
    for log in logs {
        log.close().unwrap();
    }
}

#[test]
fn formatting_twice_is_refused() {
    let cluster = start(three_voters(3));
    let is_refused =
        |id| matches!(cluster.format(id), Err(Error::InvalidLogDir { reason: LogDirProblem::AlreadyFormatted, .. }));
    cluster.stop(1);
    assert!(is_refused(1));
    cluster.wipe(2);
    cluster.format(2).unwrap();
    assert!(is_refused(2));
    cluster.restart(1);
    cluster.log(1).delete_topic("t").unwrap();
}

#[test]
fn voter_that_lost_its_metadata_replaces_its_old_identity() {
    let losses: [fn(&TestCluster, u32); 6] = [
        TestCluster::wipe,
        |cluster, id| {
            cluster.wipe(id);
            cluster.format(id).unwrap();
        },
        |cluster, id| cluster.storage(id).flip_bit(METADATA_SEGMENT, 70, 0).unwrap(),
        |cluster, id| cluster.storage(id).remove(Path::new(METADATA_SEGMENT)).unwrap(),
        |cluster, id| cluster.storage(id).flip_bit(format!("{METADATA_DIR}/voter.taffrail"), 12, 0).unwrap(),
        |cluster, id| cluster.storage(id).remove(&Path::new(METADATA_DIR).join("voter.taffrail")).unwrap(),
    ];
    let cluster = start(three_voters(3));
    write(&cluster.log(0).producer().open().unwrap(), "a");
    // Each round damages a different node than the round before. While that node is down, the quorum depends on the
    // previous round's node, which shows that its new identity can vote.
    for (lose, id) in losses.into_iter().zip(controller_and_followers(&cluster).into_iter().cycle()) {
        cluster.kill(id);
        lose(&cluster, id);
        cluster.restart(id);
        wait_until_healthy(&cluster, id);
        assert_eq!(ids(&quorum(&cluster).voters), [1, 2, 3]);
        assert_eq!(cluster.values(id, "t", 0), ["a"]);
    }
}

#[test]
fn corrupt_metadata_log_is_moved_aside_and_kept_despite_a_power_loss() {
    let cluster = start(three_voters(3));
    cluster.stop(1);
    cluster.storage(1).flip_bit(METADATA_SEGMENT, 70, 0).unwrap();
    let backup = cluster.storage(1).snapshot();
    let corrupt = cluster.storage(1).contents(METADATA_SEGMENT).unwrap();
    for step in 0.. {
        cluster.restore(1, backup.snapshot().kill());
        cluster.storage(1).crash_at(cluster.storage(1).operation_count() + step);
        let result = cluster.try_restart(1, cluster.config().clone());
        cluster.power_loss(1);
        cluster.restart(1);
        let storage = cluster.storage(1);
        let mut outside = storage.paths().into_iter().filter(|path| !path.starts_with(METADATA_DIR));
        assert!(outside.any(|path| storage.contents(path).is_some_and(|bytes| bytes == corrupt)), "step {step}");
        if result.is_ok() {
            break;
        }
    }
    wait_until_healthy(&cluster, 1);
}

#[test]
fn wiped_and_formatted_voter_does_not_help_an_outdated_voter_to_win() {
    let cluster = start(three_voters(3));
    let [controller, wiped, outdated] = controller_and_followers(&cluster);
    cluster.kill(outdated);
    cluster.create_topic("u", TopicConfig::new());
    cluster.kill(controller);
    cluster.wipe(wiped);
    cluster.format(wiped).unwrap();
    cluster.restart(wiped);
    cluster.restart(outdated);
    cluster.run_for(15 * SECOND);
    assert_eq!(quorum(&cluster).leader, None);

    cluster.restart(controller);
    wait_until_healthy(&cluster, wiped);
    assert_eq!(cluster.log(wiped).list_topics().unwrap(), ["t", "u"]);
}

/// Creates the topic `u` while one voter is cut off. Then rolls back another voter to its disk in `copies`, and delays
/// the messages of the third, so that the outdated voter asks for votes first.
fn assert_rolled_back_voter_elects_no_outdated_voter(cluster: &TestCluster, copies: &[MemoryStorage]) {
    let [intact, rolled_back, outdated] = controller_and_followers(cluster);
    cluster.isolate(outdated);
    cluster.log(0).create_topic("u", TopicConfig::new()).unwrap();
    cluster.run_for(2 * SECOND);
    cluster.restore(rolled_back, copies[rolled_back as usize - 1].snapshot());
    cluster.heal();
    cluster.restart(intact);
    cluster.block(intact, outdated);
    cluster.restart(rolled_back);
    cluster.run_for(5 * SECOND);
    cluster.heal();
    for id in 1..=3 {
        wait_until_healthy(cluster, id);
        cluster.log(id).describe_topic("u").unwrap();
    }
}

#[test]
fn voter_from_just_after_formatting_does_not_help_an_outdated_voter_to_win() {
    for seed in 0..8 {
        let cluster = start(three_voters(3).seed(seed));
        let copies = [1, 2, 3].map(|id| cluster.formatted_storage(id));
        assert_rolled_back_voter_elects_no_outdated_voter(&cluster, &copies);
    }
}

#[test]
fn voter_from_before_a_voter_change_does_not_help_an_outdated_voter_to_win() {
    for seed in 0..8 {
        let cluster = start(TestCluster::builder(5).voters([1, 4, 5]).seed(seed));
        let first_copy = cluster.storage(1).snapshot();
        cluster.log(0).cluster().unwrap().add_voter(NodeId(2)).unwrap();
        let second_copy = cluster.storage(2).snapshot();
        cluster.log(0).cluster().unwrap().add_voter(NodeId(3)).unwrap();
        let third_copy = cluster.storage(3).snapshot();
        cluster.log(0).cluster().unwrap().remove_voter(NodeId(4)).unwrap();
        cluster.log(0).cluster().unwrap().remove_voter(NodeId(5)).unwrap();
        assert_rolled_back_voter_elects_no_outdated_voter(&cluster, &[first_copy, second_copy, third_copy]);
    }
}

#[test]
fn former_voters_do_not_elect_one_of_them_after_a_rollback() {
    for seed in 0..4 {
        let cluster = start(TestCluster::builder(5).voters([1, 2, 3]).seed(seed));
        let copy = cluster.storage(2).snapshot();
        cluster.log(0).cluster().unwrap().remove_voter(NodeId(3)).unwrap();
        cluster.log(0).cluster().unwrap().add_voter(NodeId(4)).unwrap();
        cluster.log(0).cluster().unwrap().remove_voter(NodeId(2)).unwrap();
        cluster.log(0).cluster().unwrap().add_voter(NodeId(5)).unwrap();
        // The only current voter that the copy knows must not be the leader, which would tell it of its removal.
        cluster.stop(1);
        cluster.restart(1);
        wait_until_healthy(&cluster, 1);
        let epoch = quorum(&cluster).epoch;

        cluster.restore(2, copy);
        cluster.restart(2);
        cluster.restart(3);
        cluster.run_for(30 * SECOND);
        for id in 1..=5 {
            wait_until_healthy(&cluster, id);
            assert_eq!(cluster.log(id).cluster().unwrap().describe().unwrap().quorum.epoch, epoch);
        }
    }
}

#[test]
fn voter_from_when_it_was_the_only_one_stops_and_the_others_continue() {
    for seed in 0..6 {
        let cluster = start(TestCluster::builder(3).voters([1]).seed(seed));
        let copy = cluster.storage(1).snapshot();
        cluster.log(0).cluster().unwrap().add_voter(NodeId(2)).unwrap();
        cluster.log(0).cluster().unwrap().add_voter(NodeId(3)).unwrap();
        cluster.log(0).create_topic("u", TopicConfig::new()).unwrap();
        write(&cluster.log(0).producer().open().unwrap(), "a");
        cluster.run_for(SECOND);

        // The copy returns after a failover, while the other nodes are starting, or before they have missed the node.
        let restarted: &[u32] = if seed % 3 == 1 { &[0, 2, 3] } else { &[] };
        for &id in restarted {
            cluster.stop(id);
        }
        cluster.restore(1, copy);
        if seed % 3 == 0 {
            cluster.run_for(15 * SECOND);
        }
        cluster.restart(1);
        for &id in restarted {
            cluster.restart(id);
        }
        cluster.run_for(30 * SECOND);
        let result = cluster.log(1).cluster().unwrap().wait_for_nodes(1, SECOND);
        assert!(matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::OutdatedVoter, .. })), "{result:?}");
        write(&cluster.log(0).producer().open().unwrap(), "b");
        cluster.log(0).delete_topic("u").unwrap();

        cluster.wipe(1);
        cluster.try_restart(1, ClusterConfig::new("test", [1, 2, 3].map(NodeId))).unwrap();
        wait_until_healthy(&cluster, 1);
        assert_eq!(cluster.values(1, "t", 0), ["a", "b"]);
        assert_eq!(cluster.log(0).cluster().unwrap().describe().unwrap().possible_loss, []);
    }
}

/// Grows a cluster to three voters, calls `change`, and then starts node 1 from a copy from before the growth.
fn assert_first_voter_stops_after(change: impl Fn(&TestCluster)) {
    let cluster = start(TestCluster::builder(3).voters([1]));
    let copy = cluster.storage(1).snapshot();
    for id in [2, 3] {
        cluster.log(0).cluster().unwrap().add_voter(NodeId(id)).unwrap();
    }
    change(&cluster);
    cluster.run_for(SECOND);
    cluster.restore(1, copy);
    cluster.run_for(15 * SECOND);
    cluster.restart(1);
    cluster.run_for(3 * SECOND);
    let result = cluster.log(1).check_open();
    assert!(matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::OutdatedVoter, .. })), "{result:?}");
    write(&cluster.log(0).producer().open().unwrap(), "a");
}

#[test]
fn voter_from_when_it_was_the_only_one_stops_although_it_was_removed() {
    for removed in [&[1][..], &[1, 2]] {
        assert_first_voter_stops_after(|cluster| {
            for &id in removed {
                cluster.log(0).cluster().unwrap().remove_voter(NodeId(id)).unwrap();
            }
        });
    }
}

#[test]
fn voter_from_when_it_was_the_only_one_stops_although_its_disk_was_replaced() {
    assert_first_voter_stops_after(|cluster| {
        cluster.wipe(1);
        cluster.try_restart(1, ClusterConfig::new("test", [1, 2, 3].map(NodeId))).unwrap();
        cluster.run_for(15 * SECOND);
        wait_until_healthy(cluster, 1);
    });
}

#[test]
fn voter_that_joined_later_does_not_pass_for_the_founder_without_its_identity() {
    let cluster = start(TestCluster::builder(2).voters([1]));
    cluster.log(0).cluster().unwrap().add_voter(NodeId(2)).unwrap();
    cluster.log(0).cluster().unwrap().remove_voter(NodeId(1)).unwrap();
    cluster.run_for(SECOND);
    cluster.stop(2);
    let identity = Path::new(METADATA_DIR).join("voter.taffrail");
    cluster.storage(2).remove(&identity).unwrap();
    let result = cluster.try_restart(2, cluster.config().clone());
    assert!(matches!(&result, Err(Error::CorruptFile { path, .. }) if *path == identity), "{result:?}");
}

#[test]
fn formatting_all_voters_again_does_not_make_nodes_delete_their_data() {
    let cluster = start(three_voters(4));
    for id in 1..=3 {
        cluster.wipe(id);
        cluster.format(id).unwrap();
        cluster.restart(id);
    }
    let result = cluster.log(4).cluster().unwrap().wait_for_nodes(6, MINUTE);
    assert!(
        matches!(result, Err(Error::InvalidLogDir { reason: LogDirProblem::MetadataLogReplaced, .. })),
        "{result:?}"
    );
    assert!(cluster.storage(4).paths().iter().any(|path| path.to_string_lossy().starts_with("/log/t-")));
}

#[test]
fn first_voter_that_is_formatted_as_a_new_cluster_is_ignored() {
    let cluster = start(TestCluster::builder(3).voters([1]));
    for id in [2, 3] {
        cluster.log(0).cluster().unwrap().add_voter(NodeId(id)).unwrap();
    }
    cluster.run_for(SECOND);
    cluster.wipe(1);
    cluster.format(1).unwrap();
    cluster.restart(1);
    cluster.run_for(5 * SECOND);
    cluster.restart(0);
    cluster.log(0).delete_topic("t").unwrap();
    assert!(
        cluster.log(2).cluster().unwrap().describe().is_ok() && cluster.log(3).cluster().unwrap().describe().is_ok()
    );
}

#[test]
fn controller_with_a_failing_disk_is_replaced() {
    let cluster = start(three_voters(3));
    let old = cluster.controller();
    cluster.storage(old).fail_between(0..u64::MAX, Fault::SyncFailure);
    cluster.log(0).create_topic("u", TopicConfig::new()).unwrap();
    assert_ne!(cluster.controller(), old);
}

#[test]
fn one_voter_grows_to_three_and_shrinks_again() {
    for faults in [Faults::NONE, Faults::LOSSY] {
        let cluster = start(TestCluster::builder(3).voters([1]).faults(faults));
        for id in [2, 3, 3] {
            cluster.log(3).cluster().unwrap().add_voter(NodeId(id)).unwrap();
        }
        assert_eq!(ids(&cluster.log(3).cluster().unwrap().describe().unwrap().quorum.voters), [1, 2, 3]);
        cluster.kill(1);
        cluster.log(0).create_topic("u", TopicConfig::new()).unwrap();
        (0..=3).for_each(|id| cluster.restart(id));
        wait_until_healthy(&cluster, 1);

        for _ in 0..2 {
            cluster.log(0).cluster().unwrap().remove_voter(NodeId(cluster.controller())).unwrap();
        }
        let [last, second, third] = controller_and_followers(&cluster);
        assert_eq!(ids(&quorum(&cluster).voters), [last]);
        cluster.kill(third);
        cluster.restart(last);
        cluster.log(second).delete_topic("u").unwrap();
        cluster.log(second).cluster().unwrap().add_voter(NodeId(second)).unwrap();
    }
}

#[test]
fn new_voter_catches_up_from_a_snapshot_in_several_chunks() {
    let cluster = TestCluster::builder(2).customize(|id, builder| builder.client_only(id != 2)).start();
    // Keep the data node registered but down, so that it does not create 20,000 partition directories.
    cluster.stop(2);
    cluster.create_topic("large", TopicConfig::new().partitions(20_000));
    cluster.create_topic("t", TopicConfig::new());
    cluster.stop(1);
    for round in 0..1000 {
        cluster.log(0).set_topic_config("t", TopicConfig::new().segment_bytes((1 << 24) + round)).unwrap();
    }
    cluster.restart(1);
    cluster.log(1).cluster().unwrap().add_voter(NodeId(1)).unwrap();
    // `snapshot.taffrail` is the metadata snapshot.
    assert!(cluster.storage(1).contents(format!("{METADATA_DIR}/snapshot.taffrail")).unwrap().len() > 256 << 10);
    cluster.log(1).cluster().unwrap().remove_voter(NodeId(0)).unwrap();
    cluster.wipe(0);
    cluster.power_loss(1);
    cluster.restart(1);
    cluster.log(1).delete_topic("t").unwrap();
    assert_eq!(cluster.log(1).list_topics().unwrap(), ["large"]);
}

#[test]
fn nodes_find_the_controller_after_all_initial_voters_were_replaced() {
    let cluster = start(three_voters(7));
    cluster.stop(7);
    for id in 1..=3 {
        cluster.log(0).cluster().unwrap().add_voter(NodeId(id + 3)).unwrap();
        cluster.log(id).cluster().unwrap().remove_voter(NodeId(id)).unwrap();
        cluster.wipe(id);
    }
    for id in [0, 4, 5, 6, 7] {
        cluster.restart(id);
    }
    for id in [0, 7] {
        cluster.log(id).cluster().unwrap().wait_for_nodes(1, 6 * SECOND).unwrap();
    }
    assert_eq!(ids(&quorum(&cluster).voters), [4, 5, 6]);
    // A new node needs to know only one running node.
    cluster.try_restart(8, ClusterConfig::new("test", [NodeId(7)])).unwrap();
    cluster.log(8).cluster().unwrap().wait_for_nodes(1, SECOND).unwrap();
}

#[test]
fn change_that_would_lose_the_majority_is_refused() {
    let cluster = start(three_voters(3));
    let [controller, running, down] = controller_and_followers(&cluster);
    let log = cluster.log(0);
    cluster.kill(down);
    cluster.run_for(10 * SECOND);
    assert!(quorum(&cluster).voters[down as usize - 1].lag > Some(0));
    assert_refused(log.cluster().unwrap().remove_voter(NodeId(running)), "majority");
    assert_refused(log.cluster().unwrap().remove_voter(NodeId(controller)), "majority");
    assert_refused(log.cluster().unwrap().add_voter(NodeId(9)), "not an active node");
    assert!(log.cluster().unwrap().unregister_node(NodeId(down)).unwrap_err().to_string().contains("it is a voter"));
    log.cluster().unwrap().add_voter(NodeId(down)).unwrap();
    assert_eq!(ids(&quorum(&cluster).voters), [1, 2, 3]);

    for id in [down, down, running] {
        log.cluster().unwrap().remove_voter(NodeId(id)).unwrap();
    }
    assert_refused(log.cluster().unwrap().remove_voter(NodeId(controller)), "voter");
    cluster.restart(down);
    cluster.log(down).delete_topic("t").unwrap();
    assert_eq!(ids(&quorum(&cluster).voters), [controller]);
}

#[test]
fn removal_is_refused_immediately_after_another_voter_fails() {
    let cluster = start(three_voters(3));
    let [_, running, down] = controller_and_followers(&cluster);
    let log = cluster.log(0);
    cluster.kill(down);
    assert_refused(log.cluster().unwrap().remove_voter(NodeId(running)), "majority");
    assert_eq!(ids(&quorum(&cluster).voters), [1, 2, 3]);
    log.delete_topic("t").unwrap();
}

#[test]
fn application_can_supply_the_quorum() {
    let cluster = start(TestCluster::builder(1).customize(|_, builder| {
        builder.quorum(|context| match context.initial_voters {
            [only] => Ok(Box::new(SingleNodeQuorum::restore(*only, context.log)?)),
            _ => Err("only one voter is supported".to_owned()),
        })
    }));
    assert_refused(cluster.log(0).cluster().unwrap().add_voter(NodeId(1)), "only one voter is supported");
    cluster.restart(1);
    cluster.log(1).delete_topic("t").unwrap();
}

#[test]
fn invalid_voters_are_rejected() {
    let builder = || Log::builder(DIRECTORY).storage(MemoryStorage::new(1).shared()).background_threads(false);
    for voters in [vec![], vec![1, 1], vec![1, u32::MAX], (0..256).collect()] {
        let result = builder().format(NodeId(1), &ClusterConfig::new("test", voters.into_iter().map(NodeId)));
        assert!(matches!(result, Err(Error::InvalidConfig { setting: "voters", .. })), "{result:?}");
    }
    let error = builder().open().unwrap().cluster().unwrap_err();
    assert!(error.to_string().contains("not part of a cluster"), "{error}");
}

#[test]
fn remove_voter_rejects_only_ids_that_were_never_used() {
    let cluster = three_voters(4).start();
    assert_refused(cluster.log(0).cluster().unwrap().remove_voter(NodeId(9)), "no node with this id");
    cluster.log(0).cluster().unwrap().remove_voter(NodeId(4)).unwrap();
}

#[test]
fn wait_for_nodes_reports_what_is_missing() {
    let cluster = three_voters(3).start();
    let error = cluster.log(1).cluster().unwrap().wait_for_nodes(5, SECOND).unwrap_err();
    assert!(error.to_string().contains("the active nodes are [0, 1, 2, 3]"), "{error}");
    for id in 0..=3 {
        cluster.kill(id);
    }
    cluster.restart(1);
    let error = cluster.log(1).cluster().unwrap().wait_for_nodes(1, SECOND).unwrap_err();
    assert!(error.to_string().contains("waiting for an active controller"), "{error}");
}
