//! Simulated clients, which send heartbeats, poll, commit and fail.

use super::*;

impl Simulation {
    /// Runs the due heartbeats and polls of every client that is not paused.
    pub(super) fn run_clients(&mut self) {
        let now = self.now();
        for index in 0..self.clients.len() {
            if self.clients[index].paused_until > now {
                continue;
            }
            while let Some(request) = self.clients[index].member.as_mut().and_then(|member| member.poll_heartbeat(now))
            {
                self.check_reported(index, &request);
                self.send(Packet::Heartbeat(index, Box::new(request)));
            }
            if self.clients[index].next_poll <= now {
                self.poll(index);
            }
        }
    }

    pub(super) fn poll(&mut self, index: usize) {
        let now = self.now();
        let poll_delay = self.random_delay(if self.faults_stopped { 300 } else { 2_000 });
        let client = &mut self.clients[index];
        client.next_poll = now.after(poll_delay);
        let Some(member) = &mut client.member else { return };
        let mut pending = member.pending_changes(now);
        // The other partitions still have work to finish.
        pending.revoked = pending.revoked.iter().filter(|_| self.faults_stopped || !self.random.one_in(3)).collect();
        match member.on_poll(now, &pending.revoked) {
            Ok(changes) => {
                assert!(
                    pending == changes || pending.lost.is_subset(&changes.lost),
                    "the poll differs from the announced changes"
                );
                assert!(changes.lost.is_subset(&client.owned) && changes.revoked.is_subset(&client.owned));
                let retained = client.owned.difference(&changes.lost).difference(&changes.revoked);
                assert!(!retained.intersects(&changes.assigned), "an owned partition was assigned again");
                client.owned = retained.union(&changes.assigned);
                client.member_id = member.identity().map(|identity| identity.member_id);
            }
            Err(error) => {
                assert!(matches!(error, Error::FencedInstanceId { .. }), "{error:?}");
                // The process exits, because another has taken over its instance id.
                client.owned = PartitionSet::default();
                client.member_id = None;
                client.member = None;
            }
        }
        if let Some(readable) = client.member.as_ref().and_then(|member| member.readable(now)) {
            assert_eq!(*readable, client.owned, "readable partitions differ from owned partitions");
        }
        self.send_commits(index);
    }

    /// Occasionally commits an offset as the current member, or with an identity from an earlier membership. The
    /// committed offsets are arbitrary.
    pub(super) fn send_commits(&mut self, index: usize) {
        let identity = self.clients[index].member.as_ref().and_then(MemberStateMachine::identity);
        if let Some(identity) = identity
            && self.one_in(4)
        {
            self.send(Packet::Commit(identity, 7));
        }
        if !self.clients[index].old_identities.is_empty() && self.one_in(4) {
            let old = self.random_below(self.clients[index].old_identities.len());
            let identity = self.clients[index].old_identities[old].clone();
            self.send(Packet::Commit(identity, 9));
        }
    }

    pub(super) fn pick_client(&mut self) -> Option<usize> {
        let alive: Vec<_> = self.live_clients().collect();
        (!alive.is_empty()).then(|| alive[self.random_below(alive.len())])
    }

    /// Returns the indexes of clients that are running and have not failed permanently.
    pub(super) fn live_clients(&self) -> impl Iterator<Item = usize> {
        (0..self.clients.len())
            .filter(|index| self.clients[*index].member.is_some() && !self.clients[*index].has_failed)
    }

    pub(super) fn start_random_client(&mut self) {
        if self.live_clients().count() >= 6 {
            return;
        }
        let instance_id = self.one_in(3).then(|| format!("instance-{}", self.random_below(3)));
        let subscription = self.pick_subscription();
        let assignor = [None, Some(Assignor::Uniform), Some(Assignor::Range)][self.random_below(3)];
        let session_timeout = self.one_in(3).then(|| Duration::from_secs(8));
        self.start_client(MemberDetails {
            instance_id,
            subscription,
            assignor,
            session_timeout,
            ..MemberDetails::default()
        });
    }

    /// Starts a client with one consumer.
    pub(super) fn start_client(&mut self, details: MemberDetails) {
        let instance_id = details.instance_id.clone();
        let config = MemberConfig { group: GROUP.to_owned(), details, max_poll_interval: self.max_poll_interval };
        let random = Random::seeded(self.random.below(u64::MAX));
        self.clients.push(Client {
            member: Some(MemberStateMachine::new(self.now(), config, random)),
            owned: PartitionSet::default(),
            member_id: None,
            instance_id,
            next_poll: self.now(),
            paused_until: MonotonicTime(0),
            disconnected_until: MonotonicTime(0),
            has_failed: false,
            last_epoch: None,
            old_identities: Vec::new(),
        });
    }

    fn pick_subscription(&mut self) -> Subscription {
        self.shared_subscription.clone().unwrap_or_else(|| random_subscription(&mut self.random))
    }

    pub(super) fn close_client(&mut self) {
        let Some(index) = self.pick_client() else { return };
        let leave = self.clients[index].member.as_mut().and_then(|member| member.close(closed_error()));
        self.stop_client(index);
        if let Some(leave) = leave {
            self.send(Packet::Heartbeat(index, Box::new(leave)));
        }
    }

    pub(super) fn kill_client(&mut self) {
        if let Some(index) = self.pick_client() {
            self.stop_client(index);
        }
    }

    fn stop_client(&mut self, index: usize) {
        let client = &mut self.clients[index];
        client.old_identities.extend(client.member.as_ref().and_then(MemberStateMachine::identity));
        client.member = None;
        client.member_id = None;
        client.owned = PartitionSet::default();
    }

    /// Possibly makes one client fail permanently, without notifying the coordinator.
    pub(super) fn fail_client_permanently(&mut self) {
        let failure_mode = self.random_below(5);
        let never = MonotonicTime(u64::MAX);
        let now = self.now();
        let Some(index) = self.pick_client() else { return };
        let client = &mut self.clients[index];
        client.paused_until = now;
        client.disconnected_until = now;
        match failure_mode {
            0 => client.paused_until = never,
            1 => client.disconnected_until = never,
            // Only dynamic members stop polling. A static member would leave temporarily, and so delay convergence by
            // another session timeout.
            2 if client.instance_id.is_none() => client.next_poll = never,
            3 => return self.stop_client(index),
            _ => return,
        }
        client.has_failed = true;
        self.mark_covered(
            ["paused permanently", "disconnected permanently", "stopped polling permanently"][failure_mode],
        );
    }

    pub(super) fn pause_client(&mut self) {
        let Some(index) = self.pick_client() else { return };
        self.clients[index].paused_until = self.now().after(self.random_delay(90_000));
    }

    pub(super) fn disconnect_client(&mut self) {
        let Some(index) = self.pick_client() else { return };
        self.clients[index].disconnected_until = self.now().after(self.random_delay(90_000));
    }

    pub(super) fn stop_polling(&mut self) {
        let Some(index) = self.pick_client() else { return };
        self.clients[index].next_poll = self.now().after(self.random_delay(90_000));
    }

    pub(super) fn change_subscription(&mut self) {
        let Some(index) = self.pick_client() else { return };
        let subscription = self.pick_subscription();
        let now = self.now();
        if let Some(member) = &mut self.clients[index].member {
            member.subscribe(now, subscription);
        }
    }
}

pub(super) fn random_subscription(random: &mut Random) -> Subscription {
    match below(random, 5) {
        0 => Subscription { topics: SortedSet::new(), pattern: Some("[op].*".to_owned()), ..Subscription::default() },
        1 => subscription_to(&["orders"]),
        2 => subscription_to(&["bills", "parcels"]),
        _ => subscription_to(&["orders", "bills", "nothing"]),
    }
}
