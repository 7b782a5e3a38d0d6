//! Transactions that are open when their log is closed.

use std::time::Duration;

use taffrail::storage::Fault;
use taffrail::{Error, Log, Record, TopicConfig};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::cluster::TestCluster;

local_and_remote!(close_aborts_the_open_transaction, close_aborts_a_transaction_that_has_only_offsets);

const SECOND: Duration = Duration::from_secs(1);

/// What the application does with a transaction before it closes the log.
#[derive(Clone, Copy, Debug)]
enum Ending {
    Kept,
    Dropped,
    Leaked,
    LeakedBeforeAnother,
}

/// Closes `log` after a transaction has written to `t`, and another producer has written "later".
fn close_after(log: &Log, ending: Ending) {
    let mut producer = log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("aborted")).unwrap().wait().unwrap();
    log.producer().open().unwrap().send("t", Record::new("later")).unwrap().wait().unwrap();
    transaction.send("t", Record::new("buffered")).unwrap();
    match ending {
        Ending::Kept => {
            log.clone().close().unwrap();
            assert!(matches!(transaction.send("t", Record::new("refused")), Err(Error::Closed { .. })));
            assert!(matches!(transaction.commit(), Err(Error::TransactionAbortable { .. })));
        }
        Ending::Dropped => drop(transaction),
        Ending::Leaked => std::mem::forget(transaction),
        Ending::LeakedBeforeAnother => {
            std::mem::forget(transaction);
            producer.begin().unwrap().commit().unwrap();
        }
    }
    drop(producer);
    log.clone().close().unwrap();
}

fn read_after_reopen(fixture: ClientFixture) -> Vec<String> {
    let fixture = fixture.reopen();
    let mut reader = fixture.log.reader().topics(["t"]).open().unwrap();
    fixture.advance(SECOND);
    fixture.drain_values(&mut reader)
}

fn close_aborts_the_open_transaction(mode: Mode) {
    for ending in [Ending::Kept, Ending::Dropped, Ending::Leaked, Ending::LeakedBeforeAnother] {
        let fixture = ClientFixture::with_topic(mode, "t", 1);
        close_after(&fixture.log, ending);
        assert_eq!(read_after_reopen(fixture), ["later"], "{ending:?}");
    }
}

fn close_aborts_a_transaction_that_has_only_offsets(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 1);
    fixture.send("t", 0, 1);
    let mut consumer = fixture.member("t").open().unwrap();
    let mut producer = fixture.log.transactional_producer("id").open().unwrap();
    let mut transaction = consumer.begin_transaction(&mut producer).unwrap();
    while fixture.poll(&mut transaction).unwrap().is_empty() {}
    // The second poll sends the offsets of the first.
    transaction.poll(Duration::ZERO).unwrap();

    let fixture = fixture.reopen();
    let mut next = fixture.member("t").open().unwrap();
    assert_eq!(fixture.join_and_drain(&mut next).len(), 1);
}

#[test]
fn close_repeats_an_abort_that_has_failed() {
    let fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
    let mut producer = fixture.log.transactional_producer("id").open().unwrap();
    let transaction = producer.begin().unwrap();
    transaction.send("t", Record::new("aborted")).unwrap().wait().unwrap();
    fixture.send("t", 0, 1);
    fixture.storage.fail_from(fixture.storage.operation_count(), Fault::NoSpace);
    transaction.abort().unwrap_err();
    drop(producer);
    fixture.storage.clear_faults();
    assert_eq!(read_after_reopen(fixture), ["v"]);
}

#[test]
fn other_nodes_read_on_after_the_coordinator_has_closed_with_an_open_transaction() {
    let cluster = TestCluster::builder(3).config(|config| config.transaction_topic_partitions(1)).start();
    cluster.create_topic("t", TopicConfig::new());
    cluster.log(0).transactional_producer("id").open().unwrap();
    let coordinator = cluster.leader("__transaction_state", 0);
    close_after(&cluster.log(coordinator), Ending::Kept);

    let records = cluster.log(0).reader().topics(["t"]).open().unwrap().poll(2 * SECOND).unwrap();
    assert_eq!(records.iter().map(|record| record.value_str()).collect::<Vec<_>>(), [Some("later")]);
}
