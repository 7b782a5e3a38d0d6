//! Reports errors, with advice that names commands instead of library functions.

use std::io;
use std::path::Path;
use std::process::ExitCode;

use taffrail::Error;
use taffrail::error::{LogDirProblem, TierProblem};

use super::note;
use crate::interrupt::{self, Interrupted};
use crate::path_kind::{self, PathKind, quote};

/// Prints the error that ended a command. A closed pipe, as in `taffrail consume ... | head`, counts as success.
/// If the log is locked and the command `accepts_server`, this suggests that option.
pub(crate) fn report_error(error: &(dyn std::error::Error + 'static), accepts_server: bool) -> ExitCode {
    if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        return ExitCode::SUCCESS;
    }
    note(format_args!("error: {}", describe_error(error)));
    if accepts_server && matches!(error.downcast_ref(), Some(Error::Locked { .. })) {
        note("note: to change the log while it runs, replace the directory with `--server HOST:PORT`");
    }
    if error.is::<Interrupted>() { interrupt::EXIT_STATUS.into() } else { ExitCode::FAILURE }
}

pub(crate) fn describe_error(error: &(dyn std::error::Error + 'static)) -> String {
    let Some(error) = error.downcast_ref::<Error>() else { return error.to_string() };
    match error {
        Error::InvalidLogDir { path, reason, .. } => {
            format!("cannot use {}: {}", path.display(), describe_directory_problem(path, reason))
        }
        Error::Io { path, source, .. } => describe_io_error(error, path, source.kind()),
        Error::UnknownTopic { .. } => format!("{error}; `taffrail topics` lists the topics"),
        Error::UnknownGroup { .. } => format!("{error}; `taffrail groups` lists the groups"),
        Error::GroupNotEmpty { group, .. } => format!(
            "group {group:?} has members; stop its consumers, or reset it with --running once all nodes are upgraded"
        ),
        Error::Locked { path, owner, .. } => {
            let owner = match owner {
                Some(id) => format!("process {id}"),
                None => "another process".to_owned(),
            };
            let directory = path.parent().unwrap_or(path).display();
            format!("{directory} is in use by {owner}; stop that process first, because this command locks the log")
        }
        Error::CorruptMetadataLog { path, offset, reason, .. } => {
            format!("metadata log in {} is corrupt at offset {offset}: {reason}; run `taffrail repair`", path.display())
        }
        Error::PartitionOffline { partition, cause, .. } => {
            format!("{partition} is offline because {cause}; restore the file from a backup, or run `taffrail repair`")
        }
        Error::UnacknowledgedLoss { partition, reason, .. } => format!(
            "{partition} has an unacknowledged loss: {reason}; restore the log from a backup, or accept the loss with \
             `taffrail repair --write`"
        ),
        Error::Tier { location, problem: TierProblem::NoStore, detail, .. } => {
            format!("{location}: {detail}; add --store URL")
        }
        Error::InvalidConfig { setting: "max_message_bytes", reason, .. } => {
            format!("invalid setting max.message.bytes: {reason}")
        }
        Error::CorruptFile { .. } => format!("{error}; run `taffrail verify` for details"),
        _ => error.to_string(),
    }
}

fn describe_io_error(error: &Error, path: &Path, kind: io::ErrorKind) -> String {
    let file = path.ancestors().find(|ancestor| ancestor.is_file());
    match (kind, file) {
        (io::ErrorKind::NotADirectory, Some(file)) => {
            let advice = path_kind::advice_for_part(file);
            format!("cannot use {}: it is a file, not a directory; {advice}", file.display())
        }
        (io::ErrorKind::NotFound, _) => format!("{error}; check the path"),
        (io::ErrorKind::PermissionDenied, _) => format!("{error}; run this as the user that owns the directory"),
        _ => error.to_string(),
    }
}

fn describe_directory_problem(path: &Path, problem: &LogDirProblem) -> String {
    let root = path_kind::root(path);
    let is_of_broker = PathKind::of(&root) == PathKind::KafkaBroker;
    let root = quote(&root);
    let import =
        || format!("it belongs to a Kafka broker; copy it into a log with `taffrail import NEW --from {root}`");
    match problem {
        LogDirProblem::IsPartition => format!("it is a partition, not a log; {}", path_kind::advice_for_part(path)),
        LogDirProblem::NotALog => format!("it contains no log; {}", path_kind::advice_for_unknown(path)),
        LogDirProblem::NoPartitions => {
            format!("it contains neither a log nor a partition; {}", path_kind::advice_for_unknown(path))
        }
        LogDirProblem::KafkaBroker => import(),
        LogDirProblem::NoMetadataLog | LogDirProblem::PartitionOfLog if is_of_broker => import(),
        LogDirProblem::PartitionOfLog => {
            format!("a single partition of a log cannot be repaired; run `taffrail repair {root}`")
        }
        LogDirProblem::IsBackup => {
            format!("it is a backup; make a log from it with `taffrail restore NEW --from {root}`")
        }
        LogDirProblem::UnfinishedRepair => "its repair was interrupted; run `taffrail repair --write` again".to_owned(),
        LogDirProblem::UnfinishedConversion => {
            "its conversion to a cluster was interrupted; run `taffrail cluster convert` again".to_owned()
        }
        LogDirProblem::NothingToConvert => "it contains no standalone log to convert; check the path".to_owned(),
        LogDirProblem::NoTopicConfigs => "the topic configs are not available; back up a voter instead".to_owned(),
        LogDirProblem::PartialBackup { reason, .. } => format!(
            "the backup would be partial, because {reason}; back up a healthy node that has every partition, or add \
             --partial"
        ),
        LogDirProblem::InCluster => {
            "it belongs to a cluster; start it with `taffrail serve`, and its --node-id and --peers".to_owned()
        }
        LogDirProblem::WrongNodeId { found, .. } => format!("{problem}; check the path, or use --node-id {found}"),
        LogDirProblem::NotFormatted => String::from(
            "this node is the only voter, but the directory is not formatted; add --format to create a new cluster, \
             or list the current --voters to rejoin one",
        ),
        LogDirProblem::Standalone => String::from(
            "it contains a standalone log, which cannot join a cluster; omit --node-id, use an empty directory, or \
             start a new cluster from it with `taffrail cluster convert`",
        ),
        _ => problem.to_string(),
    }
}
