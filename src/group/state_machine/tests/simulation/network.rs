//! The faulty network between the clients and the coordinator.

use super::*;

impl Simulation {
    /// Holds back a response until the records written so far are committed.
    pub(super) fn defer_until_commit(&mut self, packet: Packet) {
        self.deferred_responses.push((self.harness.log.len(), packet));
    }

    pub(super) fn commit_log(&mut self) {
        self.advance_high_watermark(self.harness.log.len());
        for (_, packet) in std::mem::take(&mut self.deferred_responses) {
            self.send(packet);
        }
    }

    pub(super) fn send(&mut self, packet: Packet) {
        let client = match &packet {
            Packet::Heartbeat(client, _) | Packet::Response { client, .. } => Some(*client),
            Packet::Commit(..) => None,
        };
        let is_disconnected = client.is_some_and(|client| self.clients[client].disconnected_until > self.now());
        if is_disconnected || !self.faults_stopped && self.one_in(12) {
            return self.mark_covered("packet dropped");
        }
        let copies = if !self.faults_stopped && self.one_in(10) { 2 } else { 1 };
        for packet in vec![packet; copies] {
            let max_delay_ms = if self.faults_stopped { 50 } else { [20, 200, 3_000, 20_000][self.random_below(4)] };
            let arrival = self.now().after(self.random_delay(max_delay_ms));
            self.packets_sent += 1;
            self.network.push((arrival, self.packets_sent, packet));
        }
    }

    pub(super) fn deliver(&mut self) {
        let now = self.now();
        let (mut arrived, in_flight) =
            std::mem::take(&mut self.network).into_iter().partition::<Vec<_>, _>(|entry| entry.0 <= now);
        self.network = in_flight;
        arrived.sort_by_key(|(arrival, sequence, _)| (*arrival, *sequence));
        for (_, _, packet) in arrived {
            match packet {
                Packet::Heartbeat(client, request) => self.deliver_heartbeat(client, *request),
                Packet::Response { client, member_id, sequence, response } => {
                    self.deliver_response(client, &member_id, sequence, response);
                }
                Packet::Commit(identity, offset) => self.deliver_commit(identity, offset),
            }
        }
    }

    pub(super) fn deliver_heartbeat(&mut self, client: usize, request: HeartbeatRequest) {
        let member_id = request.member_id.clone();
        let sequence = request.report.sequence;
        let last_sequence = self
            .harness
            .coordinator
            .transient
            .member_timers(&request.group, &member_id)
            .map(|timers| timers.last_sequence);
        match last_sequence {
            Some(last_sequence) if last_sequence == sequence => self.mark_covered("duplicate heartbeat"),
            Some(last_sequence) if last_sequence > sequence => self.mark_covered("stale heartbeat"),
            _ => {}
        }
        let response = match self.submit(Command::Heartbeat(Box::new(request))) {
            Ok(Reply::Heartbeat(response)) => Ok(response),
            Ok(Reply::Left) => return,
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error),
        };
        self.defer_until_commit(Packet::Response { client, member_id, sequence, response });
    }

    pub(super) fn deliver_response(
        &mut self,
        client: usize,
        member_id: &str,
        sequence: u64,
        response: Result<HeartbeatResponse>,
    ) {
        let now = self.now();
        let client = &mut self.clients[client];
        if client.paused_until > now {
            return;
        }
        let Some(member) = &mut client.member else { return };
        let before = member.identity();
        member.handle_response(now, sequence, response);
        match member.identity() {
            Some(identity) => {
                let is_new = before.is_none_or(|before| before.member_id != identity.member_id);
                assert!(!is_new || identity.member_id == member_id, "accepted a response for another member id");
                // Epochs are comparable only for the same member id, because they restart if the group is deleted.
                let last = client.last_epoch.take().filter(|(id, _)| *id == identity.member_id);
                assert!(last.is_none_or(|(_, epoch)| identity.epoch >= epoch), "member epoch decreased");
                client.last_epoch = Some((identity.member_id, identity.epoch));
            }
            None => client.old_identities.extend(before),
        }
    }

    /// Submits a commit, and checks that only an active member's succeeds. That member must be at its current epoch, or
    /// hold the partition. A commit at the current epoch may fail only because of a reset.
    pub(super) fn deliver_commit(&mut self, identity: MemberIdentity, offset: u64) {
        let consumer_group = self.harness.coordinator.group(GROUP).map_or_default(|group| group.consumer_group.clone());
        let current = consumer_group.member(&identity.member_id).and_then(|member| member.current.clone());
        let current = current.filter(|_| !consumer_group.is_replaced(&identity.member_id));
        let topic_id = self.harness.coordinator.current_topic_id("orders");
        let has_partition = |partitions: &PartitionSet| topic_id.is_some_and(|id| partitions.contains(id, 0));
        let epoch = identity.epoch;
        let producer =
            (self.has_transactions && self.one_in(3)).then(|| producer(i64::try_from(self.random_below(3)).unwrap()));
        let result = self.submit(commit_command(Some(identity), "orders", offset, producer));
        match current {
            Some(current) if has_partition(&current.reset) => assert!(result.is_err()),
            Some(current) if current.presence == Presence::Active(epoch) => {
                // A reset may have overtaken an earlier offset of the same transaction.
                let is_overtaken = producer.is_some() && matches!(result, Err(Error::OffsetsReset { .. }));
                assert!(result.is_ok() || is_overtaken, "{result:?}");
            }
            Some(current) if result.is_ok() => {
                assert!(current.epoch() > Some(epoch), "{current:?}");
                assert!(has_partition(&current.assigned) || has_partition(&current.revoking), "{current:?}");
                self.mark_covered("commit at an earlier epoch");
            }
            _ => assert!(result.is_err()),
        }
        if let Some(producer) = producer
            && result.is_ok()
        {
            self.open_transactions.insert(producer.id.0);
        }
    }
}
