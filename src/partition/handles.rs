//! Creates the components of a partition that have their own synchronization, and so can be used without the lock that
//! serializes appends (the *writer lock*). `PartitionBuilder::open` does this once recovery has finished.

use std::sync::Arc;

use super::health::Health;
use super::metadata::partition_dir::PartitionDir;
use super::producers::state::ProducerState;
use super::published::PublishedState;
use super::replica::high_watermark::HighWatermark;
use super::replica::role::Role;
use super::retention::append_times::AppendTimes;
use super::retention::clock_monitor::ClockMonitor;
use super::retention::pending_deletes::PendingDeletes;
use super::retention::pins::PinRegistry;
use super::settings::AtomicSettings;
use super::write::flush_scheduler::{FlushListener, FlushScheduler};
use super::write::flush_state::FlushState;
use crate::clock::Clock;
use crate::util::sync::Mutex;

/// Shared state for constructing the writer, flusher, retention manager and cleaner. Each clones the handles it needs.
pub(super) struct Handles {
    pub(super) dir: Arc<PartitionDir>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) clock_monitor: Arc<ClockMonitor>,
    pub(super) append_times: Arc<AppendTimes>,
    pub(super) settings: Arc<AtomicSettings>,
    pub(super) published: Arc<PublishedState>,
    pub(super) health: Arc<Health>,
    pub(super) flush: Arc<FlushState>,
    pub(super) high_watermark: Arc<HighWatermark>,
    /// `None` unless the partition is replicated.
    pub(super) role: Option<Arc<Role>>,
    pub(super) producers: Arc<Mutex<ProducerState>>,
    /// Held while records are removed, replaced or pinned. See the lock order on `Components`.
    pub(super) removal_lock: Arc<Mutex<()>>,
    pub(super) pins: Arc<PinRegistry>,
    pub(super) pending_deletes: Arc<PendingDeletes>,
}

impl Handles {
    pub(super) fn new(
        dir: PartitionDir,
        clock: Arc<dyn Clock>,
        clock_monitor: Arc<ClockMonitor>,
        settings: AtomicSettings,
        published: PublishedState,
        producers: ProducerState,
        listener: Option<Arc<dyn FlushListener>>,
    ) -> Self {
        let dir = Arc::new(dir);
        let published = Arc::new(published);
        let producers = Arc::new(Mutex::new(producers));
        let settings = Arc::new(settings);
        let scheduler = FlushScheduler::new(listener, Arc::clone(&clock), Arc::clone(&settings));
        let flush = Arc::new(FlushState::new(scheduler, &settings, &published));
        let health = Arc::new(Health::new(&dir, &published, &flush));
        let high_watermark =
            Arc::new(HighWatermark::new(settings.high_watermark_mode(), &published, &flush, &producers));
        let role = if settings.is_replicated() { Some(Arc::new(Role::new(&published))) } else { None };
        let append_times = Arc::new(AppendTimes::new(&dir, &published, &clock, &clock_monitor));
        Self {
            dir,
            clock,
            clock_monitor,
            append_times,
            settings,
            published,
            health,
            flush,
            high_watermark,
            role,
            producers,
            removal_lock: Arc::new(Mutex::new(())),
            pins: Arc::default(),
            pending_deletes: Arc::default(),
        }
    }
}
