//! Checks that the log recovers from a full disk without being given more space.

use std::time::Duration;

use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Record, Result, TopicConfig};

use super::world::World;

/// The size of the log's disk reserve: space that the log sets aside so that it can still delete data on a full disk.
pub(super) const RESERVE_BYTES: u64 = 256 << 10;
/// The topic that fills the disk. The model does not track it.
const TOPIC: &str = "filler";

impl World {
    /// Leaves only `free_bytes` on the disk.
    pub(super) fn limit_free_space(&self, free_bytes: u64) {
        self.storage.set_capacity(Some(self.storage.used_bytes() + free_bytes));
    }

    /// Fills the disk, restarts up to twice, frees space in a random way, and checks that appends resume.
    pub(super) fn check_full_disk_recovery(&mut self) {
        self.trace.log("fills the disk");
        let config = TopicConfig::new().segment_bytes(self.rng.pick(&[50_000, 1 << 30]));
        self.log().create_topic(TOPIC, config.clone()).unwrap();
        self.limit_free_space(2 * RESERVE_BYTES);
        let error = (0..100).find_map(|_| self.append_filler().err()).expect("the disk never became full");
        assert!(error.is_disk_full(), "{error}");
        for _ in 0..self.rng.below(3) {
            self.limit_free_space(0);
            self.restart();
        }

        self.limit_free_space(0);
        let result = match self.rng.below(3) {
            0 => self.log().delete_records((TOPIC, 0), self.log().high_watermark((TOPIC, 0)).unwrap()).map(drop),
            1 => self.log().set_topic_config(TOPIC, config.set("retention.bytes", "0").unwrap()),
            _ => self.log().delete_topic(TOPIC).and_then(|()| self.log().create_topic(TOPIC, config)).map(drop),
        };
        result.expect("failed to free space");
        self.advance_clock(Duration::from_secs(1));
        self.log().tick();
        self.append_filler().expect("appends did not resume");
        self.log().delete_topic(TOPIC).unwrap();
        self.check_invariants();
    }

    fn append_filler(&self) -> Result<()> {
        let partition = self.log().raw_partition(TOPIC, 0)?;
        let mut batch = BatchBuilder::new();
        batch.push(&Record::new(&vec![1; 20_000]))?;
        let _appended = partition.append(&mut batch)?;
        partition.sync()?;
        Ok(())
    }
}
