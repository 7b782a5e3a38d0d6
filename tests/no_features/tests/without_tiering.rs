//! Tests how a build without the `tiering` feature treats tiered topics.
#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::fs;
use std::path::Path;
use std::process::Command;

use taffrail::tools::verify::Verifier;
use taffrail::{Error, Log, TopicConfig};

const TIERED_FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../data/tiered-log.tar.gz");

#[test]
fn setting_is_rejected() {
    assert_eq!(
        TopicConfig::new().set("remote.storage.enable", "true").unwrap_err().to_string(),
        "invalid setting remote.storage.enable: only \"false\" is supported: this build has no tiered storage; enable \
         the Cargo feature `tiering`"
    );
}

#[test]
fn tools_reject_a_tiered_partition() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("log");
    let builder = || Log::builder(&directory).background_threads(false).disk_reserve_bytes(0);
    builder().open().unwrap().create_topic("t", TopicConfig::new()).unwrap();
    fs::write(directory.join("t-0/tier-1-0-0.taffrail"), []).unwrap();
    let log = builder().open_read_only().unwrap();
    let errors = [
        log.partition(("t", 0)).unwrap().status().unwrap_err(),
        log.backup(root.path().join("backup")).unwrap_err(),
        Verifier::new(&directory).verify().unwrap_err(),
    ];
    for error in errors {
        assert!(error.to_string().ends_with("enable the Cargo feature `tiering`"), "{error}");
    }
}

#[test]
fn tiered_log_names_the_feature_and_stays_unchanged() {
    let [opened, original] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for directory in [&opened, &original] {
        assert!(Command::new("tar").args(["-xzf", TIERED_FIXTURE]).current_dir(directory).status().unwrap().success());
    }

    let error = Log::open(&opened).unwrap_err();
    assert!(matches!(error, Error::Tier { .. }) && error.to_string().ends_with("feature `tiering`"), "{error}");
    assert_same_files(opened.path(), original.path());
}

fn assert_same_files(actual: &Path, expected: &Path) {
    if !expected.is_dir() {
        // The lock file names the last process that held it.
        let is_same = actual.ends_with(".lock") || fs::read(actual).unwrap() == fs::read(expected).unwrap();
        assert!(is_same, "{} has changed", actual.display());
        return;
    }
    let [actual_count, expected_count] = [actual, expected].map(|path| fs::read_dir(path).unwrap().count());
    assert_eq!(actual_count, expected_count, "entries of {}", actual.display());
    for entry in fs::read_dir(expected).unwrap() {
        let entry = entry.unwrap();
        assert_same_files(&actual.join(entry.file_name()), &entry.path());
    }
}
