//! What a seed decides before its run starts.

use fastrand::Rng;

use crate::plan::{Stop, one_in, weighted};

/// Each topic has one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Topic {
    Plain,
    Compacted,
    Offsets,
}

impl Topic {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "plain",
            Self::Compacted => "compacted",
            Self::Offsets => "__consumer_offsets",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Standalone,
    /// A controller, and data nodes that start with the given number of replicas of each user topic.
    Cluster {
        data_nodes: u32,
        replicas: u32,
    },
}

/// The nodes that a step affects. They are all the same in a standalone log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Who {
    Leader,
    Follower,
    DataNodes,
    Everyone,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Objects {
    Metadata,
    Probe,
    Manifest,
    Page,
    Data,
    AllData,
    Prefix,
    Bucket,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Missing,
    Flipped,
    Shortened,
    /// The objects are as they were at [`Step::Snapshot`].
    Outdated,
    /// Each object has the contents of another one of its kind.
    Misplaced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DiskFault {
    FlippedBatch,
    ShortenedSegment,
    MissingSegment,
    /// A file of the partition other than a segment is missing.
    MissingFile,
    MissingDirectory,
    EmptyDisk,
    /// The disk is as it was at [`Step::Snapshot`].
    OldDisk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Append(u32),
    /// Commits an offset, so that the internal topic exists.
    Commit,
    Wait {
        seconds: u64,
    },
    Read,
    Snapshot,
    DamageBucket(Objects, Fault),
    /// Brings back the latest version of each damaged object.
    RecoverObjects,
    StartOutage,
    /// Writes take effect but time out, until [`Step::EndOutage`].
    LoseReplies,
    EndOutage,
    /// Stops the nodes and damages their disks.
    DamageDisks(Who, Stop, DiskFault),
    /// Corrupts a batch under running nodes.
    FlipBatch(Who),
    Stop(Who, Stop),
    Start,
    /// Starts the stopped nodes, and kills them after a few storage operations.
    StartAndCrash,
    Compact,
    Evict,
    Expire,
    DeleteRecords,
    ToggleUploads,
    ToggleTier,
    RecreateTopic,
    Repair,
    Verify,
    AcknowledgeCorruption,
    BackUp,
    Reassign,
    ElectUnclean,
    Rehearse,
    TakeOver,
    Attach,
}

#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) layout: Layout,
    /// The topic that the steps apply to.
    pub(super) topic: Topic,
    pub(super) object_bytes: u64,
    pub(super) steps: Vec<Step>,
}

impl Plan {
    pub(super) fn new(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let cluster = |data_nodes, replicas| Layout::Cluster { data_nodes, replicas };
        let layouts =
            [(10, Layout::Standalone), (1, cluster(2, 1)), (5, cluster(2, 2)), (2, cluster(3, 2)), (1, cluster(3, 3))];
        let mut plan = Self {
            seed,
            layout: weighted(rng, &layouts),
            topic: weighted(rng, &[(3, Topic::Plain), (2, Topic::Compacted), (1, Topic::Offsets)]),
            object_bytes: rng.choice([300, 4096]).unwrap(),
            steps: Vec::new(),
        };
        plan.add_history(rng);
        plan.steps.push(Step::Snapshot);
        plan.add_history(rng);
        if one_in(rng, 6) {
            plan.add_lost_replies(rng);
        }
        for _ in 0..weighted(rng, &[(3, 1), (2, 2), (1, 3)]) {
            plan.add_incident(rng);
            for _ in 0..rng.u32(..5) {
                plan.add_activity(rng);
            }
            if rng.bool() {
                plan.steps.extend([plan.cleanup(), Step::Wait { seconds: 2 }]);
            }
        }
        if one_in(rng, 3) {
            plan.steps.push(Step::RecoverObjects);
        }
        plan
    }

    pub(super) fn summary(&self) -> String {
        let is_damage = |step: &&_| matches!(step, Step::DamageBucket(..) | Step::DamageDisks(..) | Step::FlipBatch(_));
        let damage: Vec<_> = self.steps.iter().filter(is_damage).collect();
        format!("{:?}, {:?}, {damage:?}", self.layout, self.topic)
    }

    fn add_history(&mut self, rng: &mut Rng) {
        self.steps.extend([Step::Append(rng.u32(2..10)), Step::Wait { seconds: 3 }]);
        for (rarity, step) in [(4, self.cleanup()), (8, Step::Commit), (3, Step::Append(2))] {
            if one_in(rng, rarity) {
                self.steps.push(step);
            }
        }
        if one_in(rng, 5) {
            self.add_activity(rng);
        }
    }

    /// Leaves objects in the bucket that their writer does not know to exist.
    fn add_lost_replies(&mut self, rng: &mut Rng) {
        self.steps.extend([Step::LoseReplies, Step::Append(rng.u32(2..10)), Step::Wait { seconds: 3 }]);
        if !one_in(rng, 4) {
            self.steps.push(Step::FlipBatch(choose_replicas(rng)));
        }
        self.steps.extend([Step::EndOutage, Step::Wait { seconds: 6 }]);
    }

    fn cleanup(&self) -> Step {
        if self.topic == Topic::Plain { Step::Evict } else { Step::Compact }
    }

    fn add_incident(&mut self, rng: &mut Rng) {
        match rng.u32(..20) {
            0 => self.steps.push(Step::StartOutage),
            1 => self.steps.push(Step::FlipBatch(choose_replicas(rng))),
            2..11 => {
                self.steps.push(choose_bucket_damage(rng));
                // Each of these lets the log find some kinds of damage.
                let restart = [Step::Stop(choose_replicas(rng), choose_stop(rng)), Step::Start];
                let upload = [Step::Append(4), Step::Wait { seconds: 3 }];
                self.steps.extend(weighted::<&[_]>(rng, &[(2, &[]), (1, &[Step::Read]), (1, &restart), (2, &upload)]));
            }
            _ => {
                self.steps.push(self.choose_disk_damage(rng));
                for (rarity, step) in [(8, Step::StartOutage), (2, Step::Repair), (6, Step::StartAndCrash)] {
                    if one_in(rng, rarity) {
                        self.steps.push(step);
                    }
                }
                self.steps.push(Step::Start);
            }
        }
    }

    fn choose_disk_damage(&self, rng: &mut Rng) -> Step {
        let faults = [
            (3, DiskFault::FlippedBatch),
            (1, DiskFault::ShortenedSegment),
            (3, DiskFault::MissingSegment),
            (1, DiskFault::MissingFile),
            (2, DiskFault::MissingDirectory),
            (if self.layout == Layout::Standalone { 1 } else { 3 }, DiskFault::EmptyDisk),
            (3, DiskFault::OldDisk),
        ];
        let fault = weighted(rng, &faults);
        let who = if fault == DiskFault::OldDisk && rng.bool() { Who::Everyone } else { choose_replicas(rng) };
        Step::DamageDisks(who, choose_stop(rng), fault)
    }

    fn add_activity(&mut self, rng: &mut Rng) {
        let in_cluster = u32::from(self.layout != Layout::Standalone);
        let on_user_topic = u32::from(self.topic != Topic::Offsets);
        let on_plain_topic = u32::from(self.topic == Topic::Plain);
        let wait = Step::Wait { seconds: 3 };
        let append = Step::Append(rng.u32(1..6));
        let who = if one_in(rng, 4) { Who::Everyone } else { choose_replicas(rng) };
        let stop = Step::Stop(who, choose_stop(rng));
        let activities: &[(u32, &[Step])] = &[
            (3, &[append]),
            (8, &[append, wait]),
            (3, &[Step::Wait { seconds: 6 }]),
            (4, &[Step::Read]),
            (5, &[stop, Step::Start]),
            (1, &[stop, Step::Repair, Step::Start]),
            (2 * in_cluster, &[Step::Stop(Who::Leader, Stop::Kill), wait, append, Step::Start]),
            (5, &[self.cleanup(), wait]),
            (2 * on_plain_topic, &[Step::Expire, wait]),
            (4 * on_plain_topic, &[Step::DeleteRecords, wait]),
            (on_user_topic, &[Step::ToggleUploads]),
            (on_user_topic, &[Step::ToggleTier, wait]),
            (on_user_topic, &[Step::ToggleTier, Step::ToggleTier, wait]),
            (on_user_topic, &[Step::RecreateTopic, wait]),
            (2, &[Step::Verify]),
            (3, &[Step::Verify, Step::AcknowledgeCorruption]),
            (2, &[Step::BackUp]),
            (3 * in_cluster, &[Step::Reassign, wait]),
            (2 * in_cluster, &[Step::ElectUnclean]),
            (1, &[Step::Rehearse]),
            (2, &[Step::TakeOver]),
            (3, &[Step::Attach]),
            (1, &[Step::RecoverObjects]),
            (2, &[Step::EndOutage]),
        ];
        self.steps.extend(weighted(rng, activities));
    }
}

fn choose_bucket_damage(rng: &mut Rng) -> Step {
    let objects = [
        (4, Objects::Metadata),
        (1, Objects::Probe),
        (5, Objects::Manifest),
        (2, Objects::Page),
        (4, Objects::Data),
        (2, Objects::AllData),
        (2, Objects::Prefix),
        (3, Objects::Bucket),
    ];
    let faults =
        [(6, Fault::Missing), (3, Fault::Flipped), (2, Fault::Shortened), (3, Fault::Outdated), (1, Fault::Misplaced)];
    Step::DamageBucket(weighted(rng, &objects), weighted(rng, &faults))
}

fn choose_replicas(rng: &mut Rng) -> Who {
    weighted(rng, &[(2, Who::Leader), (1, Who::Follower), (3, Who::DataNodes)])
}

fn choose_stop(rng: &mut Rng) -> Stop {
    weighted(rng, &[(2, Stop::Clean), (2, Stop::Kill), (1, Stop::PowerLoss)])
}
