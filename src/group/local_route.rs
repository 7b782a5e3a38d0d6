//! Passes group requests directly to the coordinator on this node.

use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use super::client::{CoordinatorRoute, GroupClient, OnReply, StartedRequest};
use super::coordinator::{GroupCoordinator, GroupRequest};
use crate::clock::MonotonicTime;
use crate::coordinator::shard_driver::Responder;
use crate::directory::local_topics::Topic;
use crate::error::Result;
use crate::group::state_machine::{Command, GroupList, HeartbeatRequest, Reply};
use crate::runtime::completion::Completion;
use crate::runtime::environment::mix_seed;
use crate::runtime::executor::BoxFuture;
use crate::types::Offset;
use crate::util::sync::Mutex;

/// The route of a standalone log, which coordinates all groups itself.
pub(crate) struct LocalRoute {
    pub(crate) coordinator: Arc<GroupCoordinator>,
}

impl CoordinatorRoute for LocalRoute {
    fn prepare_write(&self, client: &GroupClient) -> Result<()> {
        client.ensure_offsets_topic()
    }

    fn member_seed(&self, group: &str, seed: u64) -> u64 {
        // Mix in the log end offset of the group's partition of the offsets topic. Every join appends records to that
        // partition, so earlier members used a different value.
        let end_offset = self.coordinator.log_end_offset(group).unwrap_or(Offset::ZERO);
        mix_seed(seed, end_offset.0)
    }

    fn begin(
        &self,
        client: &Arc<GroupClient>,
        request: GroupRequest,
        _deadline: MonotonicTime,
        on_reply: OnReply,
    ) -> Result<StartedRequest> {
        let responder = self.submit(request)?;
        let waker = ReplyWaker { client: Arc::downgrade(client), on_reply: Mutex::new(Some(on_reply)) };
        responder.wake_when_complete(&Waker::from(Arc::new(waker)));
        Ok(StartedRequest { responder, task: None })
    }

    fn send<'a>(
        &'a self,
        _topic: &'a Topic,
        request: GroupRequest,
        _deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<Reply>> {
        Box::pin(self.coordinator.handle(request))
    }

    fn list_groups<'a>(
        &'a self,
        _topic: &'a Topic,
        index: u32,
        since: Offset,
        _deadline: MonotonicTime,
    ) -> BoxFuture<'a, Result<GroupList>> {
        Box::pin(self.coordinator.list(index, since))
    }

    fn local_group_count(&self, client: &GroupClient) -> Result<usize> {
        // Only the totals are needed, so ask for the changes since the highest offset, which lists the fewest groups.
        let lists = client.list_partitions(Offset::MAX)?;
        Ok(lists.iter().map(|list| list.total).sum())
    }

    fn delete(&self, client: &GroupClient, _group: &str, command: Command) -> Result<()> {
        client.call(command.into(), MonotonicTime(u64::MAX))?;
        Ok(())
    }

    fn leave_in_background(&self, _client: &Arc<GroupClient>, leave: HeartbeatRequest) {
        // After a failure, the member's session expires.
        let _ = self.coordinator.submit(leave.into());
    }

    fn leaves_finished(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl LocalRoute {
    fn submit(&self, request: GroupRequest) -> Result<Responder<Reply>> {
        let has_offsets_topic = !self.coordinator.runtime().contexts_if_topic_exists().is_empty();
        if !has_offsets_topic && matches!(request.command, Command::FetchOffsets { .. }) {
            let responder = Responder::new(Completion::new());
            responder.complete(Ok(Reply::Offsets(Vec::new())));
            return Ok(responder);
        }
        // The coordinator accepts the request even during shutdown.
        self.coordinator.submit(request)
    }
}

/// Calls `on_reply` when it is first woken.
struct ReplyWaker {
    client: Weak<GroupClient>,
    on_reply: Mutex<Option<OnReply>>,
}

impl Wake for ReplyWaker {
    fn wake(self: Arc<Self>) {
        let on_reply = self.on_reply.lock().take();
        if let (Some(on_reply), Some(client)) = (on_reply, self.client.upgrade()) {
            on_reply(&client);
        }
    }
}
