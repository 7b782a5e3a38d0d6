//! Checks that a store respects the conditions of writes, on which all fencing relies.
//!
//! The probe overwrites one object that has no other use, and never deletes it. A delayed request, or the probe of
//! another node, therefore leaves no additional object behind, and cannot change the result. The probe also never sends
//! `If-Match` for a missing object, because some releases of `MinIO` wrongly accept such a write.

use bytes::Bytes;

use super::bucket::Bucket;
use super::format::PROBE_KEY;
use super::store::{Object, PutCondition, PutOutcome};
use crate::error::{Error, Result, TierProblem};

/// The limit for repeating a write because other nodes probe the store too.
const MAX_ATTEMPTS: usize = 16;
/// A store may reject a valid write while another one is in progress, so one rejection proves nothing.
const MAX_WRONG_REJECTIONS: usize = 3;

impl Bucket {
    /// Fails unless the store accepts exactly the writes whose conditions hold. Call this only once the prefix is known
    /// not to be another log's.
    ///
    /// This bucket must be one that repeats failed requests. Some servers close the connection after they reject a
    /// write, so the next request fails. A caller that repeated the whole probe would fail at that request each time.
    pub(crate) fn probe_conditions(&self, random: u64) -> Result<()> {
        let mut probe = Probe { bucket: self, content: random };
        let mut stored = probe.read()?;
        if stored.is_none() {
            probe.replace(None)?;
            stored = probe.read()?;
        }
        if stored.is_none() {
            return Err(probe.unsupported("the object was written, but does not exist"));
        }
        // The log's conditions use versions that reads have returned, and versions that writes have returned. Test one
        // of each. The second write also makes the version from the first one outdated.
        let outdated = probe.replace(stored)?;
        probe.replace(Some(outdated.clone()))?;
        probe.expect_rejection(&PutCondition::IfVersion(outdated.version))?;
        probe.expect_rejection(&PutCondition::IfAbsent)
    }
}

struct Probe<'a> {
    bucket: &'a Bucket,
    /// Incremented for each replacement. A store's version can be a hash of the content, so writing the same content
    /// again would make an outdated version current.
    content: u64,
}

impl Probe<'_> {
    fn read(&self) -> Result<Option<Object>> {
        self.bucket.get(PROBE_KEY, None)
    }

    /// Conditionally replaces `expected`, or whatever another node has written since. Returns the new object.
    fn replace(&mut self, mut expected: Option<Object>) -> Result<Object> {
        let mut wrong_rejections = 0;
        for _ in 0..MAX_ATTEMPTS {
            self.content = self.content.wrapping_add(1);
            let bytes = Bytes::copy_from_slice(&self.content.to_be_bytes());
            let condition = match &expected {
                Some(object) => PutCondition::IfVersion(object.version.clone()),
                None => PutCondition::IfAbsent,
            };
            let outcome = self.bucket.put(PROBE_KEY, std::slice::from_ref(&bytes), &condition)?;
            if let PutOutcome::Written(version) = outcome {
                return Ok(Object::new(bytes, version));
            }
            let current = self.read()?;
            // If the object is unchanged, the condition held, and the store should have accepted the write.
            if current.as_ref().map(|object| &object.bytes) == expected.as_ref().map(|object| &object.bytes) {
                wrong_rejections += 1;
            } else {
                expected = current;
                wrong_rejections = 0;
            }
            if wrong_rejections == MAX_WRONG_REJECTIONS {
                let name = header_name(&condition);
                return Err(
                    self.unsupported(&format!("the store rejects writes although their condition {name} holds"))
                );
            }
        }
        Err(self.bucket.raise(PROBE_KEY, TierProblem::Unavailable, "other nodes keep changing the object"))
    }

    fn expect_rejection(&self, condition: &PutCondition) -> Result<()> {
        let outcome = self.bucket.put(PROBE_KEY, &[], condition)?;
        if outcome == PutOutcome::ConditionFailed {
            return Ok(());
        }
        Err(self.unsupported(&format!("the store ignored the condition {}", header_name(condition))))
    }

    fn unsupported(&self, detail: &str) -> Error {
        self.bucket.raise(PROBE_KEY, TierProblem::Unsupported, detail)
    }
}

const fn header_name(condition: &PutCondition) -> &'static str {
    if matches!(condition, PutCondition::IfAbsent) { "If-None-Match" } else { "If-Match" }
}
