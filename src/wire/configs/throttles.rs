//! The only settings of a broker that can be changed: the rate limits that `kafka-reassign-partitions.sh` sets.

use super::{DELETE, OtherSettings, SET};
use crate::cluster::replica_manager::throttle::{DEFAULT_NODE, FOLLOWER_RATE, LEADER_RATE};
use crate::error::{Error, Result};
use crate::metadata::state_machine::{SettingChange, SettingName};
use crate::protocol::{AlterableConfig, DescribedConfig, IncrementalAlterConfigsResource};
use crate::wire::context::RequestContext;
use crate::wire::{admin, codes};

/// The settings that can be changed. The last one limits moves between log directories. It is stored, but has no
/// effect, because a node has a single log directory.
const NAMES: [SettingName; 3] =
    [LEADER_RATE, FOLLOWER_RATE, SettingName("replica.alter.log.dirs.io.max.bytes.per.second")];

// The sources of a value.
const DYNAMIC_BROKER_CONFIG: i8 = 2;
const DYNAMIC_DEFAULT_BROKER_CONFIG: i8 = 3;

/// Returns the limits that apply to `node`, which is a node id or [`DEFAULT_NODE`].
pub(super) fn describe(context: &RequestContext, node: &str) -> Vec<DescribedConfig> {
    let image = context.node().metadata().image();
    let mut entries = Vec::new();
    for name in NAMES {
        let (value, config_source) = match (image.settings().get(name, node), image.settings().get(name, DEFAULT_NODE))
        {
            (Some(own), _) if node != DEFAULT_NODE => (own, DYNAMIC_BROKER_CONFIG),
            (_, Some(default)) => (default, DYNAMIC_DEFAULT_BROKER_CONFIG),
            (_, None) => continue,
        };
        let value = Some(value.to_owned());
        entries.push(DescribedConfig { name: name.0.to_owned(), value, config_source, ..DescribedConfig::default() });
    }
    entries
}

pub(super) async fn alter(
    context: &RequestContext,
    resource: &IncrementalAlterConfigsResource,
    other_settings: OtherSettings,
    validate_only: bool,
) -> Result<()> {
    let node = parse_node(&resource.resource_name)?;
    check_names(&resource.configs)?;
    let mut changes = Vec::new();
    for name in NAMES {
        let requested = resource.configs.iter().find(|change| change.name == name.0);
        let value = match (requested, other_settings) {
            (Some(change), _) => parse_rate(change)?,
            (None, OtherSettings::Reset) => None,
            (None, OtherSettings::Keep) => continue,
        };
        changes.push(SettingChange::new(name, &node, value));
    }
    // Send no command if nothing would change. `kafka-reassign-partitions.sh` deletes the limits after every
    // reassignment, even if it has set none. That must also succeed with a controller that is too old to store them.
    let image = admin::latest_image(context).await?;
    if changes.iter().all(|change| image.settings().reflects(change)) {
        return Ok(());
    }
    admin::change_settings(context, changes, validate_only).await
}

fn parse_node(name: &str) -> Result<String> {
    match name.parse::<u32>() {
        Ok(id) => Ok(id.to_string()),
        Err(_) if name.is_empty() => Ok(DEFAULT_NODE.to_owned()),
        Err(_) => Err(Error::invalid_request("the name of a broker must be its id, or empty for all brokers")),
    }
}

/// Rejects duplicates and read-only settings. Deleting such a setting succeeds, because it has no dynamic value.
fn check_names(changes: &[AlterableConfig]) -> Result<()> {
    let duplicates = admin::duplicates(changes.iter().map(|change| &change.name));
    for change in changes {
        admin::reject_duplicate(&duplicates, &&change.name)?;
        let is_dynamic = NAMES.iter().any(|name| name.0 == change.name);
        if !is_dynamic && change.config_operation != DELETE {
            return Err(Error::invalid_request("only the replication throttles of a broker can be changed"));
        }
    }
    Ok(())
}

/// Returns the value to store, or `None` for a deletion.
fn parse_rate(change: &AlterableConfig) -> Result<Option<String>> {
    let text = change.value.as_deref().unwrap_or_default();
    match (change.config_operation, text.trim().parse::<i64>()) {
        (DELETE, _) => Ok(None),
        (SET, Ok(rate @ 0..)) => Ok(Some(rate.to_string())),
        _ => {
            let message = format!("{} must be set to a number of bytes per second", change.name);
            Err(codes::with_message(&codes::INVALID_CONFIG, message))
        }
    }
}
