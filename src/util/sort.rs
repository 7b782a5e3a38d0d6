//! A stable sort that is quick to compile.
//!
//! The compiler generates a copy of the standard library's sort, about 2,500 lines of LLVM IR, for every call. These
//! functions share one copy, which sorts indexes. They allocate, so do not use them once per record.

use std::cmp::Ordering;

/// Sorts `items` like [`slice::sort_by`].
pub(crate) fn sort_by<T>(items: &mut [T], compare: impl Fn(&T, &T) -> Ordering) {
    let swaps = plan_swaps(items.len(), &|left, right| compare(&items[left], &items[right]));
    for (left, right) in swaps {
        items.swap(left, right);
    }
}

/// Sorts `items` like [`slice::sort_by_key`].
pub(crate) fn sort_by_key<T, K: Ord>(items: &mut [T], key: impl Fn(&T) -> K) {
    sort_by(items, |left, right| key(left).cmp(&key(right)));
}

/// Returns the swaps that sort `len` items. `compare` is called with their original indexes.
fn plan_swaps(len: usize, compare: &dyn Fn(usize, usize) -> Ordering) -> Vec<(usize, usize)> {
    // The item that belongs at index `i` comes from `sources[i]`.
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|left, right| compare(*left, *right));

    // Follow each cycle of the permutation. An index that is its own source is finished.
    let mut swaps = Vec::new();
    for start in 0..len {
        let mut index = start;
        while sources[index] != start {
            let source = sources[index];
            swaps.push((index, source));
            sources[index] = index;
            index = source;
        }
        sources[index] = index;
    }
    swaps
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::sort_by_key;
    use crate::util::random::Random;

    #[test]
    fn order_is_that_of_the_standard_stable_sort() {
        let mut random = Random::seeded(1);
        for len in 0..100 {
            let mut items: Vec<(u64, usize)> = (0..len).map(|index| (random.below(10), index)).collect();
            let mut expected = items.clone();
            expected.sort_by_key(|(key, _)| *key);
            sort_by_key(&mut items, |(key, _)| *key);
            assert_eq!(items, expected);
        }
    }
}
