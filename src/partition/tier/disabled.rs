//! Replaces the module `tier` without the feature `tiering`. No partition is tiered, so all records are local.
#![allow(clippy::unnecessary_wraps, clippy::unused_self, reason = "the signatures are those of the real module")]

use std::ops::Range;

use crate::error::{Error, Result};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::LogSegments;
use crate::partition::read::offset_location::OffsetLocation;
use crate::partition::read::raw_fetch::RawFetch;
use crate::partition::{FetchData, OffsetAndTimestamp, Partition, ReadOptions};
use crate::types::{Offset, Timestamp};
use crate::util::sync::Notify;

const NOT_REMOTE: Error = Error::Internal { reason: "a partition without a tier has no remote records" };

impl Partition {
    pub(crate) fn local_log_start_offset(&self) -> Offset {
        self.log_start_offset()
    }

    pub(crate) fn tiered_offset(&self) -> Option<Offset> {
        None
    }

    pub(crate) fn pending_upload_offset(&self) -> Offset {
        self.log_start_offset()
    }

    pub(crate) fn set_due_offset(&self, _: Offset) {}

    pub(crate) fn upload_error(&self) -> Option<Error> {
        None
    }

    pub(crate) fn awaits_manifest(&self) -> bool {
        false
    }

    pub(crate) fn evict_requested(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) fn is_incomplete(&self) -> bool {
        false
    }

    pub(crate) fn awaits_download(&self) -> bool {
        false
    }

    pub(crate) fn check_downloaded(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) fn download_if_possible(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) fn notify_after_downloads(&self, _: &Notify) {}

    pub(super) fn remote_offset<T>(_: &Result<T>) -> Option<Offset> {
        None
    }

    pub(super) fn read_remote(&self, _: Offset, _: ReadOptions) -> Result<FetchData> {
        Err(NOT_REMOTE)
    }

    pub(super) fn try_read_remote(&self, _: Offset, _: ReadOptions) -> Result<FetchData> {
        Err(NOT_REMOTE)
    }

    pub(super) fn read_remote_raw(&self, _: Offset, _: ReadOptions) -> Result<RawFetch> {
        Err(NOT_REMOTE)
    }

    pub(super) fn read_remote_back(&self, _: Range<Offset>, _: usize) -> Result<Option<FetchData>> {
        Err(NOT_REMOTE)
    }

    pub(super) fn wait_for_remote_search(&self, _: Timestamp) -> Result<Option<OffsetAndTimestamp>> {
        Ok(None)
    }

    pub(super) fn locate_remote(&self, _: &LogSegments, _: Offset, local: OffsetLocation) -> Result<OffsetLocation> {
        Ok(local)
    }

    pub(super) fn oldest_remote_timestamp(&self) -> Option<(Offset, Timestamp)> {
        None
    }
}

impl PartitionDir {
    pub(super) fn check_tier_writable(&self, _: Offset) -> Result<()> {
        Ok(())
    }

    pub(super) fn suspect_cause_of(&self, _: &Error) {}

    pub(super) fn forget_suspected(&self, _: &Range<Offset>) {}
}

pub(super) mod state {
    use std::path::Path;
    use std::sync::Arc;

    use crate::config::PartitionTiering;
    use crate::error::Result;
    use crate::storage::{DirEntry, Storage};
    use crate::types::{Offset, TierId};

    #[derive(Debug)]
    pub(crate) struct TierTracker;

    impl TierTracker {
        pub(crate) fn new(_: &Arc<dyn Storage>, _: &Path, _: &[DirEntry]) -> Self {
            Self
        }

        pub(crate) fn id(&self) -> Option<TierId> {
            None
        }

        pub(crate) fn log_start(&self) -> Option<Offset> {
            None
        }

        pub(crate) fn cleanable_end(&self) -> Offset {
            Offset::MAX
        }

        pub(crate) fn requires_file(&self) -> bool {
            false
        }

        pub(crate) fn check_no_conflict(&self, _: Offset) -> Result<()> {
            Ok(())
        }

        pub(crate) fn configure(&self, _: Option<PartitionTiering>, _: Offset) {}

        pub(crate) fn set_inherited_end(&self, _: Offset) {}

        pub(crate) fn restart_at(&self, _: Offset) -> Result<()> {
            Ok(())
        }

        pub(crate) fn retract_sync(&self, _: Offset) -> Result<()> {
            Ok(())
        }

        pub(crate) fn save_tiered_offset(&self) -> Result<()> {
            Ok(())
        }
    }
}

pub(super) mod recovery {
    use crate::config::PartitionTiering;
    use crate::error::Result;
    use crate::partition::metadata::partition_dir::PartitionDir;
    use crate::partition::recovery::integrity_check::RecoveryCause;
    use crate::partition::recovery::replay::RecoveryState;
    use crate::types::Offset;

    pub(crate) fn load_tier(_: &PartitionDir, _: Option<PartitionTiering>) -> Result<()> {
        Ok(())
    }

    pub(crate) fn expect_unknown_loss(_: &PartitionDir, _: &mut RecoveryState, _: RecoveryCause) {}

    pub(crate) fn fit_tier_to_log(_: &PartitionDir, _: Offset, _: Offset) -> Result<()> {
        Ok(())
    }
}

pub(super) mod download {
    #[derive(Default)]
    pub(crate) struct Downloads {}
}

pub(super) mod remote_read {
    #[derive(Default)]
    pub(crate) struct RemoteReads {}
}
