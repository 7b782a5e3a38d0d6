//! Injects random changes into the group simulation: client faults, topic changes, coordinator restarts, transaction
//! markers and process suspensions.

use super::*;

impl Simulation {
    pub(super) fn inject_change(&mut self) {
        match self.random_below(26) {
            0..=3 => self.start_random_client(),
            4 => self.close_client(),
            5 => self.kill_client(),
            6..=7 => self.pause_client(),
            8..=9 => self.disconnect_client(),
            10..=11 => self.stop_polling(),
            12..=13 => self.change_subscription(),
            14..=17 => self.change_topics(),
            18..=20 => self.restart_coordinator(),
            21 => self.end_transactions(),
            22 => self.suspend_process(),
            23 => self.reset_offsets(),
            _ => {}
        }
    }

    fn reset_offsets(&mut self) {
        let offsets = vec![(partition("orders"), offset_and_metadata(3))];
        let result = self.submit(Command::ResetRunningGroup { group: GROUP.to_owned(), offsets });
        assert!(result.is_ok() || self.needs_topics, "{result:?}");
    }

    pub(super) fn change_topics(&mut self) {
        let name = TOPIC_NAMES[self.random_below(TOPIC_NAMES.len())];
        let added = 1 + u32::try_from(self.random_below(3)).unwrap();
        match self.topics.get_mut(name) {
            Some(topic) if self.random.one_in(2) => {
                topic.partitions = (topic.partitions + added).min(9);
                self.mark_covered("partitions added");
            }
            Some(_) => {
                self.topics.remove(name);
                self.mark_covered("topic deleted");
            }
            None => {
                self.topics_created += 1;
                let mut id = id(name);
                id.0[15] = self.topics_created;
                self.topics.insert(name.to_owned(), AssignableTopic { id, ..topic(name, added) });
            }
        }
        self.publish_topics();
    }

    pub(super) fn publish_topics(&mut self) {
        self.needs_topics = false;
        let topics = Arc::new(TopicsSnapshot(self.topics.clone()));
        self.submit(Command::UpdateTopics(topics)).unwrap();
    }

    /// Reloads the coordinator from the committed log plus a random prefix of the uncommitted batches.
    pub(super) fn restart_coordinator(&mut self) {
        let candidate_ends: Vec<_> = self.batch_boundaries.range(self.high_watermark..).copied().collect();
        let end = candidate_ends[self.random_below(candidate_ends.len())];
        if end < self.harness.log.len() {
            self.mark_covered("uncommitted records lost");
        } else {
            assert!(
                replay(&self.harness.log).has_same_groups(&self.harness.coordinator),
                "replayed state differs from live state"
            );
        }
        self.harness.log.truncate(end);
        self.batch_boundaries.retain(|boundary| *boundary <= end);
        self.deferred_responses.clear();
        self.advance_high_watermark(end);
        let reloaded = replay(&self.harness.log);
        if !self.has_transactions {
            assert!(
                replay(&compact(&self.harness.log)).has_same_groups(&reloaded),
                "compaction changed the replayed state"
            );
        }
        self.harness.coordinator = reloaded;
        self.harness.advance_clock(Duration::from_millis(1));
        self.harness.coordinator.on_loaded(self.harness.now);
        self.submit(Command::Configure(self.config)).unwrap();
        self.needs_topics = true;
        self.mark_covered("coordinator restarted");
    }

    pub(super) fn end_transactions(&mut self) {
        // A marker is written only after the preceding records have committed.
        self.commit_log();
        for id in std::mem::take(&mut self.open_transactions) {
            let result = if self.one_in(2) { TransactionResult::Committed } else { TransactionResult::Aborted };
            self.harness.end_transaction(producer(id), result);
            self.batch_boundaries.insert(self.harness.log.len());
        }
        self.commit_log();
    }

    /// Suspends the whole process. The coordinator counts a suspension as one second, so members with more time than
    /// that left must stay in the group, even though no heartbeat is handled before the next tick.
    pub(super) fn suspend_process(&mut self) {
        let transient = &self.harness.coordinator.transient;
        let end = transient.clock.elapsed() + SECOND;
        let group_timers = transient.timers.get(GROUP).into_iter().flatten();
        let survivors = group_timers.filter(|(_, timers)| {
            timers.session_deadline > end && timers.revocation_deadline.is_none_or(|deadline| deadline > end)
        });
        let survivors: Vec<_> = survivors.map(|(member, _)| member.clone()).collect();
        self.harness.advance_clock(600 * SECOND);
        self.submit(Command::Tick).unwrap();
        for member in survivors {
            let group = self.harness.coordinator.group(GROUP);
            assert!(
                group.is_some_and(|group| group.consumer_group.member(&member).is_some()),
                "{member} expired during a suspension"
            );
            self.mark_covered("member survived suspension");
        }
        self.run_due_work();
    }
}
