//! The commands on a tiered log, whose store is the directory `bucket`.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};

use serde_json::json;

use super::errors::suggestion;
use super::{Run, Running, Workspace};
use crate::fake_server::FakeServer;
use crate::support::kafka::format_broker;
use crate::support::platform;
use crate::support::platform::symlink;
use crate::support::trees::snapshot_directory;
use crate::support::wait_until;

/// Returns a log with 20 records that are only in the store, and one that is in both tiers.
fn tiered_orders() -> Workspace {
    let workspace = Workspace::with_orders(20);
    workspace.open().partition(("orders", 0)).unwrap().roll().unwrap();
    fs::create_dir(workspace.path("bucket")).unwrap();
    workspace.ok("configure data orders --set remote.storage.enable=true --store bucket --write");
    workspace.ok("configure data orders --set local.retention.bytes=0 --store bucket --write");
    workspace.ok("configure data orders --set local.retention.bytes=-2 --store bucket --write");
    workspace.run_with_input("produce data orders --store bucket", b"value 20\n").success();
    workspace
}

fn values(from: u64) -> String {
    (from..21).map(|number| format!("value {number}\n")).collect::<Vec<_>>().concat()
}

#[test]
fn reading_commands_cover_both_tiers() {
    let workspace = tiered_orders();
    let topic = workspace.run("topics data orders --store bucket --json").success().json();
    let fields = ["log_start_offset", "local_start_offset", "tiered_offset", "size_bytes", "remote_size_bytes"];
    assert_eq!(fields.map(|name| topic["partitions"][0][name].as_u64().unwrap()), [0, 20, 21, 76, 1586]);
    assert_eq!(workspace.run("topics data --json").success().json()["remote_size_bytes"], json!(null));
    assert_eq!(workspace.ok("consume data orders --values --store bucket"), values(0));
    assert_eq!(workspace.ok("consume data orders:0@20 --values"), values(20));
    assert!(workspace.ok("dump data orders:0").contains(", log start 0, tiered offset 21;"));
    assert!(workspace.ok("verify data").contains("not checked without --store: offsets 0..21 of orders-0"));
    assert_eq!(workspace.run("verify data --store bucket --json").success().json()["remote_size_bytes"], 1586);
}

#[test]
fn attach_lists_the_loss_and_continues_in_an_empty_store() {
    let workspace = tiered_orders();
    fs::create_dir(workspace.path("empty")).unwrap();
    assert!(workspace.ok("attach data --store empty").contains("lost: offsets 0..20 of orders-0"));
    assert!(!workspace.path("empty/metadata").exists());
    workspace.ok("attach data --store empty --write");
    workspace.ok("restore new --store empty --rehearse");
    assert_eq!(workspace.ok("consume new orders --values --store empty"), values(20));
}

#[test]
fn errors_name_the_missing_flag() {
    let workspace = tiered_orders();
    for command in ["consume data orders", "produce data orders", "create-topic data other", "backup data copy"] {
        workspace.fails(command, "add --store URL");
    }
    workspace.fails("serve data --listen 127.0.0.1:0", "add --store URL");
    workspace.fails("topics data --store s3://user:secret@bucket", "must not have a user");
    for flags in ["--store bucket", "--rehearse", "--from x --rehearse", "--store bucket --rehearse --take-over"] {
        assert_eq!(workspace.run(&format!("restore new {flags}")).code, Some(2), "{flags}");
    }
}

#[test]
fn repair_downloads_uploaded_records_unless_told_to_discard_them() {
    for (flag, expected) in [("--store bucket", "value 20\n"), ("--discard-uploaded", "")] {
        let workspace = tiered_orders();
        fs::remove_file(workspace.path("data/orders-0/00000000000000000020.log")).unwrap();
        assert_eq!(workspace.run("repair data --write").code, Some(1));
        let outcome = if expected.is_empty() { "discarded: offsets 20..21" } else { "downloaded: all" };
        assert!(workspace.ok(&format!("repair data --write {flag}")).contains(outcome));
        assert_eq!(workspace.ok("consume data orders:0@20 --values"), expected);
    }
}

#[test]
fn repair_that_verify_suggests_uses_the_store() {
    let workspace = tiered_orders();
    workspace.flip_bit("data/orders-0/00000000000000000020.log", 70);
    let repair = suggestion(&workspace.run("verify data --store bucket").stdout).to_owned();
    workspace.ok(&format!("{repair} --write"));
    assert_eq!(workspace.ok("consume data orders:0@20 --values"), "value 20\n");
}

#[test]
fn copies_include_or_list_the_remote_records() {
    let workspace = tiered_orders();
    assert!(workspace.ok("backup data copy --local-only").contains("omitted: offsets 0..20 of orders-0"));
    workspace.ok("backup data copy --store bucket");
    workspace.ok("restore new --from copy");
    assert_eq!(workspace.ok("consume new orders --values"), values(0));

    format_broker(&workspace.path("broker"));
    workspace.fails("export data broker", "--local-only");
    let report = workspace.run("export data broker --store bucket --json").success().json();
    assert_eq!((&report["copied_bytes"], &report["omitted_offsets"]), (&json!(1586), &json!({})));
}

#[test]
fn dry_run_counts_remote_records() {
    let workspace = tiered_orders();
    let estimate = |flags: &str| workspace.ok(&format!("configure data orders --store bucket {flags}"));
    assert!(estimate("--retention 1d").contains("about 0 records"));
    assert!(estimate("--retention-size 750").contains("about 11 records"));
    assert!(estimate("--set remote.storage.enable=false").contains("about 20 records"));
}

#[test]
fn restore_has_the_changes_of_earlier_commands() {
    let workspace = tiered_orders();
    workspace.ok("create-topic data deleted --set remote.storage.enable=true --store bucket");
    workspace.ok("delete-topic data deleted --store bucket --write");
    workspace.ok("groups data billing --reset 12 --topic orders --store bucket --write");
    workspace.ok("delete-records data orders --before 5 --store bucket --write");

    let bucket = snapshot_directory(&workspace.path("bucket"));
    assert!(workspace.run("restore new --store bucket --take-over").success().stderr.contains("add --write"));
    workspace.fails("restore data --store bucket --take-over", "data is not empty");
    workspace.fails("restore data --store bucket --rehearse", "data is not empty");
    workspace.ok("restore replica --store bucket --read-replica");
    assert_eq!(workspace.ok("consume replica orders --values --store bucket"), values(5));
    workspace.ok("restore rehearsal --store bucket --rehearse");
    workspace.run_with_input("produce rehearsal orders --store bucket", b"local\n").success();
    assert!(snapshot_directory(&workspace.path("bucket")) == bucket && !workspace.path("new").exists());

    let report = workspace.run("restore new --store bucket --take-over --write --json").success().json();
    assert_eq!(
        (&report["owner_epoch"], &report["offsets"]),
        (&json!(1), &json!({"orders-0": {"start": 5, "end": 21}}))
    );
    assert_eq!(workspace.run("groups new --store bucket --json").success().json()["lag"], 9);
    workspace.ok("verify new --store bucket");
    workspace.ok("backup new copy --store bucket");
    assert_eq!(workspace.ok("consume copy orders --values"), values(5));
    assert!(workspace.run("verify data --store bucket").stdout.contains("a restore has taken over"));
    workspace.fails("create-topic data late --store bucket", "this log cannot upload");
}

#[test]
#[cfg_attr(windows, ignore = "needs symbolic links")]
fn wrong_store_is_reported() {
    let workspace = tiered_orders();
    fs::create_dir(workspace.path("empty")).unwrap();
    workspace.fails("create-topic data other --store empty", "the change is saved");
    // The store fails with an error that is worth a retry.
    fs::create_dir(workspace.path("broken")).unwrap();
    symlink("metadata", workspace.path("broken/metadata")).unwrap();
    workspace.fails("delete-topic data other --store broken --write", "check the store's address and health");

    let mut server = Running(workspace.command("serve data --listen 127.0.0.1:0 --store empty").spawn().unwrap());
    let mut lines = BufReader::new(server.0.stderr.take().unwrap()).lines().map(Result::unwrap);
    let warning = lines.find(|line| line.contains(" WARN failed to ")).unwrap();
    assert!(warning.contains("empty/metadata"), "{warning}");
}

#[test]
fn deletions_describe_their_effect_on_the_store() {
    let workspace = tiered_orders();
    for command in ["delete-topic data orders", "configure data orders --set remote.storage.enable=false"] {
        assert!(workspace.ok(&format!("{command} --store bucket")).contains("delete 1.5 KiB from the object store"));
        assert!(workspace.ok(command).contains("all of the topic's records from the object store"));
    }
    workspace.ok("restore rehearsal --store bucket --rehearse");
    let run = workspace.run("delete-topic rehearsal orders --store bucket --write").success();
    assert!(run.stderr.contains("the records in the object store are kept"), "{run:?}");
}

#[test]
fn restore_names_missing_objects_and_skips_them_on_request() {
    let workspace = tiered_orders();
    let files = snapshot_directory(&workspace.path("bucket"));
    for path in files.keys().filter(|path| path.extension() == Some("data".as_ref())) {
        fs::remove_file(path).unwrap();
    }
    workspace.fails("restore new --store bucket --take-over", "is missing (offsets 0..20 of orders-0)");
    assert!(!workspace.ok("restore copy --store bucket --rehearse --partial").contains("restored: offsets"));
    workspace.fails("restore new --store bucket --take-over --write", "is missing (offsets 0..20 of orders-0)");
    let report = workspace.run("restore new --store bucket --take-over --write --partial --json").success().json();
    assert_eq!((&report["owner_epoch"], &report["unreadable_objects"][0]["problem"]), (&json!(1), &json!("missing")));
}

#[test]
fn consume_names_the_offsets_of_a_damaged_object() {
    let workspace = tiered_orders();
    let files = snapshot_directory(&workspace.path("bucket"));
    let oldest = files.keys().find(|path| path.extension() == Some("data".as_ref())).unwrap();
    let mut bytes = fs::read(oldest).unwrap();
    bytes[70] ^= 1;
    fs::write(oldest, bytes).unwrap();
    workspace.fails("consume data orders --store bucket", "offsets 0..20 of orders-0");
    fs::remove_file(oldest).unwrap();
    workspace.fails("consume data orders --store bucket", "offsets 0..20 of orders-0");
}

#[test]
#[cfg_attr(windows, ignore = "needs signals")]
fn ctrl_c_ends_the_wait_for_a_hung_store() {
    let workspace = tiered_orders();
    let server = FakeServer::start(&[""]);
    let mut command = workspace.command("produce data orders --store s3://bucket");
    command.env_clear().env("AWS_ENDPOINT", server.url());
    command.envs([("AWS_ALLOW_HTTP", "true"), ("AWS_SKIP_SIGNATURE", "true")]);
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(b"last\n").unwrap();
    wait_until("the record is visible", || workspace.ok("consume data orders:0@20").contains("last"));
    platform::interrupt(&mut child);
    let run = Run::wait(child);
    assert_eq!((run.code, run.stdout.as_str()), (Some(130), "wrote 1 record to orders\n"), "{run:?}");
    assert!(run.stderr.contains("uploaded only when the log runs again"), "{run:?}");
}
