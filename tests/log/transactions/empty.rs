//! Transactions that write nothing.

use taffrail::Error;

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::cluster::TestCluster;

local_and_remote!(empty_commit_of_a_fenced_producer_fails);

fn empty_commit_of_a_fenced_producer_fails(mode: Mode) {
    let fixture = ClientFixture::new(mode);
    let mut old = fixture.log.transactional_producer("id").open().unwrap();
    old.begin().unwrap().commit().unwrap();
    let mut new = fixture.log.transactional_producer("id").open().unwrap();
    let result = old.begin().unwrap().commit();
    assert!(matches!(result, Err(Error::ProducerFenced { .. })), "{result:?}");
    assert!(matches!(old.begin(), Err(Error::ProducerFenced { .. })));
    new.begin().unwrap().commit().unwrap();
}

#[test]
fn replaced_coordinator_does_not_confirm_an_empty_commit() {
    let cluster = TestCluster::builder(3).config(|config| config.transaction_topic_partitions(1)).start();
    cluster.log(0).transactional_producer("id").open().unwrap();
    let coordinator = cluster.leader("__transaction_state", 0);
    let mut old = cluster.log(coordinator).transactional_producer("id").open().unwrap();
    cluster.isolate(coordinator);
    cluster.log(0).transactional_producer("id").open().unwrap();
    old.begin().unwrap().commit().unwrap_err();
}
