//! Reports errors, with advice that names commands instead of library functions.

use std::io;
use std::process::ExitCode;

use taffrail::Error;
use taffrail::error::{LogDirProblem, TierProblem};

use super::note;
use crate::interrupt::{self, Interrupted};

/// Prints the error that ended a command. A closed pipe, as in `taffrail consume ... | head`, counts as success.
/// If the log is locked, this suggests `kafka_tool`.
pub(crate) fn report_error(error: &(dyn std::error::Error + 'static), kafka_tool: Option<&str>) -> ExitCode {
    if error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe) {
        return ExitCode::SUCCESS;
    }
    note(format_args!("error: {}", describe_error(error)));
    if let (Some(Error::Locked { .. }), Some(tool)) = (error.downcast_ref(), kafka_tool) {
        note(format_args!("note: if it is `taffrail serve`, you can instead use a Kafka client, or `{tool}`"));
    }
    if error.is::<Interrupted>() { interrupt::EXIT_STATUS.into() } else { ExitCode::FAILURE }
}

pub(crate) fn describe_error(error: &(dyn std::error::Error + 'static)) -> String {
    let Some(error) = error.downcast_ref::<Error>() else { return error.to_string() };
    match error {
        Error::InvalidLogDir { path, reason, .. } => {
            let reason = match reason {
                LogDirProblem::IsPartition => "it is a partition directory; specify its parent",
                LogDirProblem::UnfinishedRepair => "its repair was interrupted; run `taffrail repair --write` again",
                LogDirProblem::KafkaBroker => {
                    "it belongs to a Kafka broker; copy it into a new log with `taffrail import`"
                }
                LogDirProblem::NotFormatted => {
                    "this node is the only voter, but the directory is not formatted; add --format to create a new \
                     cluster, or list the current --voters to rejoin one"
                }
                LogDirProblem::Standalone => {
                    "it contains a standalone log, which cannot join a cluster; omit --node-id, use an empty \
                     directory, or start a new cluster from it with `taffrail cluster convert`"
                }
                _ => return error.to_string(),
            };
            format!("cannot use {}: {reason}", path.display())
        }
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
