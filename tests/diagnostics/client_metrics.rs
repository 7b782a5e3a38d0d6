//! The metrics of concurrent handlers and of sends.
//!
//! The gauges cover the whole process, so each test has a group of its own.

use std::time::Duration;

use taffrail::consumer::{PendingRecord, ProcessingOrder};
use taffrail::{Consumer, Record, TopicConfig};

use crate::recorder::Values;
use crate::support::clients::{ClientFixture, Mode};
use crate::support::cluster::TestCluster;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a consumer of one partition of the topic `t`, and its pending records.
fn consume(fixture: &ClientFixture, group: &str, partition: u32) -> (Consumer, Vec<PendingRecord>) {
    let builder = fixture.log.consumer(group).assign([("t", partition)]);
    let mut consumer = builder.processing_order(ProcessingOrder::Unordered).open().unwrap();
    let records = consumer.poll_pending(Duration::ZERO).unwrap();
    (consumer, records)
}

fn advance(fixture: &ClientFixture, seconds: u32) {
    for _ in 0..seconds {
        fixture.advance(SECOND);
    }
}

/// Returns the number of pending records of `group`, and the age of the oldest one in seconds.
fn gauges(values: &Values, group: &str) -> [f64; 2] {
    ["records", "oldest_age_seconds"].map(|name| values.gauge(&format!("taffrail_pending_{name} {group} t")))
}

#[test]
fn gauges_combine_the_consumers_of_a_process_even_if_none_polls() {
    let values = Values::default();
    metrics::with_local_recorder(&values, || {
        let [fixture, other_log] = [(); 2].map(|()| ClientFixture::with_topic(Mode::Local, "t", 2));
        fixture.send("t", 0, 1);
        fixture.send("t", 1, 2);
        other_log.send("t", 0, 4);
        let (first, _hung) = consume(&fixture, "hung", 0);
        advance(&fixture, 10);
        assert_eq!(gauges(&values, "hung"), [1.0, 10.0]);

        let (_second, mut records) = consume(&fixture, "hung", 1);
        let (third, _third_records) = consume(&other_log, "hung", 0);
        advance(&fixture, 20);
        advance(&other_log, 10);
        assert_eq!(gauges(&values, "hung"), [7.0, 30.0]);

        records.remove(0).done();
        assert_eq!(values.samples("taffrail_pending_done_seconds hung t"), [20.0]);
        first.close().unwrap();
        drop(third);
        advance(&fixture, 10);
        assert_eq!(gauges(&values, "hung"), [1.0, 30.0]);
        fixture.log.clone().close().unwrap();
        assert_eq!(gauges(&values, "hung"), [0.0, 0.0]);
    });
}

#[test]
fn age_of_a_failing_record_grows_across_its_attempts() {
    let values = Values::default();
    metrics::with_local_recorder(&values, || {
        let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
        fixture.send("t", 0, 1);
        let (mut consumer, mut records) = consume(&fixture, "failing", 0);
        for _ in 0..6 {
            drop(records);
            advance(&fixture, 5);
            records = consumer.poll_pending(Duration::ZERO).unwrap();
        }
        assert_eq!(gauges(&values, "failing"), [1.0, 30.0]);
        values.assert_with_prefix("taffrail_pending_", &[("retries_total failing t", 6)]);

        records.remove(0).done();
        advance(&fixture, 10);
        assert_eq!(gauges(&values, "failing"), [0.0, 0.0]);
        assert_eq!(values.samples("taffrail_pending_done_seconds failing t"), [30.0]);
        values.assert_all_emitted("taffrail_pending_");
    });
}

#[test]
fn each_batch_of_a_standalone_log_is_timed_once() {
    let values = Values::default();
    metrics::with_local_recorder(&values, || {
        let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
        let mut producer = fixture.log.producer().linger(60 * SECOND).open().unwrap();
        let deliveries = [(); 2].map(|()| producer.send("t", Record::new("waited")).unwrap());
        advance(&fixture, 2);
        for delivery in deliveries {
            delivery.wait().unwrap();
        }
        let flushed = producer.send("t", Record::new("flushed")).unwrap();
        advance(&fixture, 3);
        producer.flush().unwrap();
        advance(&fixture, 1);
        flushed.wait().unwrap();
        producer.close().unwrap();
        assert_eq!(values.samples("taffrail_send_ack_seconds t"), [2.0, 3.0]);
    });
}

#[test]
fn time_until_an_acknowledgement_includes_the_network() {
    let values = Values::default();
    metrics::with_local_recorder(&values, || {
        let cluster = TestCluster::new(2);
        cluster.create_topic("t", TopicConfig::new());
        let producer = cluster.log(0).producer().open().unwrap();
        cluster.set_round_trip(SECOND / 10);
        let _ = producer.send("t", Record::new("nobody waits for this")).unwrap();
        cluster.run_for(2 * SECOND);
        let samples = values.samples("taffrail_send_ack_seconds t");
        assert!(matches!(samples[..], [0.1..1.0]), "{samples:?}");
    });
}
