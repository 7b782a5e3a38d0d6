//! The things in an archive that can be opened.

use taffrail::storage::MemoryStorage;

use crate::archive::Archive;
use crate::boot::Boot;
use crate::cluster::ArchivedCluster;
use crate::partition::LonePartition;
use crate::standalone::{Source, Standalone};

/// A partition, a log or a cluster, with its disks and its expected contents. Each method panics if it finds a fault.
pub(crate) trait Subject {
    /// Returns the disk of each node.
    fn disks(&self) -> Vec<MemoryStorage>;

    /// Verifies and backs up a copy of each disk. The subject must be closed.
    fn run_tools(&self);

    /// Opens the nodes that are not running, and runs them until they have caught up and stored their state.
    fn open(&mut self);

    /// Like [`Self::open`], but only until the kill that is scheduled on the disk with this index.
    fn open_until_killed(&mut self, disk: usize);

    /// Cuts the power of the disk with this index. `seed` decides which unsynced writes survive.
    fn reboot(&mut self, disk: usize, seed: u64);

    /// Checks the subject's health and contents. This aborts the open transactions.
    fn check(&mut self);

    /// Checks the contents of each follower. Call [`Self::check`] first.
    fn check_followers(&self) {}

    /// Writes something of every kind, and adds it to the expected contents.
    fn write_more(&mut self);

    /// Opens the subject, changes its metadata until every voter has a new snapshot, and closes it.
    fn write_metadata_snapshot(&mut self);

    fn close(&mut self);
}

/// A way to open an archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Partition,
    Standalone(Source),
    Cluster,
}

impl Kind {
    /// Returns the ways to open an archive, which together use all its directories.
    pub(crate) fn all_in(archive: &Archive) -> Vec<Self> {
        let directories = archive.directories();
        match directories[..] {
            ["wal"] => vec![Self::Partition],
            ["log"] | ["bucket", "log"] => vec![Self::Standalone(Source::Log)],
            ["bucket"] => vec![Self::Standalone(Source::Bucket)],
            ["backup"] => vec![Self::Standalone(Source::Backup)],
            ["backup", "log"] => [Source::Log, Source::Backup, Source::UpdatedBackup].map(Self::Standalone).to_vec(),
            [_, ..] if directories.iter().all(|name| name.starts_with("node-") || *name == "bucket") => {
                vec![Self::Cluster]
            }
            _ => panic!("unknown directories: {directories:?}"),
        }
    }

    /// Copies the archive to new disks. Only a cluster supports [`Boot::Same`].
    pub(crate) fn load(self, archive: &Archive, boot: Boot) -> Box<dyn Subject> {
        match self {
            Self::Partition => Box::new(LonePartition::load(archive)),
            Self::Standalone(source) => Box::new(Standalone::load(archive, source)),
            Self::Cluster => Box::new(ArchivedCluster::load(archive, boot)),
        }
    }
}
