//! Retention pins, which protect records from deletion and compaction.

use std::fmt;
use std::sync::Arc;

use crate::types::Offset;
use crate::util::collections::SortedMap;
use crate::util::sync::{Mutex, ProcessLocal};

/// Protects the records at and after an offset from deletion and compaction until the pin is dropped.
///
/// Created by [`PartitionHandle::pin`](crate::partition::PartitionHandle::pin). A pin does not prevent truncation.
#[must_use = "dropping the pin releases it"]
pub struct RetentionPin {
    id: u64,
    offset: Offset,
    registry: ProcessLocal<Arc<PinRegistry>>,
}

impl fmt::Debug for RetentionPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RetentionPin").field("offset", &self.offset).finish_non_exhaustive()
    }
}

impl RetentionPin {
    /// Returns the first pinned offset.
    #[must_use]
    pub fn offset(&self) -> Offset {
        self.offset
    }
}

impl Drop for RetentionPin {
    fn drop(&mut self) {
        // In a forked child process, the lock may never be released.
        if !self.registry.is_inherited() {
            let mut table = self.registry.table.lock();
            table.pins.remove(&self.id);
            table.min_released = Some(self.offset.min(table.min_released.unwrap_or(Offset::MAX)));
        }
    }
}

/// The live retention pins of a partition.
#[derive(Debug, Default)]
pub(crate) struct PinRegistry {
    table: Mutex<PinTable>,
}

#[derive(Debug, Default)]
struct PinTable {
    next_id: u64,
    pins: SortedMap<u64, Offset>,
    /// The lowest offset of the pins that were dropped since retention last ran.
    min_released: Option<Offset>,
}

impl PinRegistry {
    pub(crate) fn add(self: &Arc<Self>, offset: Offset) -> RetentionPin {
        let mut table = self.table.lock();
        let id = table.next_id;
        table.next_id += 1;
        table.pins.insert(id, offset);
        RetentionPin { id, offset, registry: ProcessLocal::new(Arc::clone(self)) }
    }

    /// Returns a pin that replaces those that were dropped since [`Self::forget_released`]. An application drops its
    /// pins when it exits, even if its next run needs the records, so the cleanup at that time must still respect them.
    pub(crate) fn renew_released(self: &Arc<Self>) -> Option<RetentionPin> {
        let offset = self.table.lock().min_released?;
        Some(self.add(offset))
    }

    pub(crate) fn forget_released(&self) {
        self.table.lock().min_released = None;
    }

    pub(crate) fn min_offset(&self) -> Option<Offset> {
        self.table.lock().pins.values().copied().min()
    }
}
