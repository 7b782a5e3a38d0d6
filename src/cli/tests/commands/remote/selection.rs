//! Tests of the options with which `consume` selects records. `differential` shows that a server agrees.

use serde_json::Value;

use super::differential::{START, create_log};
use crate::Workspace;

fn consume(workspace: &Workspace, arguments: &str) -> Vec<Value> {
    workspace.run(&format!("consume data {arguments} --json")).success().json_lines()
}

/// Returns the `count` records with the latest timestamps, in their original order.
fn latest(records: &[Value], count: usize) -> Vec<Value> {
    let time = |record: &Value| record["timestamp"].as_i64().unwrap();
    let is_among_latest = |record: &&Value| records.iter().filter(|other| time(other) > time(record)).count() < count;
    records.iter().filter(is_among_latest).cloned().collect()
}

#[test]
fn last_counts_records_despite_gaps_markers_and_partitions() {
    let workspace = Workspace::new();
    create_log(&workspace);
    for source in ["orders", "orders:1@17", "table", "payments", "payments --uncommitted", "orders --until 9"] {
        let all = consume(&workspace, source);
        for count in [0, 1, 2, 5, 1000] {
            assert_eq!(
                consume(&workspace, &format!("{source} --last {count}")),
                latest(&all, count),
                "{source} {count}"
            );
        }
    }
}

#[test]
fn options_apply_in_the_documented_order() {
    let workspace = Workspace::new();
    create_log(&workspace);
    let indexes = |arguments: &str| -> Vec<i64> {
        consume(&workspace, arguments).iter().map(|record| record["timestamp"].as_i64().unwrap() - START).collect()
    };
    assert_eq!(indexes("orders:0 --from 2 --until 5"), [6, 9, 12]);
    assert_eq!(indexes(&format!("orders --until @{}", START + 4)), [0, 3, 1, 2]);
    assert_eq!(indexes("orders:0 --key key-0 -n 3"), [0, 12, 24]);
    assert_eq!(indexes("orders --key key-0 --until 10 --last 3"), [24, 28, 20]);
    assert_eq!(indexes("orders:0 --last 3 -n 1"), [51]);
    assert_eq!(indexes("table --key first --last 1"), [0]);
    assert!(indexes("orders --from 5 --until 5").is_empty() && indexes("orders --key key").is_empty());
    assert_eq!(workspace.run("consume data orders --until 5 --follow").code, Some(2));
}
