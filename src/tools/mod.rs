//! Tools that work on a log's directory. Requires the `tools` feature.
//!
//! | Task | API |
//! |---|---|
//! | Read a log that another process has open | [`Log::open_read_only`](crate::Log::open_read_only) |
//! | Back up a running log | [`Log::backup`](crate::Log::backup), [`ReadOnlyLog::backup`] |
//! | Restore a backup | [`ReadOnlyLog::restore_backup`] |
//! | Find and repair corruption | [`verify::Verifier`] |
//! | Move from or to a Kafka broker | [`KafkaImport`], [`KafkaExport`] |

pub(crate) mod backup;
mod kafka_export;
mod kafka_import;
mod kafka_metadata;
mod metadata_files;
mod progress;
pub(crate) mod read_only;
mod restore;
mod transfer;
pub mod verify;

pub use crate::directory::backup_dir::BackupInfo;
pub use backup::{BackupOptions, BackupReport};
pub use kafka_export::{ExportReport, KafkaExport};
pub use kafka_import::{ImportReport, ImportedTopic, KafkaImport, SkippedSetting};
pub use progress::Progress;
pub use read_only::freshness::{DirectoryState, Freshness};
pub use read_only::log::ReadOnlyLog;
pub use read_only::stored_log::StoredTopic;
