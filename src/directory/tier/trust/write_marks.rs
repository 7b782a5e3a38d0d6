//! Records in the metadata what this log is about to write to the bucket, so that it recognizes other versions later.

use crate::metadata::state_machine::{Command, MetadataImage, SettingChange, SettingName};

/// Its entity is `<owner_epoch>/<key of the object>/<number>`. The highest number counts, so a late command is
/// harmless.
const SETTING: SettingName = SettingName("tier.mark");

/// Returns the mark of an object:
///
/// - For a cluster's catalog, the highest metadata version that this log may have written.
/// - For a manifest, the claim with which attaching the store last gave up records.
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
