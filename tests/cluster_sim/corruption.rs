//! Corrupts the files of a node that is down. The node finds the damage when it starts, or when it reads the data.

use std::path::{Path, PathBuf};

use taffrail::storage::Storage;
use taffrail::types::NodeId;

use crate::model::{Damage, Model};
use crate::rng::Rng;
use crate::support::cluster::DIRECTORY;
use crate::world::World;

/// Flips a bit in the file that identifies a node as a member of the metadata quorum, if the quorum keeps a majority
/// without that node. The node then rejoins the quorum as if it had lost its disk, but keeps its replicas.
pub(crate) fn corrupt_voter_identity(world: &World, rng: &mut Rng, node: u32) {
    let storage = world.cluster.storage(node);
    let model = &mut *world.model.lock();
    let path = Path::new(DIRECTORY).join("__taffrail_metadata-0/voter.taffrail");
    // Skip runs with voter changes. In such a run, the node may be the only member of the last voter set that it knows.
    // It then correctly refuses to start, because no other voter could restore its metadata.
    if !world.plan.changes_voters
        && model.metadata.keeps_majority(Some(node))
        && let Some(bytes) = storage.contents(&path)
    {
        model.trace.count("corrupt voter identities");
        let position = rng.below(bytes.len() as u64);
        let bit = rng.below(8) as u8;
        storage.flip_bit(path, position, bit).unwrap();
        model.metadata.on_wipe(node, &mut model.trace);
    }
}

/// Flips a bit in a random segment of a user or internal topic, makes part of it unreadable, or deletes it. Skips the
/// replicas that have suffered another fault since the node last opened them.
pub(crate) fn corrupt_segment(world: &World, rng: &mut Rng, node: u32) {
    let storage = world.cluster.storage(node);
    let Model { partitions, trace, .. } = &mut *world.model.lock();
    let mut candidates: Vec<_> = partitions
        .iter_mut()
        .filter(|(_, partition)| {
            partition.state().replicas.contains(&NodeId(node)) && !partition.damage_since_open.contains_key(&node)
        })
        .collect();
    let choice = rng.index(candidates.len());
    let Some(((topic, index), partition)) = candidates.get_mut(choice) else { return };
    partition.damage_since_open.insert(node, Damage::Corruption);
    partition.once_corrupted.insert(node);
    let directory = Path::new(DIRECTORY).join(format!("{topic}-{index}"));
    let is_segment =
        |path: &PathBuf| path.starts_with(&directory) && path.extension().is_some_and(|extension| extension == "log");
    let segments: Vec<_> = storage.paths().into_iter().filter(is_segment).collect();
    let segment_index = rng.index(segments.len());
    let Some(path) = segments.get(segment_index) else { return };
    // Exclude the zero-filled preallocation at the end of the file.
    let Some(last_position) = storage.contents(path).unwrap().iter().rposition(|byte| *byte != 0) else { return };
    if rng.one_in(3) {
        trace.log(format_args!("node {node} loses {}", path.display()));
        trace.count("deleted segments");
        world.cluster.bad_blocks(node).remove(path).unwrap();
        storage.sync_directory(&directory).unwrap();
    } else if rng.one_in(2) {
        // The segments are smaller than a real block.
        let start = rng.between(0, last_position as u64);
        let end = rng.between(start, last_position as u64) + 1;
        trace.log(format_args!("bytes {start}..{end} of {} become unreadable on node {node}", path.display()));
        trace.count("unreadable blocks");
        world.cluster.bad_blocks(node).add(path, start..end);
    } else {
        let position = rng.between(0, last_position as u64);
        let bit = rng.below(8) as u8;
        trace.log(format_args!(
            "bit {bit} of byte {position} of {last_position} flips in {} on node {node}",
            path.display()
        ));
        trace.count("flipped bits");
        storage.flip_bit(path, position, bit).unwrap();
    }
}
