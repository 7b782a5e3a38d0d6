//! Tests of the audit log's intervals. `src/cli/tests/commands/security` tests its events.

use std::fs;
use std::time::Duration;

use taffrail::Offset;
use taffrail::admin::OffsetResetTarget;
use taffrail::wire::Access;
use tempfile::NamedTempFile;
use tracing::Dispatch;
use tracing::subscriber::{NoSubscriber, set_default};

use super::{Broker, fetch};

#[test]
fn omitted_events_are_reported_after_the_interval_and_at_close() {
    // With only one subscriber, `tracing` disables an event for all threads if another test emits it first.
    let _second_subscriber = Dispatch::new(NoSubscriber::default());
    let file = NamedTempFile::new().unwrap();
    let _guard = set_default(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish());
    let logged = |event: &str| fs::read_to_string(file.path()).unwrap().matches(event).count();
    let broker = Broker::with(|server| server.authorizer(|_: &Access<'_>| false));
    let mut client = broker.connect();
    let mut deny = |count: u32| {
        for _ in 0..count {
            assert_eq!(fetch(&mut client, "orders", 0).error, 29);
        }
    };

    deny(25);
    broker.log.tick();
    assert_eq!(logged(r#"denied topic="orders""#), 20);
    assert_eq!(logged("omitted"), 0);
    broker.clock.advance(Duration::from_secs(10));
    broker.log.tick();
    assert_eq!(logged("omitted 5 of 25 denials"), 1);

    deny(27);
    broker.log.close().unwrap();
    assert_eq!(logged("omitted 7 of 27 denials"), 1);
    assert_eq!(logged("omitted"), 2);
}

#[test]
fn changes_of_an_admin_client_are_logged() {
    let _second_subscriber = Dispatch::new(NoSubscriber::default());
    let file = NamedTempFile::new().unwrap();
    let _guard = set_default(tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).finish());
    let broker = Broker::new();
    let mut client = super::operator::connect(&broker.server);
    client.reset_group_offsets("billing", "orders", OffsetResetTarget::Latest).unwrap();
    client.delete_group("billing").unwrap();
    client.delete_records(("orders", 0), Offset(0)).unwrap();
    let events = fs::read_to_string(file.path()).unwrap();
    for action in [
        r#"reset group "billing" in {"orders"} to Latest: done"#,
        r#"delete group "billing": done"#,
        "delete the records of orders-0 before offset 0: done",
    ] {
        assert!(events.contains(action), "{events}");
    }
}
