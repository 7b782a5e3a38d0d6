//! Logs the progress of rebalances, and the members that groups are waiting for. The events here are debug messages,
//! not the events of the state machine.

use std::time::Duration;

use crate::clock::MonotonicTime;
use crate::group::state_machine::{AwaitedAction, AwaitedMember, GroupCoordinatorShard};
use crate::runtime::environment::Environment;
use crate::util::collections::{SortedMap, SortedSet};
use crate::util::trace;

/// Limits the rate of checks, because each visits all members.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Logs the groups of one shard.
#[derive(Debug, Default)]
pub(super) struct GroupEvents {
    next_check: MonotonicTime,
    /// The waits that the latest check found, by group id and member id. Each is logged only when it is first found.
    waits: SortedMap<(String, String), AwaitedAction>,
}

impl GroupEvents {
    pub(super) fn log(
        &mut self,
        env: &Environment,
        shard: &GroupCoordinatorShard,
        changed_groups: &SortedSet<String>,
        now: MonotonicTime,
    ) {
        for group in changed_groups {
            let Some((state, epoch, members)) = shard.rebalance_progress(group) else { continue };
            trace::debug!(
                env,
                group = group.as_str(),
                "group {group:?} is {state:?} in epoch {}, with {members} members",
                epoch.0
            );
        }
        if now >= self.next_check {
            self.next_check = now.after(CHECK_INTERVAL);
            self.log_new_waits(env, shard);
        }
    }

    fn log_new_waits(&mut self, env: &Environment, shard: &GroupCoordinatorShard) {
        let known = std::mem::take(&mut self.waits);
        for AwaitedMember { group, member_id, action, remaining } in shard.awaited_members() {
            let key = (group, member_id);
            if known.get(&key) != Some(&action) {
                let (group, member_id) = &key;
                trace::debug!(
                    env,
                    group = group.as_str(),
                    "group {group:?} waits up to {remaining:.1?} for member {member_id:?}, which {}",
                    describe(action)
                );
            }
            self.waits.insert(key, action);
        }
    }
}

const fn describe(action: AwaitedAction) -> &'static str {
    match action {
        AwaitedAction::Heartbeat => "has stopped sending heartbeats, and keeps its partitions until then",
        AwaitedAction::Return => "has left with an instance id, and keeps its partitions until then",
        AwaitedAction::Revoke => "must poll to revoke partitions",
        AwaitedAction::Join => "must poll to join the rebalance",
        AwaitedAction::Assign => "must send the assignment",
    }
}
