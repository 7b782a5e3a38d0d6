//! Reads the metadata of format 1, which release `89bd558e` and its predecessors wrote.
//!
//! Format 2 changed two things without changing a version number, so nothing around the data says which format it has.
//! This module tells the formats apart from the data itself. Stored data is never converted: a log can hold entries of
//! both formats until a snapshot replaces them.
//!
//! # Reassignments
//!
//! Format 2 starts a reassignment with its id. The first byte of an id is zero, because a metadata version is far below
//! 2<sup>56</sup>. Format 1 starts with the length of the target plus one, whose first byte is never zero.
//!
//! # Positions
//!
//! A [`MetadataPosition`] is a metadata version and a random id, by which nodes check that they have applied the same
//! events. In format 1, the id is that of the latest *registration* of a node. In format 2, it is that of the latest
//! *election* of a controller. The [`History`] lists these ids with the versions at which they began. It must therefore
//! list the registrations that precede the first election, and no later ones.
//!
//! Both kinds of id are random, so a history that was loaded from a snapshot does not show whether an election has
//! happened. If its last id is that of a registered node, no election has. Otherwise the history keeps both possible
//! ids for each new registration, and accepts either, until it sees an election.
//!
//! For example, the last entry is (version 10, id A), and no registered node has the id A. A node then registers with
//! the id B at version 15. If A was an election, the position is now (15, A). If A was a registration, it is (15, B).
//! The history stores (15, B), followed by (15, A).
//!
//! The history has no field for what it has learned, and stores that as pairs of entries with the same version:
//!
//! | Pair | Meaning |
//! |---|---|
//! | A registration, and then the id of the entry before it | Either id is valid from this version on |
//! | An election, twice | Format 2 has begun, so later registrations are not listed |

use crate::ids::IncarnationId;
use crate::metadata::state_machine::history::{History, MetadataPosition};
use crate::metadata::state_machine::partition::ReassignmentId;
use crate::protocol::Decoder;

/// The id of every reassignment of format 1. A later reassignment of the same partition has a higher one.
pub(crate) const REASSIGNMENT_ID: ReassignmentId = ReassignmentId(0);

/// Returns `true` if `decoder`, which is at the start of a reassignment, holds one without an id.
pub(crate) fn lacks_reassignment_id(decoder: &Decoder<'_>) -> bool {
    decoder.peek().is_some_and(|first_byte| first_byte != 0)
}

/// Lists a registration, unless format 2 is known to have begun. `is_registered` returns whether a node had the given
/// id before this registration.
pub(super) fn add_registration(
    history: &mut History,
    registration: MetadataPosition,
    is_registered: &dyn Fn(IncarnationId) -> bool,
) {
    if has_seen_election(history) {
        return;
    }
    let with_previous_id = history.position_at(registration.version);
    history.push(registration);
    let may_follow_election = !is_registered(with_previous_id.incarnation_id);
    // The two ids can be equal: a client-only node that the cluster has forgotten registers again with the same id.
    // Store only one entry then, because two equal entries mean an election.
    if may_follow_election && with_previous_id != registration {
        history.push(with_previous_id);
    }
}

/// Lists an election. The first one also shows that format 2 has begun.
pub(super) fn add_election(history: &mut History, election: MetadataPosition) {
    history.push(election);
    if !has_seen_election(history) {
        history.push(election);
    }
}

/// Returns the version before the first registration that has two possible ids. Returns `None` if there is no such
/// registration, or if an election has removed the doubt.
///
/// Another node may reject either of those ids. For example, if its snapshot of format 1 already lists the
/// registration, it accepts only the registration's own id. This node cannot know which id the other node accepts, so
/// it sends a position from before the registration.
pub(super) fn last_unambiguous_version(history: &History) -> Option<u64> {
    if has_seen_election(history) {
        return None;
    }
    let (registration, _) = history.neighbours().find(|(first, second)| first.version == second.version)?;
    Some(registration.version.saturating_sub(1))
}

fn has_seen_election(history: &History) -> bool {
    history.neighbours().any(|(first, second)| first == second)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::random::Random;

    const LENGTH: usize = 24;

    #[derive(Clone, Copy, Debug, PartialEq)]
    enum Step {
        Registration(IncarnationId),
        Election(IncarnationId),
        Other,
    }

    /// The events of a log. The first `format_1_length` have format 1.
    #[derive(Clone, Debug)]
    struct Past {
        steps: Vec<Step>,
        format_1_length: usize,
        /// Whether nodes are forgotten at once, as client-only nodes are when they stop.
        forgets_nodes: bool,
    }

    impl Past {
        fn generate(random: &mut Random) -> Self {
            let format_1_length = pick(random, LENGTH);
            let mut past = Self { steps: Vec::new(), format_1_length, forgets_nodes: random.below(2) == 0 };
            past.extend(random);
            past
        }

        /// Adds events up to `LENGTH`. The first one is what a controller writes when it starts.
        fn extend(&mut self, random: &mut Random) {
            let start = self.steps.len();
            for index in start..LENGTH {
                let id = IncarnationId(random.uuid());
                let is_format_2 = index >= self.format_1_length;
                let is_start = index == start || index == self.format_1_length;
                let step = match random.below(4) {
                    choice if is_format_2 && (is_start || choice == 0) => Step::Election(id),
                    choice if is_start || choice == 1 => Step::Registration(id),
                    2 if self.forgets_nodes => self.repeat_registration(),
                    _ => Step::Other,
                };
                self.steps.push(step);
            }
        }

        /// A forgotten node that is still running registers again with the same id.
        fn repeat_registration(&self) -> Step {
            self.steps.iter().copied().rfind(|step| matches!(step, Step::Registration(_))).unwrap_or(Step::Other)
        }

        /// Returns the position at which the release that wrote the event `index` lists it, if it does.
        fn listed(&self, index: usize) -> Option<MetadataPosition> {
            let incarnation_id = match self.steps[index] {
                Step::Registration(id) if index < self.format_1_length => id,
                Step::Election(id) => id,
                _ => return None,
            };
            Some(MetadataPosition { version: index as u64 + 1, incarnation_id })
        }

        /// Returns the position that a node stored after `count` events, under the release that wrote the last one.
        fn stored_position(&self, count: usize) -> MetadataPosition {
            let latest = (0..count).rev().find_map(|index| self.listed(index)).unwrap_or_default();
            MetadataPosition { version: count as u64, ..latest }
        }

        /// Replays `count` events, of which an earlier release has replaced `snapshot_length` with a snapshot.
        fn replay(&self, snapshot_length: usize, count: usize) -> History {
            let mut history = History::default();
            for position in (0..snapshot_length).filter_map(|index| self.listed(index)) {
                history.push(position);
            }
            let is_registered = |id| !self.forgets_nodes && self.steps.contains(&Step::Registration(id));
            for (index, &step) in self.steps.iter().enumerate().take(count).skip(snapshot_length) {
                let at = |incarnation_id| MetadataPosition { version: index as u64 + 1, incarnation_id };
                match step {
                    Step::Registration(id) => add_registration(&mut history, at(id), &is_registered),
                    Step::Election(id) => add_election(&mut history, at(id)),
                    Step::Other => {}
                }
            }
            history
        }
    }

    fn pick(random: &mut Random, limit: usize) -> usize {
        usize::try_from(random.below(limit as u64)).unwrap()
    }

    fn for_each_past(check: impl Fn(&Past, &mut Random)) {
        for seed in 0..300 {
            let mut random = Random::seeded(seed);
            check(&Past::generate(&mut random), &mut random);
        }
    }

    #[test]
    fn stored_positions_of_both_formats_are_accepted() {
        for_each_past(|past, random| {
            let history = past.replay(pick(random, LENGTH), LENGTH);
            for count in 1..=LENGTH {
                assert!(history.agrees_with(past.stored_position(count)), "{count} of {past:?}");
            }
        });
    }

    #[test]
    fn positions_of_another_history_are_rejected() {
        for_each_past(|past, random| {
            let common = 1 + pick(random, LENGTH - 1);
            let mut copy = past.clone();
            copy.steps.truncate(common);
            copy.extend(random);
            let history = copy.replay(pick(random, LENGTH), LENGTH);
            for count in common + 1..=LENGTH {
                let position = past.stored_position(count);
                // The id of a forgotten node may be that of an election, which later registrations would not replace.
                let names_common_event = position.incarnation_id == past.stored_position(common).incarnation_id;
                let is_ambiguous = past.forgets_nodes && common < past.format_1_length && names_common_event;
                assert!(is_ambiguous || !history.agrees_with(position), "{count} of {past:?} in {copy:?}");
            }
        });
    }

    #[test]
    fn nodes_with_different_snapshots_accept_each_other() {
        for_each_past(|past, random| {
            let other = past.replay(pick(random, LENGTH), LENGTH);
            let snapshot_length = pick(random, LENGTH);
            for count in snapshot_length..=LENGTH {
                let own = past.replay(snapshot_length, count);
                let version = last_unambiguous_version(&own).unwrap_or(count as u64);
                assert!(other.agrees_with(own.position_at(version)), "{count} of {past:?}");
            }
        });
    }

    #[test]
    fn positions_after_an_election_are_those_of_format_2() {
        for_each_past(|past, random| {
            let history = past.replay(pick(random, LENGTH), LENGTH);
            for count in past.format_1_length + 1..=LENGTH {
                assert_eq!(history.position_at(count as u64), past.stored_position(count), "{past:?}");
            }
        });
    }
}
