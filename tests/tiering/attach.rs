//! Attaching a log to a damaged or empty bucket.

use std::ops::Range;
use std::sync::Arc;

use taffrail::cluster::ReassignmentPlan;
use taffrail::error::TierProblem;
use taffrail::storage::Storage as _;
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::{AttachMode, MemoryObjectStore, RestoreMode};
use taffrail::{CleanupPolicy, Error, Log, NodeId, Offset, ReadOptions};

use crate::evidence::{
    SETTLE, TIMEOUT, contents, corrupt, delete, keeping_all, keeping_half, local_start, local_starts, put, uploaded,
    uploaded_cluster,
};
use crate::fixture::{Fixture, TOPIC, append, read_all, tiered_topic};

/// Damages the objects whose keys contain a pattern.
type Damage = fn(&MemoryObjectStore, &str);

/// Each case ends with the offsets that it loses if those from 33 on are on the disk.
const CASES: [(Damage, &str, Range<u64>); 11] = [
    (delete, "", 0..33),
    (delete, "metadata", 0..0),
    (corrupt, "manifest", 0..0),
    (corrupt, "0030-", 30..33),
    (corrupt, "metadata", 0..0),
    (delete, "manifest", 0..0),
    (delete, ".page", 0..0),
    (delete, "0012-", 12..18),
    (corrupt, "0012-", 12..18),
    (corrupt, "0042-", 0..0),
    (delete, "0054-", 0..0),
];

fn attach(log: &Log, mode: AttachMode) -> Vec<u64> {
    let report = log.attach_store(mode).unwrap();
    report.lost_offsets.values().flatten().flat_map(|offsets| offsets.start.0..offsets.end.0).collect()
}

fn restored(store: &Arc<MemoryObjectStore>) -> Vec<u64> {
    let fixture = Fixture { store: Arc::clone(store), ..Fixture::new() };
    read_all(&fixture.builder("/restored").restore_from_store(RestoreMode::Rehearsal).unwrap().0)
}

#[test]
fn attach_lists_the_loss_keeps_the_rest_and_resumes_the_uploads() {
    for (damage, pattern, lost) in CASES {
        for restarts in [false, true] {
            let (fixture, mut log) = uploaded(keeping_half());
            damage(&fixture.store, pattern);
            if restarts {
                log.close().unwrap();
                log = fixture.open(keeping_half());
                fixture.run(&log, 2);
            }
            let before = contents(&fixture.store, "");
            assert_eq!(attach(&log, AttachMode::DryRun), lost.clone().collect::<Vec<_>>(), "{pattern}");
            assert!(contents(&fixture.store, "") == before, "{pattern}");
            assert_eq!(attach(&log, AttachMode::Write), lost.clone().collect::<Vec<_>>(), "{pattern}");

            append(&log, 60..70);
            log.upload(TIMEOUT).unwrap();
            log.set_topic_config(TOPIC, tiered_topic()).unwrap();
            fixture.run(&log, 25);
            assert!(log.background_errors().is_empty(), "{pattern}: {:?}", log.background_errors());
            assert_eq!(local_start(&log), 70, "{pattern}");
            let expected: Vec<_> = (0..70).filter(|number| !lost.contains(number)).collect();
            assert_eq!(read_all(&log), expected, "{pattern}");
            assert_eq!(restored(&fixture.store), expected, "{pattern}");
            assert_eq!(fixture.listing().keys.len(), contents(&fixture.store, "").len() + 1, "{pattern}");
        }
    }
}

#[test]
fn each_node_of_a_cluster_attaches_the_partitions_that_it_leads() {
    for (damage, pattern, lost) in CASES.into_iter().take(4) {
        let (store, cluster) = uploaded_cluster(keeping_half());
        damage(&store, pattern);
        append(&cluster.log(0), 60..61);
        cluster.run_for(SETTLE);
        let reported = [1, 2, 3].map(|node| attach(&cluster.log(node), AttachMode::Write));
        assert_eq!(reported.concat(), lost.clone().collect::<Vec<_>>(), "{pattern}");
        cluster.log(0).set_topic_config(TOPIC, tiered_topic()).unwrap();
        cluster.run_for(SETTLE);
        assert_eq!(local_starts(&cluster), [61; 3], "{pattern}");
        let expected: Vec<_> = (0..61).filter(|number| !lost.contains(number)).collect();
        assert_eq!(read_all(&cluster.log(2)), expected, "{pattern}");
        assert_eq!(restored(&store), expected, "{pattern}");
    }
}

#[test]
fn uploads_resume_if_records_were_deleted_beyond_the_lost_manifest() {
    let (store, cluster) = uploaded_cluster(keeping_all());
    delete(&store, "/");
    append(&cluster.log(0), 60..70);
    cluster.run_for(SETTLE);
    delete(&store, "/");
    let leader = cluster.log(cluster.leader(TOPIC, 0));
    leader.raw_partition(TOPIC, 0).unwrap().delete_records(Offset(65)).unwrap();
    assert!(attach(&leader, AttachMode::Write).is_empty());
    leader.upload(TIMEOUT).unwrap();
    assert_eq!(restored(&store), (65..70).collect::<Vec<_>>());
}

#[test]
fn unclean_leader_uploads_its_records_again_before_it_has_a_high_watermark() {
    let (store, cluster) = uploaded_cluster(keeping_all().min_insync_replicas(1).unclean_leader_election(true));
    let survivor = cluster.followers(TOPIC, 0)[0];
    append(&cluster.log(0), 60..65);
    cluster.kill(survivor);
    append(&cluster.log(0), 65..70);
    cluster.run_for(SETTLE);
    for node in 1..=3 {
        cluster.kill(node);
    }
    delete(&store, ".data");
    cluster.restart(survivor);
    cluster.run_until("it is elected", || cluster.state(TOPIC, 0).leader.is_some_and(|node| node.0 == survivor));
    cluster.run_for(SETTLE);

    assert_eq!(attach(&cluster.log(survivor), AttachMode::Write), (65..70).collect::<Vec<_>>());
    append(&cluster.log(0), 70..71);
    assert_eq!(read_all(&cluster.log(survivor)), (0..65).chain(70..71).collect::<Vec<_>>());
}

#[test]
fn objects_of_a_later_epoch_than_the_records_after_them_are_not_adopted() {
    let config = keeping_all().cleanup_policy(CleanupPolicy::Compact).segment_bytes(1 << 20);
    let (fixture, log) = uploaded(config.clone());
    let fixture = Fixture { storage: Arc::new(fixture.storage.crash(1)), ..fixture };
    drop(log);
    let log = fixture.open(config.clone());
    append(&log, 60..65);
    log.upload(TIMEOUT).unwrap();
    log.close().unwrap();
    delete(&fixture.store, "manifest");
    for path in fixture.storage.paths().iter().filter(|path| path.parent().is_some_and(|it| it.ends_with("events-0"))) {
        fixture.storage.remove(path).unwrap();
    }
    let log = fixture.open(config);
    log.partition((TOPIC, 0)).unwrap().acknowledge_corruption().unwrap();
    append(&log, 65..66);

    let result = log.attach_store(AttachMode::Write);
    assert!(matches!(result, Err(Error::Tier { problem: TierProblem::Diverged, .. })), "{result:?}");
}

#[test]
fn attach_gives_up_an_evicted_object_that_a_read_has_found_corrupt() {
    let (fixture, log) = uploaded(tiered_topic());
    corrupt(&fixture.store, "0054-");
    log.partition((TOPIC, 0)).unwrap().read(Offset(54), ReadOptions::new()).unwrap_err();
    assert_eq!(attach(&log, AttachMode::Write), (54..60).collect::<Vec<_>>());
    fixture.run(&log, 10);
    assert_eq!(read_all(&log), (0..54).collect::<Vec<_>>());
    assert_eq!(restored(&fixture.store), (0..54).collect::<Vec<_>>());
}

#[test]
fn attach_finds_the_objects_that_an_outdated_manifest_lacks() {
    let (fixture, log) = uploaded(tiered_topic());
    let outdated = contents(&fixture.store, "manifest");
    append(&log, 60..80);
    fixture.run(&log, 5);
    put(&fixture.store, outdated);
    assert_eq!(attach(&log, AttachMode::Write), [0; 0]);
    assert_eq!(restored(&fixture.store), (0..80).collect::<Vec<_>>());
}

#[test]
fn attach_uploads_a_compacted_partition_again() {
    for pattern in ["", "manifest", ".data"] {
        let (fixture, log) = uploaded(keeping_all().cleanup_policy(CleanupPolicy::Compact));
        delete(&fixture.store, pattern);
        assert_eq!(attach(&log, AttachMode::Write), [0; 0]);
        log.upload(TIMEOUT).unwrap();
        assert!(restored(&fixture.store).ends_with(&(50..60).collect::<Vec<_>>()));
    }
}

#[test]
fn attach_recovers_a_partition_that_a_partial_takeover_has_skipped() {
    let (fixture, log) = uploaded(tiered_topic());
    log.close().unwrap();
    delete(&fixture.store, "manifest");
    let (log, _) = fixture.builder("/new").restore_from_store_partially(RestoreMode::TakeOver).unwrap();
    assert_eq!(attach(&log, AttachMode::Write), [0; 0]);
    fixture.run(&log, 10);
    append(&log, 60..62);
    fixture.run(&log, 25);
    assert!(log.background_errors().is_empty(), "{:?}", log.background_errors());
    assert_eq!(restored(&fixture.store), (0..62).collect::<Vec<_>>());
}

#[test]
fn old_directory_can_only_be_attached_to_an_empty_bucket() {
    for pattern in ["nothing", "metadata", "manifest"] {
        let (mut fixture, log) = uploaded(keeping_all());
        let snapshot = fixture.storage.snapshot();
        append(&log, 500..510);
        fixture.run(&log, 5);
        delete(&fixture.store, pattern);
        let before = contents(&fixture.store, "");
        fixture.storage = Arc::new(snapshot);
        let log = fixture.open(keeping_all());
        append(&log, 60..80);
        fixture.run(&log, 5);
        let result = log.attach_store(AttachMode::Write);
        assert!(matches!(result, Err(Error::Tier { problem: TierProblem::Diverged, .. })), "{result:?}");
        assert!(!result.unwrap_err().to_string().contains("attach the store"));
        assert!(contents(&fixture.store, "") == before);

        log.close().unwrap();
        fixture.store = Arc::default();
        let log = fixture.open(keeping_all());
        assert_eq!(attach(&log, AttachMode::Write), [0; 0]);
        append(&log, 80..90);
        log.upload(TIMEOUT).unwrap();
        assert_eq!(restored(&fixture.store), (0..90).collect::<Vec<_>>());
    }
}

#[test]
fn attach_leaves_the_bucket_of_another_log_or_a_successor_alone() {
    let (fixture, log) = uploaded(keeping_all());
    let other = fixture.builder("/other").open().unwrap();
    other.create_topic(TOPIC, tiered_topic()).unwrap();
    fixture.run(&other, 1);
    let result = other.attach_store(AttachMode::Write);
    assert!(matches!(result, Err(Error::Tier { problem: TierProblem::OtherLog, .. })), "{result:?}");

    let _successor = fixture.builder("/new").restore_from_store(RestoreMode::TakeOver).unwrap();
    for pattern in ["nothing", "metadata"] {
        delete(&fixture.store, pattern);
        let result = log.attach_store(AttachMode::Write);
        assert!(matches!(result, Err(Error::Tier { problem: TierProblem::Fenced, .. })), "{result:?}");
    }
}

#[test]
fn loss_that_was_accepted_in_the_wrong_bucket_deletes_nothing_in_the_right_one() {
    let (mut fixture, log) = uploaded(keeping_half());
    log.close().unwrap();
    let right = std::mem::take(&mut fixture.store);
    let log = fixture.open(keeping_half());
    assert_eq!(attach(&log, AttachMode::Write), (0..33).collect::<Vec<_>>());
    log.upload(TIMEOUT).unwrap();
    log.close().unwrap();

    fixture.store = right;
    let log = fixture.open(keeping_half());
    fixture.run(&log, 10);
    assert_eq!(restored(&fixture.store), (0..60).collect::<Vec<_>>());

    assert_eq!(attach(&log, AttachMode::Write), (0..33).collect::<Vec<_>>());
    append(&log, 60..70);
    log.upload(TIMEOUT).unwrap();
    assert_eq!(restored(&fixture.store), (33..70).collect::<Vec<_>>());
}

#[test]
fn attach_gives_up_no_records_that_a_follower_has() {
    let (store, cluster) = uploaded_cluster(keeping_all());
    let follower = cluster.followers(TOPIC, 0)[0];
    cluster.stop(follower);
    cluster.log(0).set_topic_config(TOPIC, keeping_half()).unwrap();
    cluster.run_for(SETTLE);
    delete(&store, ".data");
    cluster.restart(follower);
    cluster.run_for(SETTLE);
    let error = cluster.log(cluster.leader(TOPIC, 0)).attach_store(AttachMode::Write).unwrap_err();
    assert!(error.to_string().contains(&format!("node {follower} still has")), "{error}");

    let log = cluster.log(follower);
    let replicas = [follower, follower % 3 + 1, (follower + 1) % 3 + 1].map(NodeId);
    log.cluster().unwrap().reassign(&ReassignmentPlan::new().assign((TOPIC, 0), replicas)).unwrap();
    log.cluster().unwrap().elect_preferred_leaders().unwrap();
    cluster.run_for(SETTLE);
    assert!(attach(&log, AttachMode::Write).is_empty());
    log.upload(TIMEOUT).unwrap();
    assert_eq!(restored(&store), (0..60).collect::<Vec<_>>());
}

/// Returns a log whose batch at offset 47, the last of an object, is corrupt on the disk.
fn with_corrupt_batch() -> (Fixture, Log) {
    let (fixture, log) = uploaded(keeping_all());
    fixture.storage.flip_bit(format!("/log/events-0/{:020}.log", 44), 3 * 171 + 100, 0).unwrap();
    (fixture, log)
}

#[test]
fn attach_keeps_the_object_of_a_corrupt_local_batch() {
    let (fixture, log) = with_corrupt_batch();
    delete(&fixture.store, "manifest");
    assert!(attach(&log, AttachMode::Write).is_empty());
    assert_eq!(restored(&fixture.store), (0..60).collect::<Vec<_>>());
}

#[test]
fn attach_explains_how_to_pass_a_batch_that_has_no_intact_copy() {
    let (fixture, log) = with_corrupt_batch();
    delete(&fixture.store, "0042-");
    let error = log.attach_store(AttachMode::Write).unwrap_err();
    assert!(error.to_string().contains("verify the partition and acknowledge the corruption"), "{error}");
    let partition = log.partition((TOPIC, 0)).unwrap();
    partition.verify().unwrap();
    partition.acknowledge_corruption().unwrap();
    attach(&log, AttachMode::Write);
    assert_eq!(restored(&fixture.store), (0..47).chain(48..60).collect::<Vec<_>>());
}

#[test]
fn attach_explains_how_to_pass_a_batch_that_is_corrupt_on_every_replica() {
    let (store, cluster) = uploaded_cluster(keeping_all());
    for node in 1..=3 {
        cluster.storage(node).flip_bit(format!("/log/events-0/{:020}.log", 0), 100, 0).unwrap();
    }
    delete(&store, &format!("/{:020}-", 0));
    let leader = || cluster.log(cluster.leader(TOPIC, 0));
    leader().raw_partition(TOPIC, 0).unwrap().verify().unwrap();
    cluster.run_for(SETTLE);
    let error = leader().attach_store(AttachMode::Write).unwrap_err();
    assert!(error.to_string().contains("verify the partition and acknowledge the corruption"), "{error}");

    leader().partition((TOPIC, 0)).unwrap().acknowledge_corruption().unwrap();
    cluster.run_for(SETTLE);
    attach(&leader(), AttachMode::Write);
    assert_eq!(restored(&store), (1..60).collect::<Vec<_>>());
}

#[test]
fn sweep_keeps_an_unlisted_object_whose_replacement_is_damaged() {
    for damage in [delete, corrupt] {
        let (fixture, log) = uploaded(keeping_all());
        let original = contents(&fixture.store, "0012-");
        delete(&fixture.store, "0012-");
        assert!(attach(&log, AttachMode::Write).is_empty());
        log.set_topic_config(TOPIC, tiered_topic()).unwrap();
        fixture.run(&log, 10);
        assert_eq!(local_start(&log), 60);
        log.close().unwrap();

        damage(&fixture.store, "0012-");
        put(&fixture.store, original);
        let log = fixture.open(tiered_topic());
        fixture.run(&log, 10);
        assert!(attach(&log, AttachMode::Write).is_empty());
        fixture.run(&log, 10);
        assert_eq!(read_all(&log), (0..60).collect::<Vec<_>>());
        assert_eq!(fixture.store.keys(), fixture.listing().keys);
    }
}
