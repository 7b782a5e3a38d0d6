//! Holds the classic groups of one coordinator in memory, passes requests to them, and limits their total size.
//!
//! A classic group is one that uses Kafka's `JoinGroup` and `SyncGroup` protocol. A group that has no members, and no
//! member ids issued to clients that have yet to join, is *idle*, and exists only as its record in
//! `__consumer_offsets`. To change a group, [`ClassicGroups`] takes it out of the map or restores it from that record,
//! and afterwards puts it back unless it is idle. This keeps the total size up to date. A [`Ticket`] stands for a join
//! or sync that waits for other members.

use std::time::Duration;

use super::group::{ClassicGroup, Effects};
use super::protocol::{ClassicReply, ClassicRequest, MemberName, Ticket};
use super::record::ClassicGroupRecord;
use crate::config::GroupConfig;
use crate::error::Result;
use crate::types::Timestamp;
use crate::util::collections::SortedMap;

/// The maximum size of all groups of a coordinator. Joins and assignments that would exceed it are rejected.
const MAX_TOTAL_BYTES: usize = 64 << 20;

/// The groups that have members or have issued member ids. Any other group consists only of its record.
#[derive(Debug, Default)]
pub(crate) struct ClassicGroups {
    groups: SortedMap<String, ClassicGroup>,
    total_bytes: usize,
    wakes_waiters: bool,
}

impl ClassicGroups {
    /// Restores the groups that have members, and starts their sessions.
    pub(crate) fn load<'a>(records: impl Iterator<Item = (&'a String, &'a ClassicGroupRecord)>) -> Self {
        let mut groups = SortedMap::new();
        let mut total_bytes = 0;
        for (id, record) in records {
            if !record.members.is_empty() {
                let group = ClassicGroup::new(id, record, Duration::ZERO);
                total_bytes += group.size();
                groups.insert(id.clone(), group);
            }
        }
        Self { groups, total_bytes, wakes_waiters: false }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = &String> {
        self.groups.keys()
    }

    /// Iterates over all members as `(group id, member id)`.
    pub(crate) fn members(&self) -> impl Iterator<Item = (&String, &String)> {
        self.groups.iter().flat_map(|(id, group)| group.member_ids().map(move |member_id| (id, member_id)))
    }

    /// Returns a group if it has members.
    pub(crate) fn get(&self, id: &str) -> Option<&ClassicGroup> {
        self.groups.get(id).filter(|group| group.has_members())
    }

    /// Returns a group if it has members or has issued member ids.
    pub(crate) fn get_with_pending(&self, id: &str) -> Option<&ClassicGroup> {
        self.groups.get(id)
    }

    pub(crate) fn get_mut(&mut self, id: &str) -> Option<&mut ClassicGroup> {
        self.groups.get_mut(id).filter(|group| group.has_members())
    }

    pub(crate) fn is_waiting(&self, id: &str, ticket: &Ticket) -> bool {
        self.groups.get(id).is_some_and(|group| group.is_waiting(ticket))
    }

    /// Returns `true` if a ticket may have stopped waiting since the last call.
    pub(crate) fn take_wake_up(&mut self) -> bool {
        std::mem::take(&mut self.wakes_waiters)
    }

    /// Handles a request for the group whose record is `stored`. Also returns the record to write, if any.
    pub(crate) fn handle(
        &mut self,
        id: &str,
        stored: Option<&ClassicGroupRecord>,
        request: ClassicRequest,
        config: &GroupConfig,
        now: Duration,
        timestamp: Timestamp,
    ) -> Result<(ClassicReply, Option<ClassicGroupRecord>)> {
        // Heartbeats are frequent and change no sizes.
        if let ClassicRequest::Heartbeat(member) = &request
            && let Some(group) = self.groups.get_mut(id)
        {
            group.heartbeat(member, now)?;
            return Ok((ClassicReply::Alive, None));
        }
        let free_bytes = MAX_TOTAL_BYTES.saturating_sub(self.total_bytes);
        let mut group = self.take_group(id, stored, now);
        let result = dispatch(&mut group, request, config, free_bytes, now);
        // The group must be put back even if the request failed.
        let record = self.put_back(id, group, stored, timestamp);
        Ok((result?, record))
    }

    /// Returns the time from `now` until the next timer of any group.
    pub(crate) fn time_to_next_deadline(&self, now: Duration) -> Option<Duration> {
        let deadline = self.groups.values().filter_map(|group| group.next_deadline(now)).min()?;
        Some(deadline.saturating_sub(now))
    }

    /// Fires the timers of a group, and returns the record to write, if any.
    pub(crate) fn tick(&mut self, id: &str, now: Duration, timestamp: Timestamp) -> Option<ClassicGroupRecord> {
        let mut group = self.take_group(id, None, now);
        group.tick(now);
        self.put_back(id, group, None, timestamp)
    }

    /// Removes a group in order to change it. If it is idle or new, creates it from its record.
    fn take_group(&mut self, id: &str, stored: Option<&ClassicGroupRecord>, now: Duration) -> ClassicGroup {
        if let Some(group) = self.groups.remove(id) {
            self.total_bytes -= group.size();
            return group;
        }
        match stored {
            Some(record) => ClassicGroup::new(id, record, now),
            None => ClassicGroup::new(id, &ClassicGroupRecord::default(), now),
        }
    }

    /// Puts back a group from [`Self::take_group`] unless it is idle, and returns the record to write, if any.
    fn put_back(
        &mut self,
        id: &str,
        mut group: ClassicGroup,
        stored: Option<&ClassicGroupRecord>,
        timestamp: Timestamp,
    ) -> Option<ClassicGroupRecord> {
        let Effects { needs_write, renamed, wakes_waiters } = group.take_effects();
        self.wakes_waiters |= wakes_waiters;
        let record = if needs_write {
            Some(ClassicGroupRecord { timestamp: Timestamp::from_i64(timestamp.0), ..group.to_record() })
        } else if let Some(name) = renamed
            && let Some(stored) = stored
        {
            rename_static_member(stored, name)
        } else {
            None
        };
        if !group.is_idle() {
            self.total_bytes += group.size();
            self.groups.insert(id.to_owned(), group);
        }
        record
    }
}

/// Passes a request to the group, which may grow by at most `free_bytes`.
fn dispatch(
    group: &mut ClassicGroup,
    request: ClassicRequest,
    config: &GroupConfig,
    free_bytes: usize,
    now: Duration,
) -> Result<ClassicReply> {
    match request {
        ClassicRequest::Join(join) => group.join(join, config, free_bytes, now),
        ClassicRequest::Sync(sync) => group.sync(sync, free_bytes, now),
        ClassicRequest::Resume(ticket) => group.resume(ticket, now),
        ClassicRequest::Heartbeat(member) => {
            group.heartbeat(&member, now)?;
            Ok(ClassicReply::Alive)
        }
        ClassicRequest::Leave(names) => Ok(ClassicReply::Left(group.leave(&names, now))),
        ClassicRequest::Describe => Ok(ClassicReply::Description(group.state(), group.to_record())),
    }
}

/// Returns a copy of `stored` in which the static member `name.instance_id` has the new id `name.member_id`. Returns
/// `None` if the record has no such member.
fn rename_static_member(stored: &ClassicGroupRecord, name: MemberName) -> Option<ClassicGroupRecord> {
    let mut record = stored.clone();
    let member = record.members.iter_mut().find(|member| member.instance_id == name.instance_id)?;
    if record.leader.as_ref() == Some(&member.member_id) {
        record.leader = Some(name.member_id.clone());
    }
    member.member_id = name.member_id;
    Some(record)
}
