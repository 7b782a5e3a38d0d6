//! The probe rejects a store that refuses writes whose conditions hold.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use taffrail::error::TierProblem;
use taffrail::tiering::{MemoryObjectStore, Object, ObjectStore, ObjectVersion, PutCondition, PutOutcome};

use crate::fixture::{Fixture, TOPIC, append, tiered_topic};
use crate::restore::background_problems;

#[derive(Clone, Copy, Debug)]
enum Defect {
    RejectsIfMatch,
    RejectsIfNoneMatch,
    WriteReturnsWrongVersion,
}

#[derive(Debug)]
struct DefectiveStore(MemoryObjectStore, Defect);

impl ObjectStore for DefectiveStore {
    fn get(&self, key: &str, range: Option<Range<u64>>) -> io::Result<Option<Object>> {
        self.0.get(key, range)
    }

    fn put(&self, key: &str, parts: &[Bytes], condition: &PutCondition) -> io::Result<PutOutcome> {
        match (self.1, condition) {
            (Defect::RejectsIfMatch, PutCondition::IfVersion(_))
            | (Defect::RejectsIfNoneMatch, PutCondition::IfAbsent) => Ok(PutOutcome::ConditionFailed),
            (Defect::WriteReturnsWrongVersion, _) => match self.0.put(key, parts, condition)? {
                PutOutcome::Written(_) => Ok(PutOutcome::Written(ObjectVersion("wrong".to_owned()))),
                outcome => Ok(outcome),
            },
            _ => self.0.put(key, parts, condition),
        }
    }

    fn list(&self, prefix: &str, after: Option<&str>) -> io::Result<Vec<String>> {
        self.0.list(prefix, after)
    }

    fn delete(&self, keys: &[String]) -> io::Result<()> {
        self.0.delete(keys)
    }
}

impl fmt::Display for DefectiveStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[test]
fn store_that_rejects_valid_conditions_is_unsupported() {
    for defect in [Defect::RejectsIfMatch, Defect::RejectsIfNoneMatch, Defect::WriteReturnsWrongVersion] {
        let fixture = Fixture::new();
        let store = Arc::new(DefectiveStore(fixture.store.connect(), defect));
        let log = fixture.builder("/log").object_store(store).open().unwrap();
        log.create_topic(TOPIC, tiered_topic()).unwrap();
        append(&log, 0..10);
        fixture.run(&log, 10);
        assert_eq!(background_problems(&log), [TierProblem::Unsupported], "{defect:?}");
        assert!(fixture.store.keys().iter().all(|key| key == "probe"));
    }
}

#[test]
fn probe_of_another_node_does_not_change_the_verdict() {
    for step in 0..8 {
        let fixture = Fixture::new();
        let other = fixture.store.connect();
        let count = AtomicU64::new(0);
        fixture.store.intercept(move |request| {
            if request.key == "probe" && count.fetch_add(1, Ordering::Relaxed) == step {
                other.put("probe", &["other".into()], &PutCondition::Always).unwrap();
            }
            None
        });
        let log = fixture.open(tiered_topic());
        fixture.run(&log, 1);
        assert_eq!(background_problems(&log), [], "step {step}");
    }
}
