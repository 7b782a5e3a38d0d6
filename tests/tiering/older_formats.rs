//! A bucket whose objects have another version is refused, and left unchanged.

use std::sync::Arc;

use taffrail::tiering::{AttachMode, DirectoryStore, RestoreMode};
use taffrail::tools::verify::Verifier;
use taffrail::{ErrorKind, Result};

use crate::evidence::{TIMEOUT, keeping_half, uploaded};
use crate::fixture::{Fixture, TOPIC, append, tiered_topic};
use crate::support::platform::unpack;
use crate::support::repository;
use crate::support::trees::snapshot_directory;

const OLDER_OBJECT: &str = "the object has version 1, not 2";

#[track_caller]
fn assert_refused<T>(result: Result<T>) {
    let Err(error) = result else { panic!("the older format was accepted") };
    assert!(error.to_string().contains(OLDER_OBJECT), "{error}");
    assert_eq!(error.kind(), ErrorKind::NonRetriable, "{error}");
}

#[test]
fn bucket_is_refused() {
    let root = tempfile::tempdir().unwrap();
    unpack(repository().join("tests/data/older-format/bucket.tar.gz"), &root);
    let store = Arc::new(DirectoryStore::open(&root).unwrap());
    let before = snapshot_directory(root.path());
    let builder = |fixture: &Fixture| fixture.builder("/log").object_store(store.clone());
    for mode in [RestoreMode::TakeOver, RestoreMode::Rehearsal, RestoreMode::ReadReplica] {
        assert_refused(builder(&Fixture::new()).restore_from_store(mode));
        assert_refused(builder(&Fixture::new()).restore_from_store_partially(mode));
    }
    let first_upload = builder(&Fixture::new()).open().and_then(|log| {
        log.create_topic(TOPIC, tiered_topic())?;
        append(&log, 0..1);
        log.upload(TIMEOUT)
    });
    assert_refused(first_upload);

    let (fixture, log) = uploaded(keeping_half());
    log.close().unwrap();
    assert_refused(builder(&fixture).open().and_then(|log| log.attach_store(AttachMode::Write)));
    let verifier = Verifier::new("/log").storage(fixture.storage.clone()).object_store(store.clone());
    assert_refused(verifier.verify());
    assert!(snapshot_directory(root.path()) == before);
}
