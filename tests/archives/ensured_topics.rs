//! `ensure_topic` knows the earlier configurations of the topics that a release has created and changed.

use std::sync::Arc;

use taffrail::clock::ManualClock;
use taffrail::{Error, Log, TopicConfig};

use crate::archive::unpack;
use crate::tools::Bucket;

#[test]
fn service_starts_after_an_operator_has_changed_a_topic_of_a_release() {
    let archive = unpack("d1b7c0bc/tiered-closed");
    let bucket = Bucket::load(&archive).unwrap();
    let builder = Log::builder("/log").storage(archive.disk(&[("log", "/log")]).shared()).background_threads(false);
    let builder = builder.clock(Arc::new(ManualClock::at(archive.opening_time())));
    let log = builder.object_store(Arc::clone(&bucket.store)).open().unwrap();
    let config = |key, value| TopicConfig::new().set(key, value).unwrap();

    // The release itself has disabled the remote storage of this topic.
    let differences = log.ensure_topic("untiered", config("remote.storage.enable", "true")).unwrap().differences;
    assert!(differences.iter().any(|difference| difference.setting == "remote.storage.enable"), "{differences:?}");

    log.set_topic_config("empty", config("retention.ms", "86400000")).unwrap();
    log.ensure_topic("empty", config("retention.ms", "9000000000000")).unwrap();
    let result = log.ensure_topic("empty", config("retention.ms", "9000000000001"));
    assert!(matches!(result, Err(Error::InvalidConfig { setting: "retention.ms", .. })), "{result:?}");
}
