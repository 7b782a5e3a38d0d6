//! Creates a standalone log from the objects in a bucket.
//!
//! The bucket's *catalog* lists the topics, and each partition's *manifest* lists its uploaded records. A *takeover*
//! makes the new log the bucket's owner. The other modes, a rehearsal and a read replica, never write to the bucket.
//!
//! 1. The catalog is read. Then the directory is locked and gets the file `restore.taffrail`, which prevents it from
//!    being opened as a log.
//! 2. The metadata log is written from the catalog, and each partition continues at the end of its manifest.
//!    `__consumer_offsets` comes first, so that a running log cannot make it newer than the other partitions.
//! 3. The committed offsets are lowered to the ends of their partitions.
//! 4. Only now that all of this has worked does a takeover fence the old log: it raises the owner epoch in the catalog,
//!    and rewrites every readable manifest, so that the old log's next conditional write fails. If the old log has
//!    changed any of them meanwhile, the restore repeats the steps above.
//! 5. Once everything is durable, `restore.taffrail` is removed.
//!
//! No node runs meanwhile, so no background task sees an incomplete log. A repeated restore starts over. One
//! that refuses the bucket before step 4 removes its files again.

pub(crate) mod follower;
mod groups;
mod partition;
mod source;

use std::sync::Arc;

use self::groups::RestoredManifests;
use self::partition::{Damage, Origin, PartitionRestore};
use self::source::{MAX_ATTEMPTS, NewCatalog, Source, Takeover};
use crate::config::BucketAccess;
use crate::directory::log_dir::RESTORE_MARKER_FILE;
use crate::directory::new_log::{NewLog, TargetListing};
use crate::error::{Error, LogDirProblem, Result, TierProblem};
use crate::ids::DirectoryId;
use crate::metadata::state_machine::{
    BucketIdentity, Command, OFFSETS_TOPIC, TopicImage, check_allowed_topic_name, check_topic_id, is_internal,
};
use crate::node::startup::{NodeOptions, validate_cluster_id};
use crate::partition::Partition;
use crate::runtime::environment::mix_seed;
use crate::runtime::scheduler::Scheduler;
use crate::storage::directory::restrict_as_private;
use crate::tiering::bucket::{Bucket, RestartPoint};
use crate::tiering::format::{CATALOG_KEY, Catalog, CatalogTopic, Manifest, PartitionPrefix};
use crate::tiering::{RestoreMode, RestoreReport, RestoredPartition};
use crate::types::{NodeId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;
use crate::util::trace;

/// The limit for the objects that an error names.
const MAX_NAMED_OBJECTS: usize = 100;

/// What a restore does if an object that it needs is missing or corrupt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnDamage {
    Fail,
    Skip,
}

/// Implements [`LogBuilder::restore_from_store`](crate::LogBuilder::restore_from_store), but leaves the log closed.
pub(crate) fn restore(options: &NodeOptions, mode: RestoreMode, on_damage: OnDamage) -> Result<RestoreReport> {
    let NodeOptions { clock, directory, .. } = options;
    options.validate()?;
    if let Some(id) = &options.cluster_id {
        validate_cluster_id(id)?;
    }
    let Some(store) = options.tier.store.clone() else {
        let detail = "a restore needs the store that holds the log".to_owned();
        return Err(Error::Tier { location: directory.display().to_string(), problem: TierProblem::NoStore, detail });
    };

    // Two restores must get different ids even if the application fixes the seed.
    let seed = mix_seed(options.seed, clock.wall().0.cast_unsigned());
    let env = options.environment(NodeId::default(), None, seed);
    let scheduler = Scheduler::new(Arc::clone(&env), options.background_threads);
    let source = Source { bucket: Bucket::new(store).retrying(), scheduler: &scheduler };
    let report = Restore { options, mode, on_damage, source }.run()?;
    trace::info!(directory, "restored {} partitions in mode {mode:?}", report.partitions.len());
    Ok(report)
}

struct Restore<'a> {
    options: &'a NodeOptions,
    mode: RestoreMode,
    on_damage: OnDamage,
    source: Source<'a>,
}

/// Describes a directory that has been filled.
#[derive(Default)]
struct Contents {
    report: RestoreReport,
    /// For each partition that was restored from a manifest, that manifest and the state at its end.
    points: Vec<RestartPoint>,
    damage: Damage,
}

impl Contents {
    /// Adds a partition that is not part of `__consumer_offsets`, and returns its manifest. A partition that has none
    /// gets a manifest without objects, which gives only its end.
    fn add_partition(&mut self, name: &TopicPartition, origin: Origin) -> Arc<Manifest> {
        let manifest = if let Some(point) = &origin.point {
            let offsets = point.manifest.log_start..point.manifest.end;
            self.report.partitions.push(RestoredPartition { partition: name.clone(), offsets });
            Arc::clone(&point.manifest)
        } else {
            Arc::new(Manifest { end: origin.end, ..Manifest::default() })
        };
        self.add(origin);
        manifest
    }

    fn add(&mut self, origin: Origin) {
        self.points.extend(origin.point);
        self.damage.needed.extend(origin.damage.needed);
        self.damage.others.extend(origin.damage.others);
    }
}

impl Restore<'_> {
    fn run(&self) -> Result<RestoreReport> {
        let before = TargetListing::read(&*self.options.storage, &self.options.directory)?;
        for _ in 0..MAX_ATTEMPTS {
            let catalog = self.source.new_catalog(self.mode)?;
            let prepared = self.prepare(&catalog);
            if prepared.as_ref().is_err_and(is_refusal) {
                before.undo_restore(RESTORE_MARKER_FILE);
            }
            let Some((mut target, mut contents)) = prepared? else { continue };
            if self.mode == RestoreMode::TakeOver {
                match self.source.take_over(&catalog, &contents.points)? {
                    Takeover::Complete => {}
                    Takeover::CatalogChanged => continue,
                    // The old log is fenced now, so the manifests cannot change again.
                    Takeover::ManifestsChanged => {
                        drop(target);
                        target = self.empty_directory()?;
                        contents = self.fill(&target, &catalog.value)?;
                        self.check_damage(&contents.damage)?;
                    }
                }
            }
            target.finish()?;
            let unreadable_objects = [contents.damage.needed, contents.damage.others].concat();
            return Ok(RestoreReport { unreadable_objects, ..contents.report });
        }
        Err(self.source.keeps_changing(CATALOG_KEY))
    }

    /// Fills the directory, and runs every check that can refuse the bucket. Returns `None` if `catalog` is outdated.
    fn prepare(&self, catalog: &NewCatalog) -> Result<Option<(NewLog, Contents)>> {
        let target = self.empty_directory()?;
        let contents = self.fill(&target, &catalog.value)?;
        // Start over if the old log has changed its topics meanwhile. The objects of a deleted topic would look like
        // damage. A new topic may have records that a group produced before its restored commit, and that it would not
        // produce again.
        if self.source.is_outdated(catalog)? {
            return Ok(None);
        }
        self.check_damage(&contents.damage)?;
        if self.mode == RestoreMode::TakeOver {
            self.source.bucket.probe_conditions(self.source.scheduler.env().next_seed())?;
        }
        Ok(Some((target, contents)))
    }

    fn empty_directory(&self) -> Result<NewLog> {
        let NodeOptions { storage, clock, directory, .. } = self.options;
        let target =
            NewLog::begin(storage, clock, directory, RESTORE_MARKER_FILE, LogDirProblem::InvalidRestoreTarget)?;
        // It is unknown who may read the store. A volume with fixed permissions must not prevent a recovery.
        if let Err(error) = restrict_as_private(&**storage, directory) {
            trace::warn!(directory, error = &error, "other users may be able to read the restored log");
        }
        Ok(target)
    }

    fn check_damage(&self, damage: &Damage) -> Result<()> {
        if self.on_damage == OnDamage::Skip {
            return Ok(());
        }
        let Some(first) = damage.needed.first() else { return Ok(()) };
        let objects = damage.needed.iter().chain(&damage.others);
        let mut names: Vec<_> = objects.take(MAX_NAMED_OBJECTS).map(ToString::to_string).collect();
        let omitted = damage.needed.len() + damage.others.len() - names.len();
        if omitted > 0 {
            names.push(format!("and {omitted} more, which a partial rehearsal lists"));
        }
        let detail = format!(
            "only a partial restore (`restore_from_store_partially`, or `--partial`) is possible, because {}",
            names.join(", ")
        );
        Err(self.source.bucket.raise(&first.key, first.problem, detail))
    }

    /// Writes the metadata log and the partitions. Does not change the bucket.
    fn fill(&self, target: &NewLog, catalog: &Catalog) -> Result<Contents> {
        let scheduler = self.source.scheduler;
        let env = scheduler.env();
        let cluster_id = self.options.cluster_id.clone().unwrap_or_else(|| env.new_topic_id().to_string());
        let directory_id = DirectoryId(env.new_uuid());
        let image = target.write_metadata(&cluster_id, directory_id, metadata_commands(catalog, self.mode))?;
        let mut contents = Contents::default();
        contents.report.owner_epoch = catalog.owner_epoch;
        for topic in &catalog.topics {
            if topic.tier.is_none() && !is_internal(&topic.name) {
                contents.report.untiered_topics.push(topic.name.clone());
            }
        }

        let partitions = image.topics().flat_map(|topic| (0..topic.config.partitions).map(move |index| (topic, index)));
        let (offsets_topic, others): (Vec<_>, Vec<_>) = partitions.partition(|(topic, _)| topic.name == OFFSETS_TOPIC);
        // Restore `__consumer_offsets` first. Its partitions stay open, because their commits are lowered below.
        let group_partitions = try_in_parallel(scheduler, &offsets_topic, |&(topic, index)| {
            self.restore_partition(target, catalog, topic, index)
        })?;
        let origins = try_in_parallel(scheduler, &others, |&(topic, index)| {
            let (partition, origin) = self.restore_partition(target, catalog, topic, index)?;
            NewLog::close_partition(&partition)?;
            Ok(origin)
        })?;

        let mut restored = RestoredManifests::new();
        for ((topic, index), origin) in others.into_iter().zip(origins) {
            let name = TopicPartition::from((topic.name.as_str(), index));
            let manifest = contents.add_partition(&name, origin);
            restored.insert(name, (topic.id, manifest));
        }
        // Lower each committed offset that is beyond the restored end of its partition.
        let lowered = try_in_parallel(scheduler, &group_partitions, |(partition, _)| {
            let lowered = groups::prepare_groups(partition, &restored, self.options.clock.wall())?;
            NewLog::close_partition(partition)?;
            Ok(lowered)
        })?;
        contents.report.lowered_offsets = lowered.concat();
        for (_, origin) in group_partitions {
            contents.add(origin);
        }
        contents.report.may_skip_input = contents.points.iter().any(|point| point.manifest.may_be_ahead_of_output);
        Ok(contents)
    }

    /// Creates a partition, and makes it ready for appends unless the log is a read replica.
    fn restore_partition(
        &self,
        target: &NewLog,
        catalog: &Catalog,
        topic: &TopicImage,
        index: u32,
    ) -> Result<(Partition, Origin)> {
        let mut config = topic.config.partition_config();
        config.tier = topic.tiering();
        if let Some(quota) = &self.options.disk_quota {
            quota.limit_segment_bytes(&mut config, topic.config.partitions);
        }
        let name = TopicPartition::from((topic.name.as_str(), index));
        let partition = target.open_partition(&name, topic.id, config)?;
        let mut origin = Origin::default();
        if let Some(tier) = topic.tier {
            let prefix = PartitionPrefix { tier, partition: index };
            origin = PartitionRestore { source: &self.source, mode: self.mode, prefix, partition: &partition }.run()?;
        }
        if self.mode != RestoreMode::ReadReplica {
            match &origin.point {
                Some(point) => partition.restore().end_uploaded_transactions(point, catalog.first_leader_epoch)?,
                None => partition.begin_leader_epoch(catalog.first_leader_epoch)?,
            }
        }
        Ok((partition, origin))
    }
}

/// Returns whether `error` rejects the bucket itself, so that repeating the restore would not help.
fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Tier { problem, .. } if *problem != TierProblem::Unavailable)
}

fn metadata_commands(catalog: &Catalog, mode: RestoreMode) -> Vec<Command> {
    let access = match mode {
        RestoreMode::TakeOver => BucketAccess::Owner,
        RestoreMode::Rehearsal => BucketAccess::Rehearsal,
        RestoreMode::ReadReplica => BucketAccess::ReadReplica,
    };
    let identity =
        BucketIdentity { log_id: catalog.log_id, owner_epoch: catalog.owner_epoch, access, is_published: true };
    let min_producer_id = catalog.next_producer_id;
    let skip_ahead = match mode {
        // A read replica follows the original's history.
        RestoreMode::ReadReplica => Command::AllocateProducerIds { min_id: min_producer_id },
        RestoreMode::TakeOver | RestoreMode::Rehearsal => {
            Command::FinishRestore { first_leader_epoch: catalog.first_leader_epoch, min_producer_id }
        }
    };
    let mut commands = vec![Command::AttachBucket { identity }, skip_ahead];
    for topic in &catalog.topics {
        if mode != RestoreMode::ReadReplica || is_followed(topic) {
            commands.push(Command::RestoreTopic(Box::new(topic.clone())));
        }
    }
    commands
}

/// Returns whether a read replica has the topic.
fn is_followed(topic: &CatalogTopic) -> bool {
    topic.tier.is_some() && !is_internal(&topic.name)
}

/// Checks that a log can have the topics of `catalog`. Their names become paths, and come from outside this log.
fn check_topics(bucket: &Bucket, catalog: &Catalog) -> Result<()> {
    let mut names = SortedSet::new();
    let mut ids = SortedSet::new();
    let mut tiers: SortedSet<_> = catalog.deleted.iter().map(|tier| tier.id).collect();
    for topic in &catalog.topics {
        let invalid = |reason: &str| {
            bucket.raise(CATALOG_KEY, TierProblem::Corrupt, format!("topic {:?} is invalid: {reason}", topic.name))
        };
        check_allowed_topic_name(&topic.name).map_err(invalid)?;
        check_topic_id(topic.id).map_err(invalid)?;
        let has_own_name = names.insert(topic.name.as_str());
        let has_own_id = ids.insert(topic.id);
        let has_own_tier = match topic.tier {
            Some(tier) => tiers.insert(tier),
            None => true,
        };
        if !(has_own_name && has_own_id && has_own_tier) {
            return Err(invalid("its name, id or tier id is listed twice"));
        }
    }
    Ok(())
}

/// Like [`Scheduler::parallel_map`], but skips the remaining items after an error instead of retrying each.
fn try_in_parallel<T: Sync, R: Send>(
    scheduler: &Scheduler,
    items: &[T],
    operation: impl Fn(&T) -> Result<R> + Sync,
) -> Result<Vec<R>> {
    let failure: Mutex<Option<Error>> = Mutex::new(None);
    let results = scheduler.parallel_map(items, |item| {
        if let Some(error) = &*failure.lock() {
            return Err(error.clone());
        }
        let result = operation(item);
        if let Err(error) = &result {
            *failure.lock() = Some(error.clone());
        }
        result
    });
    results.into_iter().collect()
}
