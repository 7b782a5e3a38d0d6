//! An invalid command prints a short error message and changes nothing.

use std::fs;

use taffrail::config::ClusterConfig;
use taffrail::types::NodeId;
use taffrail::{Log, Partition, PartitionConfig};

use super::{Run, Workspace};
use crate::support::kafka::copy_fixture;

/// The commands that open `DIR` for writing.
const WRITING: [&str; 6] = [
    "produce DIR orders",
    "create-topic DIR new",
    "configure DIR orders --retention 1h --write",
    "delete-records DIR orders --before latest --write",
    "delete-topic DIR orders --write",
    "groups DIR billing --reset earliest --topic orders --write",
];
/// The commands that only read `DIR`, including dry runs.
const READING: [&str; 11] = [
    "topics DIR",
    "topics DIR orders",
    "groups DIR",
    "consume DIR orders",
    "dump DIR orders:0",
    "verify DIR",
    "repair DIR",
    "configure DIR orders --retention 1h",
    "delete-records DIR orders --before latest",
    "delete-topic DIR orders",
    "groups DIR billing --reset earliest --topic orders",
];

#[test]
fn every_command_has_help() {
    let workspace = Workspace::new();
    let help = workspace.ok("--help");
    let commands = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    // A description that wraps continues on a line with more indentation.
    let commands = commands.filter(|line| !line.starts_with("   "));
    let names: Vec<_> =
        commands.filter_map(|line| line.split_whitespace().next()).filter(|name| *name != "help").collect();
    assert!(names.len() > 10, "{help}");
    for name in names {
        let run = workspace.run(&format!("{name} --json --help")).success();
        assert!(run.stderr.is_empty() && run.stdout.contains(&format!("Usage: taffrail {name} ")), "{run:?}");
        assert!(run.stdout.ends_with('\n') && run.stdout.lines().all(|line| line.len() <= 120), "{}", run.stdout);
        assert!(include_str!("../../../guide/cli.md").contains(&format!("| `{name}")), "the guide lacks {name}");
    }
}

#[test]
fn wrong_path_is_reported_and_not_modified() {
    let workspace = Workspace::new();
    for directory in ["empty", "unrelated/backup-2024"] {
        fs::create_dir_all(workspace.path(directory)).unwrap();
    }
    for file in ["file", "unrelated/notes.txt", "unrelated/backup-2024/notes.log"] {
        fs::write(workspace.path(file), "").unwrap();
    }
    let before = workspace.snapshot();
    let others = [
        "top DIR",
        "backup DIR copy",
        "repair DIR --write",
        "restore new --from DIR",
        "restore DIR --in-place",
        "export DIR broker",
    ];
    for path in ["missing", "empty", "file", "unrelated"] {
        for line in WRITING.iter().chain(&READING).chain(&others).chain(&["import new --from DIR", "dump DIR"]) {
            workspace.fails(&line.replace("DIR", path), path);
            assert!(workspace.snapshot() == before, "{line} changed {path}");
        }
    }
    workspace.fails("consume unrelated orders", "it contains no log");
    workspace.fails("create-topic unrelated orders --create-log", "it contains no log");
    assert!(workspace.snapshot() == before);
}

#[test]
#[cfg(unix)]
fn dump_of_a_pipe_or_device_asks_for_a_regular_file() {
    Workspace::new().fails("dump /dev/null", "is not a regular file; save its contents");
}

/// Returns the arguments of the first command that `message` suggests.
#[track_caller]
pub(super) fn suggestion(message: &str) -> &str {
    let (_, rest) = message.split_once("`taffrail ").expect(message);
    rest.split_once('`').unwrap().0
}

#[test]
fn command_that_is_suggested_for_a_file_or_partition_works() {
    let workspace = Workspace::with_orders(2);
    Partition::open(workspace.path("lone/wal"), PartitionConfig::new()).unwrap().close().unwrap();
    let before = workspace.snapshot();
    let others = ["top DIR", "backup DIR copy", "restore new --from DIR", "export DIR broker", "dump DIR"];
    for path in [
        "lone",
        "lone/wal",
        "data/orders-0",
        "data/orders-0/00000000000000000000.log",
        "data/orders-0/00000000000000000000.index",
    ] {
        for line in WRITING.iter().chain(&READING).chain(&others) {
            let run = workspace.run(&line.replace("DIR", path));
            if run.code != Some(0) {
                workspace.ok(suggestion(&run.stderr));
            }
        }
    }
    workspace.fails("topics lone/wal", "not a log; inspect it with `taffrail dump lone/wal`");
    workspace.fails("topics data/meta.properties", "not a directory; specify the log's directory, data");
    workspace.fails("topics .", "specify the log in ");
    assert!(workspace.snapshot() == before);
}

#[test]
fn command_that_is_suggested_for_corruption_repairs_it() {
    let segment = "data/orders-0/00000000000000000000.log";
    for line in ["verify data", "verify data/orders-0", "dump data orders:0", &format!("dump {segment}")] {
        let workspace = Workspace::with_orders(4);
        workspace.flip_bit(segment, 70);
        let run = workspace.run(line);
        assert_eq!((run.code, suggestion(&run.stdout)), (Some(1), "repair data"), "{line}");
        assert_eq!(suggestion(&workspace.run(&format!("{line} --json")).stderr), "repair data", "{line}");
        workspace.ok("repair data --write");
        workspace.ok("verify data");
    }
}

#[test]
fn suggested_path_is_not_taken_for_an_option() {
    let workspace = Workspace::with_orders(4);
    workspace.flip_bit("data/orders-0/00000000000000000000.log", 70);
    fs::rename(workspace.path("data"), workspace.path("-d")).unwrap();
    let repair = suggestion(&workspace.run("verify -- -d").stdout).to_owned();
    workspace.ok(&format!("{repair} --write"));
    workspace.ok("verify -- -d");
}

#[test]
fn duration_that_overflows_is_an_invalid_argument() {
    for line in [
        "top data --interval",
        "groups data --measure",
        "configure data orders --retention",
        "serve data --idle-timeout",
        "serve data --initial-rebalance-delay",
        "serve data --retention-check-interval",
    ] {
        let run = Workspace::new().run(&format!("{line} 18446744073709551615s1000ms"));
        assert!(run.code == Some(2) && run.stderr.contains("at most 15 digits"), "{line}: {run:?}");
    }
}

#[test]
fn repair_is_not_suggested_for_the_directory_of_a_copied_segment() {
    let workspace = Workspace::with_orders(4);
    let copy = "downloads/00000000000000000000.log";
    fs::create_dir(workspace.path("downloads")).unwrap();
    fs::copy(workspace.path("data/orders-0/00000000000000000000.log"), workspace.path(copy)).unwrap();
    workspace.flip_bit(copy, 70);
    let run = workspace.run(&format!("dump {copy}"));
    assert!(run.code == Some(1) && run.stdout.contains("that the damaged file belongs to"), "{run:?}");
}

#[test]
fn unknown_names_are_reported_before_the_log_is_opened() {
    let workspace = Workspace::with_orders(2);
    // Opening the log for writing would create this file again, so the final comparison detects any such open.
    fs::remove_file(workspace.path("data/reserve.taffrail")).unwrap();
    let before = workspace.snapshot();
    for line in WRITING.iter().chain(&READING).chain(&["export DIR broker --topic orders"]) {
        if line.contains("orders") {
            workspace.fails(&line.replace("DIR", "data").replace("orders", "typo"), "typo");
        }
    }
    workspace.fails("groups data nobody", "unknown group");
    workspace.fails("groups data nobody --reset latest --write", "unknown group");
    workspace.fails("configure data orders --set retention=1 --write", "retention");
    workspace.fails("configure data orders --write", "specify --retention");
    workspace.fails("configure data orders --set num.partitions=2", "cannot change the partition count");
    workspace.fails("create-topic data orders", "already exists");
    workspace.fails("delete-records data orders --before 3 --write", "offset 3 is beyond the end of orders-0");
    workspace.fails("topics data/orders-0", "specify the log's directory, data,");
    workspace.fails("dump data", "add TOPIC:PARTITION");
    workspace.fails("top data", "needs a terminal");
    assert_eq!(workspace.run("configure data orders --retention-size=-2 --write").code, Some(2));
    assert!(workspace.snapshot() == before);
}

#[test]
fn running_log_can_be_read_but_not_changed() {
    let workspace = Workspace::with_orders(2);
    let _log = workspace.open();
    let before = workspace.snapshot();
    for line in READING {
        assert!(!workspace.ok(&line.replace("DIR", "data")).is_empty(), "{line}");
        assert!(!workspace.run(&format!("{} --json", line.replace("DIR", "data"))).success().stdout.contains("  "));
    }
    for line in WRITING.iter().chain(&["repair DIR --write", "export DIR broker"]) {
        workspace.fails(&line.replace("DIR", "data"), &format!("data is in use by process {}", std::process::id()));
    }
    assert!(workspace.snapshot() == before);
}

#[test]
fn locked_log_names_the_option_that_works_while_it_is_served() {
    let workspace = Workspace::with_orders(2);
    let _log = workspace.open();
    for line in WRITING {
        let run = workspace.run(&line.replace("DIR", "data"));
        assert!(run.stderr.contains("replace the directory with `--server"), "{run:?}");
    }
    assert!(!workspace.run("repair data --write").stderr.contains("--server"));
}

#[test]
fn backups_cluster_nodes_and_brokers_are_not_opened_for_writing() {
    let workspace = Workspace::with_orders(2);
    workspace.ok("backup data copy");
    Log::builder(workspace.path("data"))
        .convert_to_cluster(NodeId(1), &ClusterConfig::new("shop", [NodeId(1)]))
        .unwrap();
    workspace.extract_broker();
    fs::create_dir(workspace.path("zookeeper")).unwrap();
    copy_fixture(&workspace.path("zookeeper"), /* with_broker_files */ true);
    fs::write(workspace.path("zookeeper/meta.properties"), "version=0\nbroker.id=1\n").unwrap();
    let before = workspace.snapshot();
    for (path, expected) in [
        ("copy", "it is a backup"),
        ("data", "it belongs to a cluster"),
        ("broker", "taffrail import"),
        ("zookeeper", "it has no metadata log"),
    ] {
        for line in WRITING {
            workspace.fails(&line.replace("DIR", path), expected);
        }
        workspace.ok(&format!("verify {path}"));
        workspace.ok(&format!("dump {path} orders:0"));
    }
    for (path, expected) in [("copy", "this is a backup from"), ("data", "one node of a cluster")] {
        let run = workspace.run(&format!("consume {path} orders --values")).success();
        assert!(run.stdout == "value 0\nvalue 1\n" && run.stderr.contains(expected), "{run:?}");
    }
    assert!(workspace.snapshot() == before);
}

#[test]
#[cfg(unix)]
fn root_does_not_write_to_the_log_of_another_user() {
    let workspace = Workspace::with_orders(2);
    // Only root can change a directory's owner, so the test does nothing for other users.
    if std::os::unix::fs::chown(workspace.path("data/__taffrail_metadata-0"), Some(54_321), None).is_ok() {
        for line in WRITING.iter().chain(&["repair DIR --write"]) {
            workspace.fails(&line.replace("DIR", "data"), "belongs to user 54321");
        }
    }
}

/// Simulates `taffrail ... | head`.
#[test]
fn closed_pipe_is_not_an_error_and_hides_no_problem() {
    let workspace = Workspace::with_orders(5000);
    let run = |line: &str, closes_stderr: bool| {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = workspace.command(line);
        if closes_stderr {
            command.stderr(writer.try_clone().unwrap());
        }
        let run = Run::of(command.stdout(writer), b"");
        let other_lines = run.stderr.lines().filter(|line| !line.starts_with("note: the log is closed"));
        (run.code, other_lines.collect::<String>())
    };
    for line in [
        "consume data orders",
        "consume data orders --follow",
        "dump data/orders-0 --json",
        "dump data/orders-0",
        "top data --json --interval 10ms",
        "topics data",
        "verify data",
        "produce data orders",
        "topics --help",
    ] {
        assert_eq!(run(line, /* closes_stderr */ false), (Some(0), String::new()), "{line}");
    }
    assert!(workspace.open().partition(("orders", 0)).unwrap().recovery().clean_shutdown);
    assert_eq!(run("topics missing", /* closes_stderr */ true).0, Some(1));
    workspace.flip_bit("data/orders-0/00000000000000000000.log", 70);
    assert_eq!(run("verify data", /* closes_stderr */ false), (Some(1), String::new()));
}
