//! The checks after recovery: everything is uploaded, no object is orphaned, and the bucket alone restores the log.

use std::time::Duration;

use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::RestoreMode;
use taffrail::{Error, Log, Offset};

use super::model::Store;
use crate::admin::TEMPORARY;
use crate::groups::{GROUP, committed_offsets, final_offsets};
use crate::plan::{CLEANED, PartitionId, USER_PARTITIONS, millis};
use crate::support::cluster::TestCluster;
use crate::world::World;

/// The longest backoff after a store error is five seconds, and a leader may have to wait for the controller's.
const TIME_LIMIT: Duration = Duration::from_secs(15);
/// The time between two sweeps.
pub(super) const DAY: Duration = Duration::from_secs(24 * 60 * 60);

pub(crate) fn check(world: &World) {
    if world.plan.tier.is_none() {
        return;
    }
    let group_offsets = final_offsets(world, GROUP);
    upload_everything(world);
    if passes_for_old_cluster(world) {
        world.count("clusters that pass for old copies");
        check_bucket_stays_unchanged(world);
        return;
    }
    // A partition may have changed its leader between the uploads.
    run_while(world, || find_incomplete_manifest(world));
    let find_orphan = || {
        let orphans = world.model.lock().tier().store.checker.orphans();
        let orphan = orphans.into_iter().find(|key| !is_reported_as_kept(world, key))?;
        Some(format!("{orphan} is orphaned"))
    };
    if find_orphan().is_some() {
        world.count("runs that need the daily sweep");
        world.cluster.clock().advance(DAY);
        let remaining = run_until_resolved(world, find_orphan);
        if remaining.is_some() {
            // A sweep that was under way during that jump of the clock has an older listing.
            world.cluster.clock().advance(DAY);
        }
        run_while(world, find_orphan);
    }
    check_restore(world, &group_offsets);
}

/// Returns whether a node reports that it keeps the tier of `key`, which contradicted a topic that is deleted by now.
fn is_reported_as_kept(world: &World, key: &str) -> bool {
    let tier = key.split_inclusive('/').next().unwrap();
    let mut errors = world.plan.nodes().flat_map(|node| world.cluster.log(node).background_errors());
    errors.any(|error| error.to_string().contains(&format!("{tier}: these objects contradicted their topic")))
}

fn upload_everything(world: &World) {
    for node in world.plan.nodes() {
        run_while(world, || {
            let error = world.cluster.log(node).upload(millis(500)).err()?;
            // No invariant keeps the faults within what this topic tolerates, so its leader can be an old copy.
            // The committed offsets wait for that leader's uploads, even if it is on another node.
            let mut errors = vec![error.clone()];
            errors.extend(world.plan.nodes().flat_map(|node| world.cluster.log(node).background_errors()));
            let contradiction = format!("contradicts the log of {TEMPORARY}");
            let is_old_copy = errors.iter().any(|error| error.to_string().contains(&contradiction));
            if is_old_copy {
                let deleted = world.cluster.log(node).delete_topic(TEMPORARY);
                assert!(matches!(deleted, Ok(()) | Err(taffrail::Error::UnknownTopic { .. })), "{deleted:?}");
            }
            if passes_for_old_cluster(world) {
                return None;
            }
            Some(format!("node {node} fails to upload: {error}"))
        });
    }
    world.model.lock().check();
}

/// Returns whether all uploads have stopped because an old disk led [`TEMPORARY`]. A controller that has just started
/// cannot tell that from a whole cluster of old disks.
fn passes_for_old_cluster(world: &World) -> bool {
    let errors: Vec<_> = world.plan.nodes().flat_map(|node| world.cluster.log(node).background_errors()).collect();
    let model = &mut *world.model.lock();
    if !model.has_had_rollback {
        return false;
    }
    let manifests = &model.tier().store.checker.listing().partitions;
    errors.iter().any(|error| {
        let Error::Tier { location, detail, .. } = error else { return false };
        let listed = manifests.iter().find(|listed| location.ends_with(&listed.key));
        let is_temporary = listed.is_some_and(|listed| listed.name.topic == TEMPORARY);
        is_temporary && detail.contains("changes nothing in the bucket")
    })
}

fn check_bucket_stays_unchanged(world: &World) {
    let sequences_after = |duration| -> Vec<u64> {
        world.cluster.run_for(duration);
        let model = &mut *world.model.lock();
        model.check();
        model.tier().store.checker.listing().partitions.iter().map(|listed| listed.sequence).collect()
    };
    let before = sequences_after(millis(1_000));
    assert_eq!(sequences_after(TIME_LIMIT), before, "a cluster that may be an old copy changes a manifest");
    restore(&world.cluster, &world.model.lock().tier().store);
}

fn find_incomplete_manifest(world: &World) -> Option<String> {
    let model = &mut *world.model.lock();
    for id in USER_PARTITIONS {
        let partition = &model.partitions[&id];
        let is_tiered = partition.replicas.values().any(|replica| replica.partition.tiered_offset().is_some());
        let expected = if is_tiered || id.0 != CLEANED { Some(partition.log.end()) } else { None };
        let tiered = model.tier().store.manifest(id).map(|manifest| manifest.offsets.end);
        if tiered != expected {
            return Some(format!("{id:?} is uploaded up to {tiered:?}, not {expected:?}"));
        }
    }
    None
}

/// Runs the cluster for as long as `find_problem` finds one.
fn run_while(world: &World, find_problem: impl Fn() -> Option<String>) {
    if let Some(problem) = run_until_resolved(world, find_problem) {
        let errors: Vec<_> = world.plan.nodes().map(|node| world.cluster.log(node).background_errors()).collect();
        panic!("liveness: {problem}; the nodes report {errors:?}");
    }
}

/// Returns the problem that remains at the time limit, if any.
fn run_until_resolved(world: &World, find_problem: impl Fn() -> Option<String>) -> Option<String> {
    let deadline = world.cluster.now().after(TIME_LIMIT);
    loop {
        let problem = find_problem()?;
        if world.cluster.now() >= deadline {
            return Some(problem);
        }
        world.cluster.run_for(millis(50));
        world.model.lock().check();
    }
}

fn check_restore(world: &World, group_offsets: &[(PartitionId, Offset); 2]) {
    let model = &mut *world.model.lock();
    let log = restore(&world.cluster, &model.tier().store);
    model.trace.count("restores");
    for id in USER_PARTITIONS {
        let Some(manifest) = model.tier().store.manifest(id) else { continue };
        let uploaded = manifest.offsets.clone();
        let restored = log.raw_partition(id.0, id.1).unwrap();
        assert_eq!(restored.log_start_offset()..restored.log_end_offset(), uploaded, "the restored offsets of {id:?}");
        let partition = model.partitions.get_mut(&id).unwrap();
        partition.check_copy(format_args!("after a restore"), &restored, &mut model.history, &mut model.trace);
    }
    assert_eq!(&committed_offsets(&log, GROUP), group_offsets, "the restored offsets of the group");
}

pub(super) fn restore(cluster: &TestCluster, store: &Store) -> Log {
    let builder = Log::builder("/restored")
        .storage(MemoryStorage::new(0).shared())
        .clock(cluster.clock())
        .object_store(store.bucket.store())
        .disk_reserve_bytes(0)
        .background_threads(false)
        .seed(0);
    let (log, _report) = builder.restore_from_store(RestoreMode::TakeOver).unwrap();
    log
}
