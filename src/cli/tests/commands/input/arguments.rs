//! Positions, durations, sizes and settings.

use serde_json::{Value, json};
use taffrail::config::Durability;
use taffrail::consumer::StartOffset;
use taffrail::{Record, Timestamp, TopicConfig};

use crate::Workspace;
use crate::serve::serve;

/// Runs `check` with the arguments that name the directory, and then with those that name a server.
fn on_both_backends(workspace: &Workspace, check: impl Fn(&str)) {
    check("data");
    let (_server, address) = serve(workspace, "");
    check(&format!("--server {address}"));
}

#[test]
fn positions_are_accepted_in_their_usual_spellings() {
    let workspace = Workspace::with_orders(0);
    let log = workspace.open();
    let producer = log.producer().open().unwrap();
    // The offset of each record is its hour on 2024-05-01, in UTC.
    for hour in 0..24 {
        let time = Timestamp(1_714_521_600_000 + hour * 3_600_000);
        let _ = producer.send("orders", Record::new("v").timestamp(time)).unwrap();
    }
    producer.close().unwrap();
    log.close().unwrap();
    for (position, offset) in [
        ("2024-05-01T12:00:00+01:00", 11),
        ("2024-05-01T12:00:00.000-05:00", 17),
        ("2024-05-01 12:00:00 +0200", 10),
        ("2024-05-01 12:00", 12),
        ("2024-05-01t12:00:00z", 12),
        ("2024-05-01 12:00:00 UTC", 12),
        ("2024-05-01T12:00:00,5Z", 13),
        ("2024-05-01", 0),
        ("Now", 24),
        ("EARLIEST", 0),
        (" Latest\r", 24),
        (" 7 ", 7),
        ("7D", 24),
        ("2 Hours Ago", 24),
    ] {
        let run = workspace.run_with_value("groups data g --topic orders --json --reset", position).success();
        assert_eq!(run.json()["new_offset"], offset, "{position}");
    }
}

#[test]
fn ambiguous_arguments_are_refused_with_their_cause() {
    let workspace = Workspace::with_orders(0);
    for (line, value, cause) in [
        ("configure data orders --retention", "30M", "30m for minutes"),
        ("configure data orders --retention", "1.000s", "thousands"),
        ("configure data orders --retention-size", "1m", "1MiB"),
        ("configure data orders --retention-size", "1.000", "thousands"),
        ("configure data orders --retention-size", "1,5GB", "thousands"),
        ("configure data orders --retention-size", "1.5", "needs a unit"),
        ("configure data orders --set", "retention.ms=30M", "30m for minutes"),
        ("configure data orders --set", "retention.ms=604,800,000", "thousands"),
        ("consume data orders --from", "30M", "30m for minutes"),
        ("consume data orders --from", "1,000", "thousands"),
        ("consume data orders --from", "@1798977600", "@1798977600000"),
        ("consume data orders --from 5s --until", "20s", "swap them"),
        ("consume data orders --from", "01/02/2024", "YYYY-MM-DD"),
        ("consume data orders --from", "2024-02-30", "day"),
        ("consume data orders --from", "2024-05-01T12:00[Europe/Paris]", "+01:00"),
        ("groups data g --reset", "+1,000", "thousands"),
        ("serve data --listen 0 --tls-key k --scrub-rate", "4m", "4MiB"),
        ("serve data --listen 0 --tls-key k --offsets-retention", "1M", "1m for minutes"),
        ("cluster rebalance --throttle", "1.000", "thousands"),
    ] {
        workspace.run_with_value(line, value).refused(cause);
    }
}

#[test]
fn time_without_its_at_sign_is_refused_by_every_command() {
    let workspace = Workspace::with_orders(3);
    workspace.ok("groups data billing --reset 1 --topic orders --write");
    on_both_backends(&workspace, |log| {
        for number in ["1798977600000", "1798977600"] {
            for line in [
                format!("groups {log} billing --write --reset {number}"),
                format!("delete-records {log} orders --write --before {number}"),
                format!("consume {log} orders --from {number}"),
                format!("consume {log} orders --last 1 --from {number}"),
                format!("consume {log} orders --until {number}"),
                format!("consume {log} orders:0@{number}"),
            ] {
                workspace.fails(&line, "@1798977600000");
            }
        }
        assert_eq!(workspace.run(&format!("groups {log} billing --json")).json()["committed"], 1);
    });
}

#[test]
fn change_to_an_offset_past_the_end_is_refused() {
    let workspace = Workspace::with_orders(3);
    on_both_backends(&workspace, |log| {
        for line in ["groups LOG g --topic orders --write --reset 4", "delete-records LOG orders --write --before 4"] {
            let run = workspace.run(&line.replace("LOG", log));
            run.refused("offset 4 is beyond the end of orders-0");
            assert!(run.stderr.contains('@') && !run.stderr.contains("latest"), "{run:?}");
        }
        assert_eq!(workspace.ok(&format!("consume {log} orders --until 4")).lines().count(), 3);
    });
}

#[test]
fn change_to_a_time_in_the_future_is_refused() {
    let workspace = Workspace::with_orders(3);
    on_both_backends(&workspace, |log| {
        for time in ["2172-01-05", "@20270105120000", "@1798977600000000", "9999-12-31T23:59:59.999Z"] {
            workspace.fails(&format!("groups {log} g --topic orders --write --reset {time}"), "is in the future");
            workspace.fails(&format!("delete-records {log} orders --write --before {time}"), "is in the future");
            assert_eq!(workspace.ok(&format!("consume {log} orders --until {time}")).lines().count(), 3);
        }
    });
}

#[test]
fn retention_warns_of_old_records_in_a_segment_with_newer_ones() {
    let workspace = Workspace::with_orders(0);
    workspace.ok("configure data orders --set segment.ms=never --write");
    workspace
        .run_with_input("produce data orders --json-input", b"{\"value\":1,\"timestamp\":5}\n{\"value\":2}")
        .success();
    workspace.run_with_value("groups data --topic orders --reset earliest --write", "slow\r").success();
    on_both_backends(&workspace, |log| {
        let run = workspace.run(&format!("configure {log} orders --retention 1h")).success();
        assert!(run.stdout.contains("also deletes 1 older record"), "{run:?}");
        assert!(run.stderr.contains("group \"slow\" has not read offsets 0..1 of orders-0"), "{run:?}");
    });
}

#[test]
fn settings_are_accepted_in_their_usual_spellings() {
    let workspace = Workspace::with_orders(0);
    workspace.ok("configure data orders --retention 1d --retention-size 1GB --write");
    on_both_backends(&workspace, |log| {
        let configure = |option: &str, value: &str| -> Value {
            let run = workspace.run_with_value(&format!("configure {log} orders --json {option}"), value);
            run.success().json()["new_settings"].take()
        };
        for (option, typed, clean) in [
            ("--retention", "3D", "retention.ms=259200000"),
            ("--retention", " 1 Hour 30 MIN ", "retention.ms=5400000"),
            ("--retention", "forever", "retention.ms=-1"),
            ("--retention", "Never", "retention.ms=-1"),
            ("--retention-size", "UNLIMITED", "retention.bytes=-1"),
            ("--retention-size", "-1", "retention.bytes=-1"),
            ("--retention-size", " 1.5 gib", "retention.bytes=1610612736"),
            ("--set", "Retention.ms = 5000\r", "retention.ms=5000"),
            ("--set", "retention.ms=3d", "retention.ms=259200000"),
            ("--set", "segment.ms=never", "segment.ms=9223372036854775807"),
            ("--set", "segment.bytes=64MiB", "segment.bytes=67108864"),
            ("--set", "cleanup.policy=[Delete, COMPACT]", "cleanup.policy=compact,delete"),
            ("--set", "compression.type=LZ4", "compression.type=lz4"),
            ("--set", "message.timestamp.type=logappendtime", "message.timestamp.type=LogAppendTime"),
        ] {
            assert_eq!(configure(option, typed), configure("--set", clean), "{typed}");
        }
    });
}

#[test]
fn spaces_in_a_list_of_groups_are_not_part_of_their_names() {
    let workspace = Workspace::with_orders(0);
    let line = "configure data orders --json --set taffrail.hold.bytes.max=1000 --set";
    let run = workspace.run_with_value(line, "taffrail.hold.groups=audit, billing").success();
    assert_eq!(run.json()["new_settings"]["taffrail.hold.groups"], json!("audit,billing"));
}

#[test]
fn server_options_are_accepted_in_any_case() {
    let workspace = Workspace::new();
    let (_server, address) = serve(&workspace, "--durability OS --offsets-retention FOREVER --idle-timeout 1H");
    workspace.run_with_value("topics --server", &format!(" {address}\r")).success();
}

#[test]
fn library_ignores_the_case_of_names_and_the_spaces_around_values() {
    let typed = [("cleanup.policy ", " Delete,compact"), ("retention.ms", "5 "), ("min.cleanable.dirty.ratio", " 0.1")];
    let clean = [("cleanup.policy", "compact,delete"), ("retention.ms", "5"), ("min.cleanable.dirty.ratio", "0.1")];
    assert_eq!(TopicConfig::new().set_all(typed).unwrap(), TopicConfig::new().set_all(clean).unwrap());
    assert_eq!(" Sync ".parse(), Ok(Durability::Sync));
    assert_eq!("LATEST ".parse(), Ok(StartOffset::Latest));
    let workspace = Workspace::new();
    let log = workspace.open();
    let _ =
        log.producer().set_all([("acks", "ALL"), (" linger.ms", "5\r"), ("security.protocol", "PLAINTEXT ")]).unwrap();
    let _ =
        log.consumer("g").set_all([("isolation.level", "READ_COMMITTED"), ("auto.offset.reset", "Earliest ")]).unwrap();
}
