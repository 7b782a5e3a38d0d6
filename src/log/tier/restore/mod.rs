//! Creates a standalone log from the objects in a bucket.
//!
//! 1. The directory is locked and gets the file `restore.taffrail`, which prevents it from being opened as a log.
//! 2. The catalog and the manifests are read and checked.
//! 3. A takeover raises the generation in the catalog, and claims every manifest. This fences the old log.
//! 4. The metadata log is written, and each partition continues at the end of its manifest.
//! 5. `__consumer_offsets` is restored last, because its offsets must not point beyond the other partitions.
//! 6. Once everything is durable, `restore.taffrail` is removed.
//!
//! No node runs meanwhile, so no background task sees an incomplete log. A repeated restore starts over.

pub(crate) mod follower;
mod groups;
mod source;

use std::sync::Arc;

use self::groups::RestoredManifests;
use self::source::{Contents, Source};
use crate::config::BucketAccess;
use crate::error::{Error, LogDirProblem, Result, TierProblem};
use crate::log::group::state_machine::OFFSETS_TOPIC;
use crate::log::manager::log_dir::RESTORE_MARKER_FILE;
use crate::log::manager::new_log::NewLog;
use crate::log::metadata::state_machine::{
    BucketIdentity, Command, MetadataImage, TopicImage, check_allowed_topic_name, check_topic_id, is_internal,
};
use crate::log::runtime::environment::mix_seed;
use crate::log::runtime::scheduler::Scheduler;
use crate::log::startup::{NodeOptions, validate_cluster_id};
use crate::partition::Partition;
use crate::tiering::bucket::{Bucket, RestartPoint};
use crate::tiering::format::{CATALOG_KEY, Catalog, CatalogTopic, Manifest, PartitionPrefix};
use crate::tiering::{LoweredOffset, RestoreMode, RestoreReport, RestoredPartition};
use crate::types::{NodeId, TopicPartition};
use crate::util::collections::SortedSet;
use crate::util::sync::Mutex;
use crate::util::trace;

/// Implements [`LogBuilder::restore`](crate::LogBuilder::restore), but leaves the log closed.
pub(super) fn restore(options: &NodeOptions, mode: RestoreMode) -> Result<RestoreReport> {
    let NodeOptions { storage, clock, directory, .. } = options;
    options.validate()?;
    if let Some(id) = &options.cluster_id {
        validate_cluster_id(id)?;
    }
    let Some(store) = options.tier.store.clone() else {
        let detail = "a restore needs the store that holds the log".to_owned();
        return Err(Error::Tier { location: directory.display().to_string(), problem: TierProblem::NoStore, detail });
    };
    let target = NewLog::begin(storage, clock, directory, RESTORE_MARKER_FILE, LogDirProblem::InvalidRestoreTarget)?;

    // Two restores must get different ids even if the application fixes the seed.
    let seed = mix_seed(options.seed, clock.wall().0.cast_unsigned());
    let env = options.environment(NodeId::default(), None, seed);
    let scheduler = Scheduler::new(Arc::clone(&env), options.background_threads);
    let source = Source { bucket: Bucket::new(store).retrying(), scheduler: &scheduler };
    let contents = if mode == RestoreMode::TakeOver { source.take_over()? } else { source.read()? };

    let cluster_id = options.cluster_id.clone().unwrap_or_else(|| env.new_topic_id().to_string());
    let commands = metadata_commands(&contents.catalog, mode);
    let image = target.write_metadata(&cluster_id, env.new_topic_id(), commands)?;
    let restore = Restore { options, mode, source, contents, target: &target, image: &image };
    let report = restore.restore_partitions()?;
    target.finish()?;
    trace::info(directory, || format!("restored {} partitions in mode {mode:?}", report.partitions.len()));
    Ok(report)
}

/// A restore whose metadata log has been written.
struct Restore<'a> {
    options: &'a NodeOptions,
    mode: RestoreMode,
    source: Source<'a>,
    contents: Contents,
    target: &'a NewLog,
    image: &'a MetadataImage,
}

impl Restore<'_> {
    fn restore_partitions(&self) -> Result<RestoreReport> {
        let catalog = &self.contents.catalog;
        let mut report = RestoreReport { generation: catalog.generation, ..RestoreReport::default() };
        for topic in &catalog.topics {
            if topic.tier.is_none() && !is_internal(&topic.name) {
                report.untiered_topics.push(topic.name.clone());
            }
        }

        let mut partitions = Vec::new();
        for topic in self.image.topics().filter(|topic| topic.name != OFFSETS_TOPIC) {
            for index in 0..topic.config.partitions {
                partitions.push((topic, index));
            }
        }
        let manifests = try_in_parallel(self.source.scheduler, &partitions, |&(topic, index)| {
            let (partition, manifest) = self.restore_partition(topic, index)?;
            NewLog::close_partition(&partition)?;
            Ok(manifest)
        })?;

        let mut restored = RestoredManifests::new();
        for ((topic, index), manifest) in partitions.into_iter().zip(manifests) {
            let name = TopicPartition::from((topic.name.as_str(), index));
            if topic.tier.is_some() {
                let offsets = manifest.log_start..manifest.end;
                report.partitions.push(RestoredPartition { partition: name.clone(), offsets });
            }
            restored.insert(name, (topic.id, manifest));
        }
        report.lowered_offsets = self.restore_groups(&restored)?;
        Ok(report)
    }

    fn restore_groups(&self, restored: &RestoredManifests) -> Result<Vec<LoweredOffset>> {
        let Some(topic) = self.image.topic(OFFSETS_TOPIC) else { return Ok(Vec::new()) };
        let indexes: Vec<u32> = (0..topic.config.partitions).collect();
        let lowered = try_in_parallel(self.source.scheduler, &indexes, |&index| {
            let (partition, _) = self.restore_partition(topic, index)?;
            let lowered = groups::prepare_groups(&partition, restored, self.options.clock.wall())?;
            NewLog::close_partition(&partition)?;
            Ok(lowered)
        })?;
        Ok(lowered.concat())
    }

    /// Creates a partition, and returns it with the manifest that it continues. That is empty without a tier.
    fn restore_partition(&self, topic: &TopicImage, index: u32) -> Result<(Partition, Arc<Manifest>)> {
        let mut config = topic.config.partition_config();
        config.tier = topic.tiering();
        if let Some(quota) = &self.options.disk_quota {
            quota.limit_segment_bytes(&mut config, topic.config.partitions);
        }
        let name = TopicPartition::from((topic.name.as_str(), index));
        let partition = self.target.open_partition(&name, topic.id, config)?;
        let Some(tier) = topic.tier else {
            partition.begin_leader_epoch(self.contents.catalog.first_leader_epoch)?;
            return Ok((partition, Arc::default()));
        };
        let prefix = PartitionPrefix { tier, partition: index };
        let manifest = self.contents.manifests.get(&prefix).cloned().unwrap_or_default();
        if self.mode == RestoreMode::ReadReplica {
            partition.follow_manifest(prefix, &manifest)?;
            return Ok((partition, manifest));
        }
        let manifest =
            self.source.with_restart_point(prefix, manifest, &|point| self.continue_at(&partition, point))?;
        Ok((partition, manifest))
    }

    /// Makes `partition` ready for appends at the end of `point`.
    fn continue_at(&self, partition: &Partition, point: &RestartPoint) -> Result<()> {
        if point.manifest.objects.is_empty() || !partition.config().cleanup_policy.compacts() {
            partition.restart_from_tier(point)?;
        } else {
            partition.download_from_tier(&self.source.bucket, point)?;
        }
        partition.end_uploaded_transactions(point, self.contents.catalog.first_leader_epoch)
    }
}

fn metadata_commands(catalog: &Catalog, mode: RestoreMode) -> Vec<Command> {
    let access = match mode {
        RestoreMode::TakeOver => BucketAccess::Owner,
        RestoreMode::Rehearsal => BucketAccess::Rehearsal,
        RestoreMode::ReadReplica => BucketAccess::ReadReplica,
    };
    let identity =
        BucketIdentity { log_id: catalog.log_id, generation: catalog.generation, access, is_published: true };
    let mut commands =
        vec![Command::AttachBucket { identity }, Command::AllocateProducerIds { min_id: catalog.next_producer_id }];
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
            bucket.error(CATALOG_KEY, TierProblem::Corrupt, format!("topic {:?} is invalid: {reason}", topic.name))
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
