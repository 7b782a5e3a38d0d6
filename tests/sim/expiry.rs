//! Lets the log run without any calls after the faults. The records of a topic that names an age must leave the log and
//! its files in time, and everything else must still be there a year later.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::admin::TopicDescription;

use super::promises::Promises;
use super::record::generate_value;
use super::world::World;
use super::wrong_time::max_lifetime;

/// The number of steps in which the clock reaches each deadline.
const STEPS: u32 = 8;
const TICKS_PER_STEP: u32 = 3;
const TICK: Duration = Duration::from_secs(1);
const YEAR: Duration = Duration::from_hours(365 * 24);
/// The length of the part of a value that identifies its record in a file. It starts at the value's colon.
const FINGERPRINT_BYTES: usize = 15;

impl World {
    pub(super) fn check_expiry(&mut self) {
        // The last checks of a tier need records, so only some of the tiered runs let them expire first.
        if self.is_tiered() && !self.plan.has_time_faults {
            return;
        }
        self.storage.set_capacity(None);
        let mut expiring = Vec::new();
        for name in self.topic_names() {
            let topic = self.observe_topic(name).unwrap();
            if let Some(age) = Promises::of(&topic.config).age {
                expiring.push((max_lifetime(age), *name));
            }
        }
        expiring.sort_unstable();
        let mut elapsed = Duration::ZERO;
        for (lifetime, name) in expiring {
            self.run_quietly(lifetime.saturating_sub(elapsed));
            elapsed = lifetime;
            let topic = self.observe_topic(name).unwrap();
            self.check_is_gone(&topic, lifetime);
        }
        self.run_quietly(YEAR);
        self.scan_all();
        for index in 0..self.groups.len() {
            self.observe_group(index);
        }
    }

    fn run_quietly(&mut self, duration: Duration) {
        if duration.is_zero() {
            return;
        }
        self.trace.log(format_args!("the log runs without any calls for {duration:?}"));
        for _ in 0..STEPS {
            self.complete_late_store_requests();
            self.advance_clock((duration / STEPS).saturating_sub(TICKS_PER_STEP * TICK));
            for _ in 0..TICKS_PER_STEP {
                self.advance_clock(TICK);
                self.log().tick();
                self.run_downloads();
            }
            self.check_invariants();
        }
    }

    fn check_is_gone(&mut self, topic: &TopicDescription, lifetime: Duration) {
        let name = &topic.name;
        for stats in &topic.partitions {
            assert_eq!(stats.log_start_offset, stats.log_end_offset, "{name} still has records after {lifetime:?}");
        }
        let mut serials = BTreeMap::new();
        for (serial, sent) in (0..).zip(&self.model.sent).filter(|(_, sent)| sent.topic == topic.id) {
            let value = generate_value(serial, sent.value_len.unwrap_or(0));
            let colon = value.iter().position(|byte| *byte == b':').unwrap();
            if let Some(fingerprint) = value.get(colon..colon + FINGERPRINT_BYTES) {
                serials.insert(fingerprint.to_vec(), serial);
            }
        }
        for path in self.storage.paths() {
            let bytes = self.storage.contents(&path).unwrap_or_default();
            let mut candidates = bytes.windows(FINGERPRINT_BYTES).filter(|window| window[0] == b':');
            if let Some(serial) = candidates.find_map(|window| serials.get(window)) {
                panic!("{} still has record {serial} of {name} after {lifetime:?}", path.display());
            }
        }
        self.trace.count("topics that expired");
    }
}
