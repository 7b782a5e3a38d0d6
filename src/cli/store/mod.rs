//! The flag `--store`, the upload of a command's changes, and the output that the commands with this flag share.

mod url;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use taffrail::error::TierProblem;
use taffrail::tiering::ObjectStore;
use taffrail::{Error, Log, LogBuilder, Offset, TopicPartition};

use crate::Result;
use crate::interrupt::{self, Interrupt, Interrupted};
use crate::output::{Output, describe_error, note};
use crate::path_kind::quote;

/// The time that a command waits for its changes to be uploaded.
pub(crate) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The time that `produce` still waits for the upload after Ctrl-C, which is a normal way to end its input.
const INTERRUPTED_UPLOAD_TIMEOUT: Duration = Duration::from_secs(2);
const UPLOAD_POSTPONED: &str = "the change is saved, but is uploaded only when the log runs again";

#[derive(Debug, Default, clap::Args)]
pub(crate) struct Store {
    /// A tiered log's object store: `s3://BUCKET/PREFIX`, `gs://BUCKET/PREFIX`, `az://CONTAINER/PREFIX` or a directory
    // This is parsed later, because clap would print a rejected URL with its credentials.
    #[arg(long = "store", id = "store", value_name = "URL", display_order = 99)]
    url: Option<String>,
}

impl Store {
    pub(crate) const fn is_given(&self) -> bool {
        self.url.is_some()
    }

    /// Formats the flag with a leading space, for a suggested command. Returns an empty string if it is not given.
    ///
    /// Call this only after [`Self::open`] has succeeded, because a URL that it rejects may contain credentials.
    pub(crate) fn to_flag(&self) -> String {
        match &self.url {
            Some(url) => format!(" --store {}", quote(Path::new(url))),
            None => String::new(),
        }
    }

    pub(crate) fn open(&self) -> Result<Option<Arc<dyn ObjectStore>>> {
        self.url.as_deref().map(url::open).transpose()
    }

    pub(crate) fn add_to(&self, builder: LogBuilder) -> Result<LogBuilder> {
        match self.open()? {
            Some(store) => Ok(builder.object_store(store)),
            None => Ok(builder),
        }
    }
}

/// Uploads a command's changes, if the log has a store and may write to it.
pub(crate) fn upload(log: &Log, timeout: Duration) -> Result<()> {
    match log.upload(timeout) {
        Ok(()) | Err(Error::Tier { problem: TierProblem::NoStore | TierProblem::NotOwner, .. }) => Ok(()),
        Err(
            error @ Error::Tier {
                problem: TierProblem::Fenced | TierProblem::Diverged | TierProblem::OtherLog | TierProblem::OtherFormat,
                ..
            },
        ) => {
            let error = describe_error(&error);
            Err(format!("the change is saved locally, but this log cannot upload to the store: {error}").into())
        }
        Err(error) => Err(format!("{UPLOAD_POSTPONED}: {}", describe_error(&error)).into()),
    }
}

/// Like [`upload`], but stops waiting soon after Ctrl-C. The upload then ends when the caller closes the log.
pub(crate) fn upload_until_interrupted(log: &Log, interrupt: &Interrupt) -> Result<()> {
    let (sender, receiver) = mpsc::channel();
    let log = log.clone();
    thread::Builder::new().spawn(move || sender.send(upload(&log, UPLOAD_TIMEOUT)))?;
    while !interrupt.is_requested() {
        match receiver.recv_timeout(interrupt::CHECK_INTERVAL) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Err(UPLOAD_POSTPONED.into()),
        }
    }
    if let Ok(result) = receiver.recv_timeout(INTERRUPTED_UPLOAD_TIMEOUT) {
        return result;
    }
    note(format_args!("note: {UPLOAD_POSTPONED}"));
    Err(Interrupted.into())
}

/// Adds the alternative to `--store` to the error of a command that copies the log.
pub(crate) fn suggest_local_only(error: Error) -> Box<dyn std::error::Error + Send + Sync> {
    match error {
        Error::Tier { problem: TierProblem::NoStore, .. } => {
            format!("{}, or --local-only to leave them out", describe_error(&error)).into()
        }
        error => error.into(),
    }
}

/// Prints a line for the offsets of each partition, such as `label: offsets 0..5 of orders-0`.
pub(crate) fn print_offsets(label: &str, offsets: &BTreeMap<TopicPartition, Range<Offset>>, out: Output) -> Result<()> {
    for (partition, Range { start, end }) in offsets {
        out.text(format_args!("{label}: offsets {start}..{end} of {partition}"))?;
    }
    Ok(())
}

pub(crate) fn offsets_to_json(offsets: &BTreeMap<TopicPartition, Range<Offset>>) -> Value {
    offsets
        .iter()
        .map(|(name, range)| (name.to_string(), json!({"start": range.start.0, "end": range.end.0})))
        .collect()
}
