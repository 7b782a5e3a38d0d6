//! Tests the standard traits and conversions of the public types.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::Hash;
use std::io;
use std::iter::FusedIterator;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use taffrail::cluster::transport;
use taffrail::testkit::quorum;
use taffrail::types::{NodeId, ParseError, ProducerId};
use taffrail::{Error, Offset, Timestamp, TopicPartition};
use taffrail::{clock, config, consumer, lag, partition, producer, record, storage, tools};

use crate::support::clients::{ClientFixture, Mode};

/// Fails to compile unless each type has the bounds.
macro_rules! assert_impl {
    ([$($bound:tt)+] $($type:ty),+ $(,)?) => {{
        const fn check<T: $($bound)+>() {}
        $(check::<$type>();)+
    }};
}

#[test]
fn handles_and_results_can_move_between_threads() {
    assert_impl!([Send + Sync + Debug + Clone]
        taffrail::partition::PartitionHandle, taffrail::cluster::Cluster, taffrail::ClusterConfig, tools::BackupOptions,
        taffrail::Log, taffrail::Partition, consumer::PollWaker, consumer::ConsumerRecords, consumer::ConsumerRecord,
        consumer::PartitionRecords,
        partition::FetchData, record::Batches, record::RecordView<'_>,
        taffrail::Record<'_>, transport::Frame, transport::InProcessNetwork, storage::MemoryStorage,
        consumer::ConsumerRecordView<'_>,
    );
    assert_impl!([Send + Sync + Debug]
        taffrail::Producer, producer::ProducerBuilder, producer::Delivery, producer::TransactionalProducer,
        producer::TransactionalProducerBuilder, producer::Transaction<'_>, taffrail::Reader, consumer::ReaderBuilder,
        taffrail::Segment, taffrail::OffsetIndex, partition::PartitionBuilder, partition::RetentionPin,
        partition::AppendInfo<'_>, tools::ReadOnlyLog, lag::LagMonitor, storage::FileStorage, clock::ManualClock,
        consumer::PendingRecord, consumer::ProcessingOrder, producer::TransactionDelivery,
    );
    // These hold callbacks or codec state that need not be `Sync`.
    assert_impl!([Send + Debug]
        taffrail::Consumer, consumer::ConsumerBuilder, taffrail::LogBuilder, taffrail::BatchBuilder,
        lag::LagMonitorBuilder, consumer::ConsumerTransaction<'_>,
    );
}

#[test]
fn values_have_the_common_traits() {
    assert_impl!([Clone + Debug + Eq + Hash + Default]
        Offset, Timestamp, consumer::Position, taffrail::TopicConfig, taffrail::PartitionConfig, taffrail::ReadOptions,
        config::Retention, config::GroupConfig, config::CleanerConfig, producer::BufferFullPolicy, storage::ReadMode,
        config::JournalConfig, partition::PartitionStats, tools::Progress,
    );
    assert_impl!([std::error::Error + Send + Sync + Clone + 'static]
        Error, ParseError, quorum::VoterChangeError, <config::Ratio as std::str::FromStr>::Err,
    );
    assert_impl!([FusedIterator + Clone + Debug]
        partition::FetchedRecords<'_>, partition::IntoFetchedRecords, consumer::IntoConsumerRecords,
        record::BatchIter<'_>, record::Records<'_>, record::Headers<'_>, consumer::ConsumerRecordsIter<'_>,
    );
}

#[test]
fn offset_supports_arithmetic() {
    let mut offset = Offset::from(7) + 3;
    offset += 5;
    offset -= 1;
    assert_eq!((u64::from(offset), offset - 4, offset - Offset(4)), (14, Offset(10), 10));
    assert_eq!((offset.checked_sub(15), offset.saturating_sub(15)), (None, Offset::ZERO));
    assert_eq!(offset.checked_add(u64::MAX), None);
}

#[test]
#[should_panic(expected = "overflow when subtracting from an offset")]
fn offset_does_not_wrap() {
    let _ = Offset(1) - Offset(2);
}

#[test]
fn timestamp_converts_to_and_from_system_time() {
    let [min, max] = if cfg!(windows) { [-11_644_473_600_000, 910_692_730_085_477] } else { [i64::MIN, i64::MAX] };
    assert_eq!(SystemTime::from(Timestamp(i64::MIN)), SystemTime::from(Timestamp(min)));
    assert_eq!(SystemTime::from(Timestamp(i64::MAX)), SystemTime::from(Timestamp(max)));
    for millis in [min, -1, 0, 1_357_035_300_123, max] {
        assert_eq!(Timestamp::from(SystemTime::from(Timestamp(millis))), Timestamp(millis));
    }
    let fraction = Duration::from_micros(1_500);
    assert_eq!([UNIX_EPOCH + fraction, UNIX_EPOCH - fraction].map(Timestamp::from), [Timestamp(1), Timestamp(-2)]);
    #[cfg(unix)]
    assert_eq!(Timestamp::from(UNIX_EPOCH + Duration::from_secs(1 << 62)), Timestamp(i64::MAX));
    assert_eq!((Timestamp(5) + fraction, Timestamp(5) - Duration::MAX), (Timestamp(6), Timestamp(i64::MIN)));
}

#[test]
fn ids_parse_their_own_output() {
    assert_eq!(Offset(7).to_string().parse(), Ok(Offset(7)));
    assert_eq!(NodeId(7).to_string().parse(), Ok(NodeId(7)));
    assert_eq!(ProducerId(7).to_string().parse(), Ok(ProducerId(7)));
    let partition = TopicPartition::from(("my-orders", 3));
    assert_eq!(partition.to_string().parse(), Ok(partition));
    assert!("-1".parse::<Offset>().is_err());
}

#[test]
fn error_converts_to_io_error_and_back() {
    let io = |kind: io::ErrorKind| Error::io("write", "a", kind.into());
    let fixture = ClientFixture::new(Mode::Local);
    let cases = [
        (io(io::ErrorKind::StorageFull), io::ErrorKind::StorageFull),
        (io(io::ErrorKind::Interrupted), io::ErrorKind::Other),
        (fixture.log.describe_topic("t").unwrap_err(), io::ErrorKind::NotFound),
        (Error::invalid_record("empty"), io::ErrorKind::InvalidInput),
        (Error::timed_out(), io::ErrorKind::TimedOut),
        (Error::Forked, io::ErrorKind::Other),
    ];
    for (error, kind) in cases {
        let converted = io::Error::from(error.clone());
        assert_eq!((converted.kind(), converted.to_string()), (kind, error.to_string()));
        assert_eq!(converted.downcast::<Error>().unwrap().kind(), error.kind());
    }
}

#[test]
fn clients_accept_borrowed_collections() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 2);
    let names: &[&str] = &["t"];
    let partitions: &[(&str, u32)] = &[("t", 0), ("t", 1)];
    assert_eq!(fixture.log.reader().topics(names).open().unwrap().assignment().len(), 2);
    assert_eq!(fixture.log.reader().partitions(partitions).open().unwrap().assignment().len(), 2);
    fixture.log.consumer("subscribed").subscribe(names).open().unwrap().subscribe(names).unwrap();

    let mut consumer = fixture.log.consumer("assigned").assign(partitions).open().unwrap();
    consumer.commit_offsets(&BTreeMap::from([(("t".to_owned(), 0), Offset(3))])).unwrap();
    consumer.commit_offsets(&BTreeMap::from([(("t", 1), consumer::Position::from(Offset(4)))])).unwrap();
    let committed: BTreeMap<_, _> = consumer.committed(partitions).unwrap().into_iter().collect();
    assert_eq!(committed.values().map(|committed| committed.offset).collect::<Vec<_>>(), [Offset(3), Offset(4)]);
    consumer.commit_offsets(&committed).unwrap();
}
