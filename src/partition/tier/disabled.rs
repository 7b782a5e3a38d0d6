//! Replaces the module `tier` without the feature `tiering`. No partition is tiered, so all records are local.
#![allow(clippy::unnecessary_wraps, clippy::unused_self, reason = "the signatures are those of the real module")]

use std::ops::Range;

use crate::error::{Error, Result};
use crate::partition::metadata::partition_dir::PartitionDir;
use crate::partition::published::{LogSegments, PublishedState};
use crate::partition::read::raw_fetch::RawFetch;
use crate::partition::{Components, FetchData, OffsetAndTimestamp, PartitionHandle, ReadOptions};
use crate::types::{Offset, OffsetLocation, Timestamp};
use crate::util::sync::Notify;

const NOT_REMOTE: Error = Error::Internal { reason: "a partition without a tier has no remote records" };

impl download::CopyDownloader<'_> {
    pub(crate) fn evict_requested(&self) -> Result<()> {
        Ok(())
    }

    pub(crate) fn download_if_possible(&self) -> Result<()> {
        Ok(())
    }
}

impl<'a> tiered_log::TieredLog<'a> {
    pub(super) fn new(inner: &'a Components) -> Self {
        Self(&inner.published)
    }

    pub(crate) fn pending_upload_offset(&self) -> Offset {
        self.0.view().log_start()
    }

    pub(super) fn locate_remote(&self, _: &LogSegments, _: Offset, local: OffsetLocation) -> Result<OffsetLocation> {
        Ok(local)
    }
}

impl remote_read::RemoteReader<'_> {
    pub(crate) fn notify_after_downloads(&self, _: &Notify) {}

    pub(super) fn read(&self, _: Offset, _: ReadOptions) -> Result<FetchData> {
        Err(NOT_REMOTE)
    }

    pub(super) fn try_read(&self, _: Offset, _: ReadOptions) -> Result<FetchData> {
        Err(NOT_REMOTE)
    }

    pub(super) fn read_raw(&self, _: Offset, _: ReadOptions) -> Result<RawFetch> {
        Err(NOT_REMOTE)
    }

    pub(super) fn read_back(&self, _: Range<Offset>, _: usize) -> Result<Option<FetchData>> {
        Err(NOT_REMOTE)
    }

    pub(super) fn wait_for_search(&self, _: Timestamp) -> Result<Option<OffsetAndTimestamp>> {
        Ok(None)
    }
}

impl PartitionDir {
    pub(super) fn check_tier_writable(&self, _: Offset) -> Result<()> {
        Ok(())
    }

    pub(super) fn suspect_cause_of(&self, _: &Error) {}

    pub(super) fn forget_suspected(&self, _: &Range<Offset>) {}

    pub(crate) fn awaits_download(&self) -> bool {
        false
    }

    pub(crate) fn check_downloaded(&self) -> Result<()> {
        Ok(())
    }
}

pub(super) mod state {
    use std::path::Path;
    use std::sync::Arc;

    use crate::config::PartitionTiering;
    use crate::error::{Error, Result};
    use crate::storage::{DirEntry, Storage};
    use crate::types::{Offset, TierId};

    #[derive(Debug)]
    pub(crate) struct TierTracker;

    impl TierTracker {
        pub(crate) fn new(_: &Arc<dyn Storage>, _: &Path, _: &[DirEntry]) -> Self {
            Self
        }

        pub(crate) fn set_due_offset(&self, _: Offset) {}

        pub(crate) fn upload_error(&self) -> Option<Error> {
            None
        }

        pub(crate) fn awaits_manifest(&self) -> bool {
            false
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
    use crate::config::{BucketAccess, PartitionTiering};
    use crate::error::Result;
    use crate::partition::metadata::partition_dir::PartitionDir;
    use crate::types::Offset;

    pub(crate) fn load_tier(_: &PartitionDir, _: Option<PartitionTiering>) -> Result<()> {
        Ok(())
    }

    pub(crate) fn tier_progress(_: &PartitionDir) -> Option<(Offset, BucketAccess)> {
        None
    }

    pub(crate) fn fit_tier_to_log(_: &PartitionDir, _: Offset, _: Offset) -> Result<()> {
        Ok(())
    }
}

pub(super) mod download {
    #[derive(Default)]
    pub(crate) struct Downloads {}

    pub(crate) struct CopyDownloader<'a> {
        pub(crate) partition: &'a super::PartitionHandle,
    }
}

pub(super) mod remote_read {
    #[derive(Default)]
    pub(crate) struct RemoteReads {}

    pub(crate) struct RemoteReader<'a> {
        pub(crate) partition: &'a super::PartitionHandle,
    }
}

pub(super) mod tiered_log {
    pub(crate) struct TieredLog<'a>(pub(super) &'a super::PublishedState);
}
