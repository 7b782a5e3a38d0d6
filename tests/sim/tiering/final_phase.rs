//! The end of a tiered run. Everything must reach the bucket, a restore must match the log, and no orphan may remain.
//! A second log then competes for the bucket: a restore that has taken it over, or a copy of the directory.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::error::TierProblem;
use taffrail::testkit::LogTestExt as _;
use taffrail::tiering::RestoreMode;
use taffrail::{Error, Log, Partition, Record, TopicPartition};

use super::restores::{Contents, KeyValue, OFFSETS_TOPIC};
use super::run_until_idle;
use crate::world::World;

/// An uploader that has work changes the bucket within this time, even under the rate limit.
const ROUND: Duration = Duration::from_secs(3);
/// Under the rate limit, each step of the clock may let only one small object pass.
const MAX_ROUNDS: u32 = 1_000;
const MAX_REPLICA_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// A little more than the interval of the sweeps.
const DAY: Duration = Duration::from_secs(25 * 3_600);

/// One of two logs that use the same bucket, and the records that it has held.
struct Rival {
    name: &'static str,
    log: Log,
    contents: BTreeMap<TopicPartition, Contents>,
}

impl World {
    pub(crate) fn run_final_tier_phase(&mut self) {
        if self.tier.is_none() {
            return;
        }
        self.storage.set_capacity(None);
        self.await_uploads();
        if self.tier().model.listing().keys.is_empty() {
            // No topic was ever tiered.
            return;
        }
        self.check_read_replica();
        self.check_old_directory();
        let log = self.log().clone();
        let mode = self.tier().rng.pick(&[RestoreMode::Rehearsal, RestoreMode::TakeOver]);
        let restored = self.restore(mode);
        self.check_records_of(&restored);
        self.check_metadata_of(&restored);
        if mode == RestoreMode::TakeOver {
            self.check_takeover(&restored);
            self.check_no_orphans(&restored);
        } else {
            self.check_no_orphans(&log);
            if self.tier().rng.one_in(2) {
                self.compete_with_copy();
            }
        }
    }

    /// Checks that the manifests catch up with the log within a bounded time.
    pub(crate) fn await_uploads(&mut self) {
        if self.tier.is_none() {
            return;
        }
        let log = self.log().clone();
        let store = self.tier().bucket.store();
        for _ in 0..MAX_ROUNDS {
            let change_count = store.change_count();
            self.run_for(&log, ROUND);
            self.upload_now(&log);
            self.check_invariants();
            // A compacted partition may be in the middle of a new upload, which suspends its compaction.
            if store.change_count() == change_count && self.lagging_manifests().is_empty() {
                return;
            }
        }
        panic!("{:?} were not uploaded: {:?}", self.lagging_manifests(), log.background_errors());
    }

    fn lagging_manifests(&mut self) -> Vec<String> {
        let mut lagging = Vec::new();
        let mut has_tiered_topic = false;
        for name in self.topic_names().iter().chain(&[OFFSETS_TOPIC]) {
            let Some(topic) = self.describe_topic(name) else { continue };
            let is_tiered = topic.config.get_remote_storage() || (*name == OFFSETS_TOPIC && has_tiered_topic);
            if !is_tiered {
                continue;
            }
            has_tiered_topic = true;
            let stops_copying = topic.config.settings().contains(&("remote.log.copy.disable", "true".to_owned()));
            for index in 0..topic.config.get_partitions() {
                let partition = self.log().raw_partition(name, index).unwrap();
                let is_current = self.tier().model.manifest((topic.id, index)).is_some_and(|manifest| {
                    let has_all_records = manifest.offsets.end == partition.log_end_offset();
                    manifest.offsets.start == partition.log_start_offset() && (has_all_records || stops_copying)
                });
                if !is_current && !is_corrupt(&partition) {
                    lagging.push(partition.name().to_string());
                }
            }
        }
        lagging
    }

    fn run_for(&mut self, log: &Log, duration: Duration) {
        self.advance_clock(duration);
        run_until_idle(log, &self.clock);
    }

    fn upload_now(&mut self, log: &Log) {
        let result = log.upload(Duration::ZERO);
        self.trace.log(format_args!("starts uploads: {result:?}"));
        run_until_idle(log, &self.clock);
    }

    fn check_read_replica(&mut self) {
        if self.tier().read_replica.is_none() {
            self.start_read_replica();
            return;
        }
        self.advance_clock(MAX_REPLICA_POLL_INTERVAL);
        self.run_read_replica();
        let replica = self.tier().read_replica.take().unwrap();
        self.check_records_of(&replica);
        self.trace.count("read replicas that followed");
        self.await_uploads();
    }

    /// Runs a copy of the directory that lacks uploaded records and changes to the topics. It must write nothing.
    fn check_old_directory(&mut self) {
        let Some(storage) = self.tier().old_directory.take() else { return };
        self.trace.log("opens an old copy of the directory");
        self.trace.count("rolled-back directories");
        let listing = self.tier().model.listing().clone();
        let old = self.other_log(&storage).open().expect("failed to open the old directory");
        self.upload_now(&old);
        self.run_for(&old, Duration::from_secs(1));
        self.check_bucket();
        assert_eq!(*self.tier().model.listing(), listing, "a rolled-back directory changed the bucket");
    }

    /// Checks that the log can no longer change the manifests, and that the restored log can.
    fn check_takeover(&mut self, restored: &Log) {
        self.trace.count("takeovers");
        self.check_bucket();
        let manifests = self.tier().model.listing().partitions.clone();
        let mut fenced = self.rival("fenced", self.log().clone());
        self.append_and_upload(&mut fenced);
        let name = self.random_topic_name();
        fenced.log.delete_topic(name).unwrap();
        self.upload_now(&fenced.log);
        self.check_bucket();
        assert_eq!(self.tier().model.listing().partitions, manifests, "a fenced log changed the manifests");

        let mut owner = self.rival("restored", restored.clone());
        for _ in 0..2 {
            self.append_and_upload(&mut owner);
        }
        self.check_own_records(&owner);
        let errors = restored.background_errors();
        assert!(errors.is_empty(), "the restored log reports {errors:?}");
    }

    /// Runs a recent copy of the directory beside the log. Either can win a manifest, but their records must not mix.
    fn compete_with_copy(&mut self) {
        self.trace.count("competing copies");
        let storage = self.storage.snapshot();
        let copy = self.other_log(&storage).open().expect("failed to open the copy");
        let mut rivals = [self.rival("original", self.log().clone()), self.rival("copy", copy)];
        self.tier().bucket.set_fault_rate(8);
        for _ in 0..6 {
            let index = self.tier().rng.index(rivals.len());
            self.append_and_upload(&mut rivals[index]);
            self.tier().bucket.complete_late_request();
        }
        for rival in &rivals {
            self.check_own_records(rival);
        }
    }

    fn rival(&mut self, name: &'static str, log: Log) -> Rival {
        let mut contents = BTreeMap::new();
        for manifest in self.user_manifests() {
            let partition = log.raw_partition(&manifest.name.topic, manifest.name.partition).unwrap();
            if !is_corrupt(&partition) {
                contents.insert(manifest.name, self.retained_contents(&partition));
            }
        }
        Rival { name, log, contents }
    }

    fn append_and_upload(&mut self, rival: &mut Rival) {
        let producer = rival.log.producer().open().unwrap();
        for (partition, contents) in &mut rival.contents {
            if self.tier().rng.one_in(3) {
                continue;
            }
            let record = Record::new(rival.name).key("rival").partition(partition.partition);
            let offset = match producer.send(&partition.topic, record).and_then(taffrail::Delivery::wait) {
                Err(Error::Tier { problem: TierProblem::Diverged, .. })
                    if matches!(rival.name, "original" | "copy") =>
                {
                    continue;
                }
                sent => sent.unwrap().offset,
            };
            self.trace.log(format_args!("the {} log appends to {partition} at {offset}", rival.name));
            contents.insert(offset, KeyValue { key: Some("rival".to_owned()), value: Some(rival.name.to_owned()) });
        }
        self.upload_now(&rival.log);
        self.run_for(&rival.log, Duration::from_secs(1));
        self.check_bucket();
    }

    fn check_own_records(&self, rival: &Rival) {
        for (name, contents) in &rival.contents {
            let partition = rival.log.raw_partition(&name.topic, name.partition).unwrap();
            let actual = self.retained_contents(&partition);
            let mut expected = contents.clone().split_off(&partition.log_start_offset());
            if partition.config().get_cleanup_policy().compacts() {
                expected.retain(|offset, _| actual.contains_key(offset));
            }
            assert_eq!(actual, expected, "the records of {name} have changed in the {} log", rival.name);
        }
    }

    fn retained_contents(&self, partition: &Partition) -> Contents {
        loop {
            let start = partition.log_start_offset();
            match self.contents(partition, start..partition.last_stable_offset()) {
                // The read has found that the other log's retention has deleted the records.
                Err(Error::OffsetOutOfRange { .. }) if partition.log_start_offset() > start => {}
                result => return result.unwrap(),
            }
        }
    }

    /// Lets the last late requests arrive, and checks that the sweeps of `owner` leave only listed objects.
    fn check_no_orphans(&mut self, owner: &Log) {
        self.tier().bucket.stop_faults();
        // A deleted tier is forgotten a day after the sweep that has emptied it.
        for _ in 0..2 {
            self.run_for(owner, DAY);
        }
        // The jumps make records expire and compact, so further commits follow.
        for _ in 0..MAX_ROUNDS {
            self.run_for(owner, ROUND);
            self.check_bucket();
            if self.tier().model.checker.orphans().is_empty() {
                assert_eq!(self.tier().model.listing().deleted_tiers, 0, "deleted tiers are still being swept");
                return;
            }
            self.resume_blocked_uploads(owner);
            self.resume_disabled_uploads(owner);
        }
        panic!("{:?} are orphans: {:?}", self.tier().model.checker.orphans(), owner.background_errors());
    }

    /// A topic also keeps its unlisted objects while its copying is disabled.
    fn resume_disabled_uploads(&mut self, owner: &Log) {
        for name in self.topic_names() {
            let Ok(topic) = owner.describe_topic(name) else { continue };
            let config = topic.config.clone().set("remote.log.copy.disable", "false").unwrap();
            if config.to_description() != topic.config {
                owner.set_topic_config(name, config).unwrap();
                self.trace.log(format_args!("enables the copying of {name}"));
            }
        }
    }

    /// Acknowledges the corruption that `owner` reports as blocking an upload. Until then, the log keeps the unlisted
    /// objects, which may be the last intact copy.
    fn resume_blocked_uploads(&mut self, owner: &Log) {
        for error in owner.background_errors() {
            let taffrail::Error::Corrupt { path, .. } = &error else { continue };
            if !error.to_string().contains("to resume the uploads") {
                continue;
            }
            let directory = path.parent().unwrap().file_name().unwrap().to_str().unwrap();
            let (topic, index) = directory.rsplit_once('-').unwrap();
            let partition = owner.raw_partition(topic, index.parse().unwrap()).unwrap();
            partition.verify().unwrap();
            partition.acknowledge_corruption().unwrap();
            self.trace.log(format_args!("acknowledges the corruption of {directory}"));
        }
    }
}

/// Returns whether the disk has a corrupt batch. Uploads stop there, and a standalone log has no copy to repair it from.
pub(super) fn is_corrupt(partition: &Partition) -> bool {
    !partition.verify().unwrap().is_empty()
}
