//! Compares the sorted map with `BTreeMap` under random operations.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::{SortedMap, SortedSet};
use crate::util::random::Random;

fn assert_same_entries(map: &SortedMap<u64, u64>, model: &BTreeMap<u64, u64>) {
    assert_eq!(map.iter().len(), model.len());
    assert!(map.iter().eq(model));
    assert!(map.iter().rev().eq(model.iter().rev()));
    assert!(map.clone().iter_mut().eq(&mut model.clone()));
    assert!(map.clone().into_iter().eq(model.clone()));
    // Another order of insertion leads to other chunks.
    assert_eq!(*map, model.clone().into_iter().rev().collect());
}

/// Takes entries from random ends of each range with the keys `low` and `high` as its bounds.
fn assert_same_ranges(map: &SortedMap<u64, u64>, model: &BTreeMap<u64, u64>, low: u64, high: u64) {
    let mut random = Random::seeded(low);
    for start in [Bound::Included(low), Bound::Excluded(low), Bound::Unbounded] {
        for end in [Bound::Included(high), Bound::Excluded(high), Bound::Unbounded] {
            let mut actual = map.range((start, end));
            let mut expected = model.range((start, end));
            for _ in 0..20 {
                if random.below(2) == 0 {
                    assert_eq!(actual.next(), expected.next());
                } else {
                    assert_eq!(actual.next_back(), expected.next_back());
                }
            }
        }
    }
}

#[test]
fn map_behaves_like_a_btree_map_while_it_grows_and_shrinks() {
    for key_count in [3, 100, 2000] {
        let mut random = Random::seeded(key_count);
        let mut map = SortedMap::new();
        let mut model = BTreeMap::new();
        for step in 0..8000 {
            let key = random.below(key_count);
            let is_growing = step % 4000 < 2000;
            match random.below(4) {
                0 => assert_eq!(map.remove(&key), model.remove(&key)),
                1 => assert_eq!(map.entry(key).or_insert(step), model.entry(key).or_insert(step)),
                _ if is_growing => assert_eq!(map.insert(key, step), model.insert(key, step)),
                2 => assert_eq!(map.pop_last(), model.pop_last()),
                _ => assert_eq!(map.pop_first(), model.pop_first()),
            }
            assert_eq!(map.get(&key), model.get(&key));
            assert_same_ranges(&map, &model, key, key + 1 + random.below(20));
            if step % 500 == 499 {
                let removed = key..key + key_count / 5;
                map.retain(|key, value| !removed.contains(key) && *value % 7 != 0);
                model.retain(|key, value| !removed.contains(key) && *value % 7 != 0);
                assert_same_entries(&map, &model);
            }
        }
    }
}

#[test]
fn retain_visits_every_item_once_and_can_empty_the_set() {
    let mut set: SortedSet<u32> = (0..500).collect();
    let mut visited = Vec::new();
    set.retain(|item| {
        visited.push(*item);
        false
    });
    assert!(visited.into_iter().eq(0..500));
    assert_eq!(set.first(), None);
    assert!(set.insert(7));
    assert_eq!(set.last(), Some(&7));
}

#[test]
fn changes_since_finds_the_values_that_two_maps_do_not_share() {
    let mut random = Random::seeded(0);
    for _ in 0..200 {
        let earlier: SortedMap<_, _> = (0..random.below(100)).map(|key| (2 * key, Arc::new((2 * key, 0)))).collect();
        let mut later = earlier.clone();
        for _ in 0..random.below(20) {
            let key = random.below(200);
            if random.below(2) == 0 {
                later.insert(key, Arc::new((key, 1)))
            } else {
                later.remove(&key)
            };
        }
        let changes = later.changes_since(&earlier);
        let inserted = later.values().filter(|value| value.1 == 1);
        let removed = earlier.values().filter(|value| later.get(&value.0) != Some(value));
        assert_eq!(changes.inserted, Vec::from_iter(inserted));
        assert_eq!(changes.removed, Vec::from_iter(removed));
    }
}
