//! Handles `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`.
//!
//! Unlike in Kafka, a topic stores a value for every setting, not only its overrides. A value is reported as a default
//! if it equals both this crate's default and the server's default for new topics. Any other value is reported as an
//! override. A client that sends the overrides back with `AlterConfigs` therefore changes nothing.
//!
//! For a broker, only the replication throttles and the read-only settings that tools ask for are reported.

mod node;
mod throttles;

use super::context::RequestContext;
use super::security::{Operation, Resource};
use super::{admin, codes};
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::log::metadata::state_machine::{Command, Reply, default_min_isr};
use crate::protocol::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, AlterableConfig, ConfigSynonym,
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse, DescribeConfigsResult, DescribedConfig,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, IncrementalAlterConfigsResponse,
};
use crate::util::collections::{SortedMap, SortedSet};

// Resource types.
const TOPIC: i8 = 2;
const BROKER: i8 = 4;

// The sources of a value.
const DYNAMIC_TOPIC_CONFIG: i8 = 1;
const DEFAULT_CONFIG: i8 = 5;

// The operations of `IncrementalAlterConfigs`.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

pub(super) async fn describe_configs(
    context: RequestContext,
    request: DescribeConfigsRequest,
) -> DescribeConfigsResponse {
    admin::sync_metadata(&context).await;
    let mut results = Vec::new();
    let mut seen = SortedSet::new();
    for DescribeConfigsResource { resource_type, resource_name, configuration_keys } in request.resources {
        // Skip duplicates, so that a small request cannot cause a huge response.
        let is_new = seen.insert((resource_type, resource_name.clone()));
        if !is_new {
            continue;
        }
        let described = match resource_type {
            TOPIC => admin::topic_config(&context, Operation::DescribeConfigs, &resource_name)
                .map(|config| describe_topic(&context, &config)),
            BROKER => node::describe(&context, &resource_name),
            _ => Err(Error::invalid_request("only topics and brokers have settings")),
        };
        let (error, error_message) = codes::fields(&described);
        let mut configs = described.unwrap_or_default();
        if let Some(keys) = &configuration_keys
            && !keys.is_empty()
        {
            configs.retain(|entry| keys.contains(&entry.name));
        }
        if request.include_synonyms {
            for entry in &mut configs {
                let synonym =
                    ConfigSynonym { name: entry.name.clone(), value: entry.value.clone(), source: entry.config_source };
                entry.synonyms.push(synonym);
            }
        }
        results.push(DescribeConfigsResult { error, error_message, resource_type, resource_name, configs });
    }
    DescribeConfigsResponse { results, ..DescribeConfigsResponse::default() }
}

pub(super) fn describe_topic(context: &RequestContext, config: &TopicConfig) -> Vec<DescribedConfig> {
    let mut differences = config.differences(&TopicConfig::new());
    differences.extend(config.differences(&context.config().topic_defaults));
    let describe = |name: &str, value: String| {
        let is_changed = differences.iter().any(|difference| difference.setting == name);
        DescribedConfig {
            name: name.to_owned(),
            value: Some(value),
            config_source: if is_changed { DYNAMIC_TOPIC_CONFIG } else { DEFAULT_CONFIG },
            ..DescribedConfig::default()
        }
    };
    let mut entries = Vec::new();
    for (name, value) in config.all_settings() {
        entries.push(describe(name, value.unwrap_or_else(|| value_if_unset(name))));
    }
    for (name, value) in TopicConfig::fixed_settings() {
        entries.push(describe(name, value.to_owned()));
    }
    entries
}

/// Returns the value that Kafka's clients expect for a setting that is not set.
fn value_if_unset(name: &str) -> String {
    match name {
        "compression.type" => "producer".to_owned(),
        "min.insync.replicas" => "1".to_owned(),
        _ => i64::MAX.to_string(),
    }
}

/// The treatment of the settings that a request does not name.
#[derive(Clone, Copy)]
enum OtherSettings {
    Keep,
    Reset,
}

/// Replaces all settings of each resource.
pub(super) async fn alter_configs(context: RequestContext, request: AlterConfigsRequest) -> AlterConfigsResponse {
    let resources = request.resources.into_iter().map(|resource| {
        let changes = resource.configs.into_iter().map(|entry| {
            let config_operation = if entry.value.is_some() { SET } else { DELETE };
            AlterableConfig { name: entry.name, config_operation, value: entry.value }
        });
        let resource_type = resource.resource_type;
        let resource_name = resource.resource_name;
        IncrementalAlterConfigsResource { resource_type, resource_name, configs: changes.collect() }
    });
    let request =
        IncrementalAlterConfigsRequest { resources: resources.collect(), validate_only: request.validate_only };
    let responses = alter_all(&context, &request, OtherSettings::Reset).await;
    AlterConfigsResponse { responses, ..AlterConfigsResponse::default() }
}

pub(super) async fn incremental_alter_configs(
    context: RequestContext,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let responses = alter_all(&context, &request, OtherSettings::Keep).await;
    IncrementalAlterConfigsResponse { responses, ..IncrementalAlterConfigsResponse::default() }
}

async fn alter_all(
    context: &RequestContext,
    request: &IncrementalAlterConfigsRequest,
    other_settings: OtherSettings,
) -> Vec<AlterConfigsResourceResponse> {
    let duplicates =
        admin::duplicates(request.resources.iter().map(|resource| (resource.resource_type, &resource.resource_name)));
    admin::sync_metadata(context).await;
    let responses = admin::concurrently(&request.resources, |resource| async {
        let altered = alter_resource(context, resource, &duplicates, other_settings, request.validate_only).await;
        let (error, error_message) = codes::fields(&altered);
        AlterConfigsResourceResponse {
            error,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
            has_conflict: false,
        }
    });
    responses.await
}

/// Handles one entry of a request. `duplicates` has the type and name of each resource that the request repeats.
async fn alter_resource(
    context: &RequestContext,
    resource: &IncrementalAlterConfigsResource,
    duplicates: &SortedSet<(i8, &String)>,
    other_settings: OtherSettings,
    validate_only: bool,
) -> Result<()> {
    if resource.resource_type != TOPIC {
        context.authorize(Operation::AlterConfigs, Resource::Cluster)?;
        if resource.resource_type == BROKER {
            admin::reject_duplicate(duplicates, &(BROKER, &resource.resource_name))?;
            return throttles::alter(context, resource, other_settings, validate_only).await;
        }
        return Err(Error::invalid_request("only the settings of topics and brokers can be changed"));
    }
    let name = &resource.resource_name;
    // The controller reports a conflict if the topic's config no longer has the fingerprint of `current`. This node's
    // metadata then includes the conflicting change, so the next attempt builds on it.
    loop {
        let current = admin::topic_config(context, Operation::AlterConfigs, name)?;
        admin::reject_duplicate(duplicates, &(TOPIC, name))?;
        let config = altered_config(context, &current, &resource.configs, other_settings)?;
        let command = Command::UpdateTopicConfig { name: name.clone(), fingerprint: current.fingerprint(), config };
        if validate_only {
            return admin::validate(context, command);
        }
        let reply = admin::call(context, name, command).await?;
        if reply != Reply::Conflict {
            return Ok(());
        }
    }
}

/// Returns the config that replaces `current`. It has the same partition count and replication factor.
fn altered_config(
    context: &RequestContext,
    current: &TopicConfig,
    changes: &[AlterableConfig],
    other_settings: OtherSettings,
) -> Result<TopicConfig> {
    let defaults = &context.config().topic_defaults;
    let base = match other_settings {
        OtherSettings::Keep => current,
        OtherSettings::Reset => defaults,
    };
    let mut config = apply_changes(base, defaults, changes)?;
    config.partitions = current.partitions;
    config.replication_factor = current.replication_factor;
    // To a cluster's controller, an unset minimum ISR means "unchanged". To delete the setting, send its default.
    let names_min_isr = changes.iter().any(|change| change.name == "min.insync.replicas");
    let deletes_min_isr = names_min_isr && config.min_insync_replicas.is_none();
    if deletes_min_isr && context.node().env().cluster().is_some() {
        config.min_insync_replicas = config.replication_factor.map(default_min_isr);
    }
    Ok(config)
}

/// Returns the settings of `base` with the changes applied. A deleted setting gets its value from `defaults`.
fn apply_changes(base: &TopicConfig, defaults: &TopicConfig, changes: &[AlterableConfig]) -> Result<TopicConfig> {
    let duplicates = admin::duplicates(changes.iter().map(|change| &change.name));
    let mut settings: SortedMap<&str, _> = base.all_settings().collect();
    for AlterableConfig { name, config_operation, value } in changes {
        admin::reject_duplicate(&duplicates, &name)?;
        let value = match (*config_operation, value) {
            (DELETE, _) => defaults.all_settings().find(|(other, _)| other == name).and_then(|(_, value)| value),
            (SET, Some(value)) => Some(value.clone()),
            (APPEND | SUBTRACT, Some(value)) if name == "cleanup.policy" => {
                let current = settings.get(name.as_str()).and_then(Option::as_deref).unwrap_or_default();
                let mut policies: SortedSet<_> = current.split(',').collect();
                let given: SortedSet<_> = value.split(',').map(str::trim).collect();
                if *config_operation == APPEND {
                    policies.extend(given);
                } else {
                    policies.retain(|policy| !given.contains(policy));
                }
                let policies: Vec<_> = policies.into_iter().collect();
                Some(policies.join(","))
            }
            (APPEND | SUBTRACT, Some(_)) => {
                return Err(codes::with_message(&codes::INVALID_CONFIG, "only cleanup.policy is a list"));
            }
            _ => return Err(Error::invalid_request("a change needs a known operation and a value")),
        };
        settings.insert(name, value);
    }
    let mut config = TopicConfig::new();
    for (name, value) in &settings {
        if let Some(value) = value {
            config = set(config, name, Some(value))?;
        }
    }
    Ok(config)
}

/// Applies one setting from a request.
pub(super) fn set(config: TopicConfig, name: &str, value: Option<&str>) -> Result<TopicConfig> {
    let invalid = |reason| Err(codes::with_message(&codes::INVALID_CONFIG, format_args!("{name} {reason}")));
    if matches!(name, "num.partitions" | "replication.factor") {
        return invalid("is not a setting of a topic");
    }
    match value {
        Some(value) => config.set(name, value),
        None => invalid("needs a value"),
    }
}
