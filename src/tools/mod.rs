//! Tools that work on a log's directory: reading, verifying, backing up, and moving to or from Kafka.

pub(crate) mod backup;
pub(crate) mod backup_dir;
pub(crate) mod kafka_export;
pub(crate) mod kafka_import;
pub(crate) mod kafka_metadata;
pub(crate) mod read_only;
pub mod verify;
