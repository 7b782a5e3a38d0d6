//! Checks that a store respects the conditions of writes, on which all fencing relies.
//!
//! The probe overwrites one object that has no other use, and never deletes it. Late and concurrent requests therefore
//! leave no orphan and cannot change the verdict. It also never names a version of a missing object, which some
//! releases of `MinIO` wrongly accept.

use bytes::Bytes;

use super::bucket::Bucket;
use super::format::PROBE_KEY;
use super::store::{PutCondition, PutOutcome};
use crate::error::{Error, Result, TierProblem};

impl Bucket {
    /// Fails if the store ignores a condition. Call this only once the prefix is known not to be another log's.
    pub(crate) fn probe_conditions(&self, random: u64) -> Result<()> {
        // A version can be a hash of the content, so no content is written twice.
        self.overwrite_probe(random)?;
        let Some(outdated) = self.version(PROBE_KEY)? else {
            return Err(self.error(PROBE_KEY, TierProblem::Unsupported, "the object was written, but does not exist"));
        };
        self.overwrite_probe(!random)?;
        self.expect_rejection(&PutCondition::IfVersion(outdated), "If-Match")?;
        self.expect_rejection(&PutCondition::IfAbsent, "If-None-Match")
    }

    fn overwrite_probe(&self, content: u64) -> Result<()> {
        let content = Bytes::copy_from_slice(&content.to_be_bytes());
        match self.put(PROBE_KEY, &[content], &PutCondition::Always)? {
            PutOutcome::Written(_) => Ok(()),
            PutOutcome::ConditionFailed => {
                Err(self.error(PROBE_KEY, TierProblem::Unavailable, "another write is in progress"))
            }
        }
    }

    fn expect_rejection(&self, condition: &PutCondition, name: &str) -> Result<()> {
        let mut outcome = self.put(PROBE_KEY, &[], condition);
        // Some servers close the connection after a rejection. Repeating the whole probe would fail in the same way.
        if let Err(Error::Tier { problem: TierProblem::Unavailable, .. }) = outcome {
            outcome = self.put(PROBE_KEY, &[], condition);
        }
        if outcome? == PutOutcome::ConditionFailed {
            return Ok(());
        }
        Err(self.error(PROBE_KEY, TierProblem::Unsupported, format!("the store ignored the condition {name}")))
    }
}
