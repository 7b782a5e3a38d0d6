//! Follows the procedures in `src/guide/runbook.md` and `src/guide/backups.md`.

use std::fs;

use serde_json::json;
use taffrail::storage::MemoryStorage;
use taffrail::testkit::LogTestExt as _;
use taffrail::{BatchBuilder, Log, Offset, Record, TopicConfig};

use super::Workspace;
use crate::support::platform::unpack;
use crate::support::trees::{copy_tree, snapshot_directory, snapshot_storage};

const FIRST_SEGMENT: &str = "data/orders-0/00000000000000000000.log";
const METADATA_SEGMENT: &str = "data/__taffrail_metadata-0/00000000000000000000.log";
/// The size of a batch in `Workspace::with_orders`.
const BATCH_BYTES: usize = 75;

impl Workspace {
    /// Extracts the directory of a real broker to `broker`.
    pub(super) fn extract_broker(&self) {
        let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/kafka-broker/broker.tar.gz");
        unpack(archive, self.path(""));
    }

    /// Creates a log whose topic `orders` has one record in each of four partitions. That of partition 0 is only in the
    /// journal. The log is written in memory, so that its files are not from this machine's current boot.
    fn after_power_loss() -> Self {
        let storage = MemoryStorage::new(1);
        let builder = Log::builder("data").storage(storage.shared()).background_threads(false).disk_reserve_bytes(0);
        let log = builder.open().unwrap();
        log.create_topic("orders", TopicConfig::new().partitions(4)).unwrap();
        let partitions: Vec<_> = (0..4).map(|index| log.raw_partition("orders", index).unwrap()).collect();
        for partition in &partitions {
            let mut batch = BatchBuilder::new();
            batch.push(&Record::new("value 0")).unwrap();
            // The partitions are synced together below.
            let _append = partition.append(&mut batch).unwrap();
        }
        partitions.iter().try_for_each(|partition| partition.sync()).unwrap();

        let workspace = Self::new();
        for (path, contents) in snapshot_storage(&storage) {
            let Some(contents) = contents else { continue };
            let target = workspace.0.path().join(path);
            fs::create_dir_all(target.parent().unwrap()).unwrap();
            fs::write(target, contents).unwrap();
        }
        fs::write(workspace.path(FIRST_SEGMENT), b"").unwrap();
        workspace
    }

    /// Returns the offsets of the records that `consume` prints for the topic `orders`.
    fn offsets(&self, directory: &str) -> Vec<u64> {
        let records = self.run(&format!("consume {directory} orders --json")).success().json_lines();
        records.iter().map(|record| record["offset"].as_u64().unwrap()).collect()
    }
}

#[test]
fn commands_in_the_guide_have_valid_arguments() {
    let pages = [
        include_str!("../../../guide/backups.md"),
        include_str!("../../../guide/cli.md"),
        include_str!("../../../guide/moving_to_kafka.md"),
        include_str!("../../../guide/runbook.md"),
        include_str!("../../../guide/scaling.md"),
    ];
    let commands = pages.iter().flat_map(|page| page.lines()).flat_map(|line| line.split(" | "));
    let lines: Vec<_> = commands.filter_map(|command| command.trim().strip_prefix("taffrail ")).collect();
    assert!(lines.len() > 20, "{lines:?}");
    for line in lines {
        // The guide keeps addresses in shell variables. This one is remote, so `serve` refuses to start on it.
        let mut line = line.to_owned();
        for variable in ["$CLIENTS_1", "$CLIENTS_2", "$CLIENTS_4", "$PEER_1", "$PEER_2", "$PEER_3", "$PEER_4"] {
            line = line.replace(variable, "192.0.2.1:9092");
        }
        // Nothing can listen on port 0.
        let line = line.replace("$SERVER", "127.0.0.1:0");
        // Make absolute paths relative, so that no command can reach a real log.
        let run = Workspace::new().run(&line.split('#').next().unwrap().replace(" /", " "));
        assert!(matches!(run.code, Some(0 | 1)), "{line}: {run:?}");
    }
}

#[test]
fn configure_delete_records_and_delete_topic_free_space() {
    let workspace = Workspace::with_orders(10);
    let report = workspace.run("configure data orders --retention-size 300 --write --json").json();
    assert_eq!(report["freed_bytes"], 5 * BATCH_BYTES);
    assert_eq!(report["new_settings"], json!({"retention.bytes": "300"}));
    assert!(!workspace.path(FIRST_SEGMENT).exists());
    assert_eq!(workspace.run("delete-records data orders --before 8 --write --json").json()["freed_bytes"], 0);
    assert_eq!(workspace.offsets("data"), [8, 9]);
    let report = workspace.run("delete-records data orders:0 --before latest --write --json").json();
    assert_eq!((&report["freed_bytes"], &report["new_start_offset"]), (&json!(5 * BATCH_BYTES), &json!(10)));
    workspace.ok("delete-topic data orders --write");
    assert!(workspace.ok("topics data") == "no topics\n" && !workspace.path("data/orders-0").exists());
}

#[test]
fn changes_replay_the_journal_after_a_power_loss() {
    for (line, field, expected) in [
        ("configure data orders --retention-size 0", "freed_bytes", 4 * BATCH_BYTES),
        ("delete-records data orders:0 --before latest", "freed_bytes", BATCH_BYTES),
        ("delete-topic data orders", "size_bytes", 4 * BATCH_BYTES),
        ("groups data billing --reset latest --topic orders:0", "new_offset", 1),
    ] {
        let workspace = Workspace::after_power_loss();
        workspace.fails("consume data orders:0", "only in the log's journal");
        let before = workspace.snapshot();
        workspace.run(line);
        assert_eq!(workspace.snapshot(), before, "{line}");
        let report = workspace.run(&format!("{line} --write --json")).success().json();
        assert_eq!(report[field], expected, "{line}");
    }
}

#[test]
fn produce_continues_after_the_records_in_the_journal() {
    let workspace = Workspace::after_power_loss();
    workspace.run_with_input("produce data orders:0", b"value 1\n").success();
    let records = workspace.run("consume data orders:0 --json").success().json_lines();
    let values: Vec<_> = records.iter().map(|record| record["value"].as_str().unwrap()).collect();
    assert_eq!(values, ["value 0", "value 1"]);
}

#[test]
fn dry_runs_show_the_freed_space_and_the_unread_records() {
    for (line, freed_batches, unread) in [
        ("delete-records data orders --before 4", 0, "2..4"),
        ("delete-records data orders --before 7", 5, "2..7"),
        ("delete-records data orders --before latest", 10, "2..10"),
        ("configure data orders --retention-size 300", 5, "2..5"),
        ("configure data orders --retention-size 0", 10, "2..10"),
    ] {
        let workspace = Workspace::with_orders(10);
        workspace.ok("groups data billing --reset 2 --topic orders --write");
        let planned = workspace.run(&format!("{line} --json")).success();
        assert_eq!(planned.json()["freed_bytes"], freed_batches * BATCH_BYTES, "{line}");
        assert!(
            planned.stderr.contains(&format!("\"billing\" has not read offsets {unread} of orders-0")),
            "{planned:?}"
        );
        assert_eq!(workspace.run(&format!("{line} --json --write")).success().json(), planned.json(), "{line}");
    }
    let workspace = Workspace::with_orders(10);
    assert!(workspace.ok("configure data orders --retention 7d").contains("about 0 records"));
}

#[test]
fn topics_reports_missing_segments() {
    for remove in [|path| fs::remove_file(path), |path: std::path::PathBuf| fs::remove_dir_all(path.parent().unwrap())]
    {
        let workspace = Workspace::with_orders(10);
        remove(workspace.path(FIRST_SEGMENT)).unwrap();
        for run in [workspace.run("topics data"), workspace.run("topics data orders")] {
            assert!(run.code == Some(1) && run.stderr.contains("orders-0"), "{run:?}");
        }
    }
}

#[test]
fn dump_accepts_an_unmanaged_partition_of_any_name() {
    let workspace = Workspace::new();
    taffrail::Partition::open(workspace.path("wal"), taffrail::PartitionConfig::new()).unwrap().close().unwrap();
    workspace.ok("dump wal");
}

#[test]
fn verify_agrees_with_the_log_and_repair_keeps_every_intact_batch() {
    /// A way to damage the first segment, and the offsets that it makes unreadable.
    type Case = (fn(&Workspace), std::ops::Range<u64>);
    let cases: [Case; 4] = [
        (|workspace| fs::remove_file(workspace.path(FIRST_SEGMENT)).unwrap(), 0..5),
        (|workspace| fs::write(workspace.path(FIRST_SEGMENT), "").unwrap(), 0..5),
        (
            |workspace| {
                fs::File::options().write(true).open(workspace.path(FIRST_SEGMENT)).unwrap().set_len(160).unwrap();
            },
            2..5,
        ),
        (|workspace| workspace.flip_bit(FIRST_SEGMENT, BATCH_BYTES + 70), 1..2),
    ];
    for (damage, lost) in cases {
        let workspace = Workspace::with_orders(10);
        damage(&workspace);
        let damaged = fs::read(workspace.path(FIRST_SEGMENT)).unwrap_or_default();
        let verified = workspace.run("verify data --json");
        let problems = verified.json()["problems"].clone();
        assert_eq!((verified.code, &problems[0]["offsets"]), (Some(1), &json!({"start": lost.start, "end": lost.end})));
        let consumed = workspace.run("consume data orders");
        assert_eq!((consumed.code, consumed.stdout.lines().count() as u64), (Some(1), lost.start));
        assert!(consumed.stderr.contains(&format!("offsets {lost:?}")), "{consumed:?}");
        let log = workspace.open();
        let ranges = log.partition(("orders", 0)).unwrap().verify().unwrap();
        assert_eq!(ranges[0].offsets, Offset(lost.start)..Offset(lost.end));
        log.close().unwrap();
        let produced = workspace.run_with_input("produce data orders", b"rejected\n");
        assert!(produced.code == Some(1) && produced.stderr.contains("`taffrail repair`"), "{produced:?}");

        let before = workspace.snapshot();
        let planned = workspace.run("repair data --json");
        assert_eq!((planned.code, &planned.json()["repaired"][0]["offsets"]), (Some(1), &problems[0]["offsets"]));
        assert!(workspace.snapshot() == before);
        let report = workspace.run("repair data --write --json").success().json();
        let original = workspace.path(report["originals"].as_str().unwrap()).join(&FIRST_SEGMENT["data/".len()..]);
        assert_eq!(fs::read(original).unwrap_or_default(), damaged);
        assert!(workspace.ok("verify data").ends_with("no problems found\n"));
        workspace.run_with_input("produce data orders", b"accepted\n").success();
        assert_eq!(workspace.offsets("data"), (0..=10).filter(|offset| !lost.contains(offset)).collect::<Vec<_>>());
    }
}

#[test]
fn lost_settings_are_listed_and_can_be_set_again() {
    let workspace = Workspace::with_orders(10);
    workspace.ok("configure data orders --retention 3d --write");
    let bytes = fs::read(workspace.path(METADATA_SEGMENT)).unwrap();
    fs::write(workspace.path(METADATA_SEGMENT), &bytes[..bytes.len() - 10]).unwrap();
    workspace.fails("create-topic data new", "`taffrail ");
    assert!(workspace.ok("repair data --write").contains("warning: topic orders lost its settings"));
    assert_eq!(workspace.run("topics data orders --json").json()["imported"], true);
    workspace.ok("configure data orders --retention 3d --write");
    let topic = workspace.run("topics data orders --json").json();
    assert_eq!((&topic["imported"], &topic["settings"]), (&json!(false), &json!({"retention.ms": "259200000"})));
    assert_eq!(workspace.offsets("data").len(), 10);
}

#[test]
fn backup_of_a_running_log_is_restored() {
    let workspace = Workspace::with_orders(10);
    workspace.ok("groups data billing --reset 4 --topic orders --write");
    let _log = workspace.open();
    let first = workspace.run("backup data copy --json").success().json();
    let second = workspace.run("backup data copy --json").success().json();
    assert!(second["copied_bytes"].as_u64() < first["copied_bytes"].as_u64(), "{first} {second}");
    let backup = snapshot_directory(&workspace.path("copy"));
    workspace.fails("restore data --from copy", "data is not empty");
    workspace.fails("restore copy --from copy", "copy is not empty");
    workspace.fails("restore new --from data", "not a backup");
    workspace.ok("restore new --from copy");
    assert!(snapshot_directory(&workspace.path("copy")) == backup);
    workspace.run_with_input("produce new orders", b"more\n").success();
    assert_eq!(workspace.offsets("new"), (0..=10).collect::<Vec<_>>());
    assert_eq!(workspace.run("groups new billing --json").json()["committed"], 4);
}

#[test]
fn corrupt_backup_is_restored_in_place_and_repaired() {
    let workspace = Workspace::with_orders(10);
    workspace.ok("backup data copy");
    workspace.flip_bit("copy/orders-0/00000000000000000000.log", 70);
    assert_eq!(workspace.run("verify copy").code, Some(1));
    workspace.fails("restore new --from copy", "offsets 0..1");
    copy_tree(&workspace.path("copy"), &workspace.path("salvaged"));
    let run = workspace.run("restore salvaged --in-place");
    assert!(run.stdout.starts_with("restored 1 topic"), "{run:?}");
    workspace.ok("repair salvaged --write");
    assert_eq!(workspace.offsets("salvaged"), (1..10).collect::<Vec<_>>());
    // The failed restore can be repeated with a good backup.
    workspace.ok("backup data good");
    workspace.ok("restore new --from good");
    assert_eq!(workspace.offsets("new").len(), 10);
}

#[test]
fn broker_is_imported_and_absent_partitions_are_a_problem() {
    let workspace = Workspace::new();
    workspace.extract_broker();
    let source = snapshot_directory(&workspace.path("broker"));
    let report = workspace.run("import data --from broker --json").success().json();
    assert!(report["topics"].as_array().unwrap().iter().any(|topic| topic["topic"] == "orders"), "{report}");
    assert!(snapshot_directory(&workspace.path("broker")) == source);
    workspace.ok("verify data");
    assert!(!workspace.offsets("data").is_empty() && !workspace.run("groups data --json").json_lines().is_empty());
    workspace.fails("import data --from broker", "new or empty directory");

    fs::remove_dir_all(workspace.path("broker/orders-1")).unwrap();
    let run = workspace.run("import partial --from broker");
    assert!(run.code == Some(1) && run.stdout.contains("problem: absent partitions: orders-1\n"), "{run:?}");
}
