//! Tests of `--server`, and of the options that only matter together with it.

pub(crate) mod differential;
mod failures;
mod running_groups;
mod selection;

use std::io::Write as _;

use serde_json::json;

use crate::serve::serve;
use crate::support::platform;
use crate::{Running, Workspace};

#[test]
#[cfg_attr(windows, ignore = "needs signals")]
fn standalone_server_behaves_like_its_directory() {
    let workspace = Workspace::new();
    differential::create_logs(&workspace, "data");
    let (mut server, address) = serve(&workspace, "");
    differential::compare(&workspace, &address);
    platform::stop(&mut server.0);
    differential::compare_state(&workspace, "data");
}

#[test]
fn server_can_be_named_anywhere_but_not_with_a_directory() {
    let workspace = Workspace::with_orders(2);
    let (_server, address) = serve(&workspace, "--partitions 3");
    for line in ["consume --server S orders --values", "consume orders --values --server=S"] {
        assert_eq!(workspace.ok(&line.replace('S', &address)), "value 0\nvalue 1\n");
    }
    for line in [
        "topics",
        "topics data orders --server 0",
        "topics data --user ann",
        "topics --server 0 --store bucket",
        "create-topic --server 0 new --create-log",
    ] {
        assert_eq!(workspace.run(line).code, Some(2), "{line}");
    }
    assert_eq!(workspace.ok(&format!("create-topic --server {address} new")), "created topic new with 3 partitions\n");
    assert!(workspace.run("delete-topic data orders --write").stderr.contains("`--server HOST:PORT`"));
}

#[test]
fn follow_prints_what_a_slow_pipe_produces() {
    let workspace = Workspace::with_orders(2);
    let (_server, address) = serve(&workspace, "");
    let spawn = |line: &str| Running(workspace.command(&format!("{line} --server {address}")).spawn().unwrap());
    let mut consumer = spawn("consume orders --last 1 --follow --values");
    let mut lines = consumer.lines();
    assert_eq!(lines.next().unwrap(), "value 1");
    let mut producer = spawn("produce orders");
    for value in ["first", "second"] {
        writeln!(producer.0.stdin.as_mut().unwrap(), "{value}").unwrap();
        assert_eq!(lines.next().unwrap(), value);
    }
}

#[test]
fn top_measures_the_rates_of_a_server() {
    let workspace = Workspace::with_orders(2);
    workspace.ok("groups data billing --reset 0 --topic orders --write");
    let (_server, address) = serve(&workspace, "");
    let mut top =
        Running(workspace.command(&format!("top --server {address} --json --interval 20ms")).spawn().unwrap());
    let mut samples = top.lines().map(|line| serde_json::from_str::<serde_json::Value>(&line).unwrap());
    let first = samples.next().unwrap();
    assert_eq!(
        (&first["groups"][0]["lag"], &first["staleness_ms"], &first["errors"]),
        (&json!(2), &json!(0), &json!([]))
    );
    workspace.run_with_input(&format!("produce --server {address} orders"), b"more\n").success();
    let growing = samples.find(|sample| sample["topics"][0]["records_per_second"].as_f64() > Some(0.0)).unwrap();
    assert_eq!(growing["topics"][0]["topic"], "orders");
    workspace.ok(&format!("groups --server {address} billing --reset +1 --write"));
    assert!(samples.any(|sample| sample["groups"][0]["records_per_second"].as_f64() > Some(0.0)));
}

#[test]
fn dead_letter_returns_to_the_partition_of_its_key() {
    let workspace = Workspace::new();
    workspace.ok("create-topic data orders --partitions 10 --create-log");
    workspace.ok("create-topic data dead-letters");
    workspace.run_with_input("produce data dead-letters --key abc", b"placed\n").success();
    let (_server, address) = serve(&workspace, "");
    let letter = workspace.ok(&format!("consume --server {address} dead-letters:0@0 -n 1 --json"));
    let send = |options: &str| {
        workspace.run_with_input(&format!("produce --server {address} {options} --json-input"), letter.as_bytes())
    };
    let refused = send("orders");
    assert_eq!((refused.code, refused.stdout.as_str()), (Some(1), "wrote 0 records to orders\n"));
    assert!(refused.stderr.contains("belongs in partition 7 of orders; add --by-key"), "{refused:?}");
    for options in ["orders --by-key", "orders --keep-partitions", "orders:3"] {
        send(options).success();
    }
    let records = workspace.run(&format!("consume --server {address} orders --json")).json_lines();
    let partitions: Vec<_> = records.iter().map(|record| record["partition"].as_u64().unwrap()).collect();
    assert_eq!(partitions, [0, 3, 7]);

    // A copy of a topic with the same name keeps its partitions, whichever partitioner chose them.
    let copy = workspace.ok(&format!("consume --server {address} orders:3 --json"));
    workspace.run_with_input(&format!("produce --server {address} orders --json-input"), copy.as_bytes()).success();
    assert_eq!(workspace.ok(&format!("consume --server {address} orders:3 --values")), "placed\nplaced\n");
}
