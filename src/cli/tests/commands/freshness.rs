//! Tests that an answer from a directory says how old it is.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::serve::serve;
use crate::{Running, Workspace};

const HOUR_MS: u64 = 3_600_000;

/// Makes all files in `directory` look as if they were last written an hour ago.
pub(crate) fn age_by_an_hour(directory: &Path) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            age_by_an_hour(&path);
        } else {
            let time = SystemTime::now() - Duration::from_millis(HOUR_MS);
            File::options().write(true).open(path).unwrap().set_modified(time).unwrap();
        }
    }
}

/// Checks the note of each command that shows the state of `directory`. Returns the lowest age that they report.
pub(crate) fn staleness(workspace: &Workspace, directory: &str, note: &str) -> u64 {
    let mut answers = Vec::new();
    for line in ["topics DIR", "topics DIR orders", "groups DIR", "groups DIR billing"] {
        let run = workspace.run(&format!("{} --json", line.replace("DIR", directory))).success();
        assert!(run.stderr.contains(note), "{line}: {run:?}");
        answers.push(run.json());
    }
    let mut top = Running(workspace.command(&format!("top {directory} --json --interval 10ms")).spawn().unwrap());
    answers.push(serde_json::from_str(&top.lines().next().unwrap()).unwrap());
    answers.iter().map(|answer| answer["staleness_ms"].as_u64().unwrap()).min().unwrap()
}

fn workspace_with_group() -> Workspace {
    let workspace = Workspace::with_orders(2);
    workspace.ok("groups data billing --reset 0 --topic orders --write");
    workspace
}

#[test]
fn closed_log_and_backup_show_their_age() {
    let workspace = workspace_with_group();
    workspace.ok("backup data copy");
    age_by_an_hour(workspace.0.path());
    let before = workspace.snapshot();
    assert!(staleness(&workspace, "data", "the log is closed; this answer shows it as of 1h ago") >= HOUR_MS);
    // A backup stores its time, so the times of its files do not matter.
    assert!(staleness(&workspace, "copy", "this is a backup from") < HOUR_MS);
    assert!(workspace.snapshot() == before);
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "only Linux shows who holds a lock")]
fn idle_log_is_current_until_it_is_killed() {
    let workspace = workspace_with_group();
    let (server, _) = serve(&workspace, "");
    age_by_an_hour(&workspace.path("data"));
    assert_eq!(staleness(&workspace, "data", "the log is running, so this answer is current"), 0);
    drop(server);
    age_by_an_hour(&workspace.path("data"));
    assert!(staleness(&workspace, "data", "the log has crashed") >= HOUR_MS);
}
