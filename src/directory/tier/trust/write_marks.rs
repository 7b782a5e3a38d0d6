//! Records in the metadata what this log is about to write to the bucket, so that it recognizes other versions later.
//!
//! The *mark* of an object is a number that identifies a version of it, and that never decreases. Marks apply only to
//! the current *owner epoch*, which changes when a restored log takes over the bucket.

use crate::metadata::state_machine::{Command, MetadataImage, SettingChange, SettingName};

/// The setting has an entry for each mark, whose name (its *entity*) is `<owner_epoch>/<key of the object>/<number>`.
/// The number is part of the name, and the highest one counts, so a command that arrives late cannot lower the mark.
const SETTING: SettingName = SettingName("tier.mark");

/// Returns the mark of an object:
///
/// - For a cluster's catalog (the list of its topics), the highest metadata version that this log may have written.
/// - For a partition's manifest (the list of its uploads), the claim number of the version that `Log::attach_store`
///   wrote when it last gave up lost records. Each leader that takes over a manifest increments that number, so a
///   manifest with a lower one predates the loss.
pub(crate) fn get(image: &MetadataImage, key: &str) -> Option<u64> {
    stored(image, &entity_prefix(image, key)).max()
}

/// Returns the command that raises the mark of an object to `mark`.
pub(crate) fn raise(image: &MetadataImage, key: &str, mark: u64) -> Command {
    let prefix = entity_prefix(image, key);
    let change = |number, value| SettingChange::new(SETTING, &format!("{prefix}{number}"), value);
    let mut changes = vec![change(mark, Some("set".to_owned()))];
    changes.extend(stored(image, &prefix).filter(|number| *number < mark).map(|number| change(number, None)));
    Command::ChangeSettings { changes }
}

fn stored(image: &MetadataImage, prefix: &str) -> impl Iterator<Item = u64> {
    image.settings().entities(SETTING).filter_map(move |(entity, _)| entity.strip_prefix(prefix)?.parse().ok())
}

fn entity_prefix(image: &MetadataImage, key: &str) -> String {
    format!("{}/{key}/", image.owner_epoch())
}
