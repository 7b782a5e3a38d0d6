//! The coordinator's view of topic metadata, and resolution of subscriptions against it.

mod added_partitions;

use std::sync::Arc;

use regex_lite::{Regex, RegexBuilder};

pub(super) use self::added_partitions::AddedPartitions;
use super::partition_set::PartitionSet;
use super::protocol::{PatternScope, Subscription};
use crate::error::{Error, Result};
use crate::types::TopicId;
use crate::util::collections::{SortedMap, SortedSet};

/// Bounds the pattern cache, since members can change their patterns arbitrarily often.
const MAX_CACHED_PATTERNS: usize = 1000;

/// All topics by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TopicsSnapshot(pub(crate) SortedMap<String, AssignableTopic>);

impl TopicsSnapshot {
    pub(crate) fn id(&self, name: &str) -> Option<TopicId> {
        self.0.get(name).map(|topic| topic.id)
    }

    /// Returns the groups that are named in the retention hold of any topic.
    pub(super) fn held_groups(&self) -> SortedSet<String> {
        self.0.values().flat_map(|topic| &topic.held_groups).cloned().collect()
    }
}

/// The topic metadata needed for assignment and expiry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AssignableTopic {
    pub(crate) id: TopicId,
    /// The partition count.
    pub(crate) partitions: u32,
    /// The partition count before the topic last grew, if it has grown.
    pub(crate) grown_from: Option<u32>,
    /// The replica racks of each partition. May be empty or incomplete if racks are unknown.
    pub(crate) racks: Vec<SortedSet<String>>,
    pub(crate) is_internal: bool,
    /// The groups in the topic's retention hold.
    pub(crate) held_groups: Vec<String>,
}

/// Resolves subscriptions to topic ids, caching pattern matches.
#[derive(Clone, Debug)]
pub(super) struct TopicResolver {
    topics: Arc<TopicsSnapshot>,
    names_by_id: SortedMap<TopicId, String>,
    pattern_cache: SortedMap<String, SortedSet<TopicId>>,
}

impl TopicResolver {
    pub(super) fn new(topics: Arc<TopicsSnapshot>) -> Self {
        let names_by_id = topics.0.iter().map(|(name, topic)| (topic.id, name.clone())).collect();
        Self { topics, names_by_id, pattern_cache: SortedMap::new() }
    }

    pub(super) fn topics(&self) -> &Arc<TopicsSnapshot> {
        &self.topics
    }

    #[cfg(test)]
    pub(super) fn cached_pattern_count(&self) -> usize {
        self.pattern_cache.len()
    }

    pub(super) fn name(&self, id: TopicId) -> Option<&str> {
        self.names_by_id.get(&id).map(String::as_str)
    }

    pub(super) fn topic(&self, id: TopicId) -> Option<&AssignableTopic> {
        self.topics.0.get(self.names_by_id.get(&id)?)
    }

    /// Returns the existing topics that `subscription` selects. An invalid pattern matches nothing.
    pub(super) fn resolve(&mut self, subscription: &Subscription) -> SortedSet<TopicId> {
        let named = subscription.topics.iter().filter_map(|name| self.topics.0.get(name));
        let mut topic_ids: SortedSet<_> = named.map(|topic| topic.id).collect();
        match (&subscription.pattern_scope, &subscription.pattern) {
            (PatternScope::Authorized(matched), _) => {
                topic_ids.extend(matched.iter().filter(|id| self.names_by_id.contains_key(*id)));
            }
            (PatternScope::NonInternal, Some(pattern)) => topic_ids.extend(self.cached_matches(pattern).iter()),
            (PatternScope::NonInternal, None) => {}
        }
        topic_ids
    }

    fn cached_matches(&mut self, pattern: &str) -> &SortedSet<TopicId> {
        if !self.pattern_cache.contains_key(pattern) {
            if self.pattern_cache.len() >= MAX_CACHED_PATTERNS {
                self.pattern_cache.clear();
            }
            let matched = self.match_pattern(pattern);
            self.pattern_cache.insert(pattern.to_owned(), matched);
        }
        &self.pattern_cache[pattern]
    }

    fn match_pattern(&self, pattern: &str) -> SortedSet<TopicId> {
        let Ok(regex) = compile_pattern(pattern) else { return SortedSet::new() };
        let mut matching = SortedSet::new();
        for (name, topic) in &self.topics.0 {
            if !topic.is_internal && regex.is_match(name) {
                matching.insert(topic.id);
            }
        }
        matching
    }

    /// Returns all partitions of `topics`.
    pub(super) fn partitions(&self, topics: &SortedSet<TopicId>) -> PartitionSet {
        let mut partitions = PartitionSet::default();
        for id in topics {
            let Some(topic) = self.topic(*id) else { continue };
            for partition in 0..topic.partitions {
                partitions.insert(*id, partition);
            }
        }
        partitions
    }
}

/// Compiles `pattern`, anchored so that it must match an entire topic name.
pub(crate) fn compile_pattern(pattern: &str) -> Result<Regex> {
    const MAX_COMPILED_BYTES: usize = 2 << 20;
    compile_pattern_within(pattern, MAX_COMPILED_BYTES)
}

/// Like [`compile_pattern`], with a limit on the compiled size.
pub(crate) fn compile_pattern_within(pattern: &str, max_bytes: usize) -> Result<Regex> {
    /// A search needs about the compiled size again for each capture group.
    const MAX_SEARCH_BYTES: usize = 16 << 20;

    let invalid =
        |error: regex_lite::Error| Error::InvalidPattern { pattern: pattern.to_owned(), reason: error.to_string() };
    // Validate the bare pattern first: wrapping `a)|(b` in parentheses would make it valid.
    let bare = RegexBuilder::new(pattern).size_limit(max_bytes).build().map_err(invalid)?;
    let limit = MAX_SEARCH_BYTES / bare.captures_len();
    RegexBuilder::new(&format!("^(?:{pattern})$")).size_limit(limit).build().map_err(invalid)
}

#[cfg(test)]
mod tests {
    use super::compile_pattern;

    #[test]
    fn pattern_is_rejected_if_a_search_would_need_too_much_memory() {
        for repetition in ["a{200000}", "a{20000}"] {
            assert!(compile_pattern(&("()".repeat(2000) + repetition)).is_err());
        }
        assert!(compile_pattern(&["(orders-eu)"; 100].join("|")).unwrap().is_match("orders-eu"));
    }
}
