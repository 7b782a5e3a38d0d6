//! Tests what the commands say about groups. Each runs on a directory, and then on a server.

use std::time::Duration;

use taffrail::admin::OffsetResetTarget;
use taffrail::{Log, Record};

use crate::Workspace;
use crate::serve::serve;

/// Calls `check` with the arguments that name the log.
fn on_directory_and_server(workspace: &Workspace, check: impl Fn(&str)) {
    check("data");
    let (_server, address) = serve(workspace, "");
    check(&format!("--server {address}"));
}

fn process_plainly(log: &Log, group: &str) {
    let mut consumer = log.consumer(group).subscribe(["orders"]).open().unwrap();
    assert!(!consumer.poll(Duration::from_secs(10)).unwrap().is_empty());
    consumer.commit().unwrap();
    consumer.close().unwrap();
}

#[test]
fn partition_that_was_added_while_a_group_was_stopped_counts_for_it() {
    let workspace = Workspace::with_orders(2);
    let log = workspace.open();
    process_plainly(&log, "billing");
    log.reset_group_offsets("billing", "orders", OffsetResetTarget::Latest).unwrap();
    log.close().unwrap();
    // This run of the log never loads the group.
    let log = workspace.open();
    log.increase_partitions_to("orders", 2).unwrap();
    let producer = log.producer().open().unwrap();
    for _ in 0..3 {
        producer.send("orders", Record::new("late").partition(1)).unwrap().wait().unwrap();
    }
    log.partition(("orders", 1)).unwrap().roll().unwrap();
    log.close().unwrap();

    on_directory_and_server(&workspace, |log| {
        assert_eq!(workspace.run(&format!("groups {log} --json")).success().json()["lag"], 3);
        for command in [
            format!("delete-records {log} orders --before latest"),
            format!("configure {log} orders --set retention.bytes=0"),
        ] {
            let warnings = workspace.run(&command).success().stderr;
            assert!(
                warnings.contains("group \"billing\" has not read offsets 0..3 of orders-1"),
                "{command}: {warnings}"
            );
        }
        let plan = workspace.run(&format!("groups {log} billing --reset +1 --json")).success().json_lines();
        assert_eq!(plan.iter().map(|row| row["new_offset"].as_u64().unwrap()).collect::<Vec<_>>(), [2, 1]);
    });
}
