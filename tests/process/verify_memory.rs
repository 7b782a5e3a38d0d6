//! Checks that the memory use of verification does not grow with the size of the log.

use taffrail::config::Durability;
use taffrail::testkit::LogTestExt as _;
use taffrail::tools::verify::Verifier;
use taffrail::{Log, TopicConfig};

use crate::heap;
use crate::support::child::isolated;
use crate::support::wal;

#[test]
fn verification_uses_bounded_memory() {
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        let value = "x".repeat(16 << 10);
        let mut peaks = Vec::new();
        // The first log has one segment of 4 MiB. The second has two of 16 MiB in each of two partitions.
        for (name, partitions, batches) in [("small", 1, 256), ("large", 2, 2048)] {
            let path = directory.path().join(name);
            let log = Log::open(&path).unwrap();
            let config = TopicConfig::new().partitions(partitions).durability(Durability::Os).segment_bytes(17 << 20);
            log.create_topic("t", config.retention(taffrail::config::Retention::forever())).unwrap();
            for index in 0..partitions * batches {
                wal::append(&log.raw_partition("t", index % partitions).unwrap(), 1, &value);
            }
            log.close().unwrap();
            heap::reset_thread();
            let report = Verifier::new(&path).decode_records(true).verify().unwrap();
            peaks.push(heap::thread_peak_bytes());
            let checked: u64 = report.partitions.iter().map(|partition| partition.batches).sum();
            assert_eq!((report.problems, checked), (Vec::new(), u64::from(partitions * batches)));
        }
        println!("peak heap usage for 4 MiB and 64 MiB: {peaks:?}");
        assert!(peaks[0] > 16 << 10, "the measurement must include the read buffer");
        assert!(peaks[1] <= peaks[0] + (256 << 10) && peaks[1] <= 4 << 20, "{peaks:?}");
    });
}
