//! Handles `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`.
//!
//! A topic stores all of its settings. One that equals both the crate's default and the server's is reported as a
//! default, and any other as set on the topic. A client that replaces all settings with those that are set on the topic
//! therefore changes nothing. A node reports a few settings that tools ask for, and they cannot be changed.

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
const STATIC_BROKER_CONFIG: i8 = 4;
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
            BROKER => describe_node(&context, &resource_name),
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

fn describe_node(context: &RequestContext, name: &str) -> Result<Vec<DescribedConfig>> {
    context.authorize(Operation::DescribeConfigs, Resource::Cluster)?;
    let config = context.config();
    let id = context.node().env().node_id().to_string();
    if name.is_empty() {
        // This asks for the settings that were changed for the whole cluster at run time.
        return Ok(Vec::new());
    }
    if name != id {
        return Err(Error::invalid_request(format!("this is node {id}; ask each node for its own settings")));
    }
    let settings = [
        ("broker.id", id.clone()),
        ("node.id", id),
        ("auto.create.topics.enable", config.auto_create_topics.to_string()),
        ("num.partitions", config.topic_defaults.partitions.to_string()),
        ("message.max.bytes", config.topic_defaults.partition.max_message_bytes.to_string()),
        ("socket.request.max.bytes", config.max_request_bytes.to_string()),
        ("queued.max.request.bytes", config.max_buffered_bytes.to_string()),
        ("max.connections", config.max_connections.to_string()),
        ("connections.max.idle.ms", config.idle_timeout.as_millis().to_string()),
    ];
    let entries = settings.into_iter().map(|(name, value)| DescribedConfig {
        name: name.to_owned(),
        value: Some(value),
        read_only: true,
        config_source: STATIC_BROKER_CONFIG,
        ..DescribedConfig::default()
    });
    Ok(entries.collect())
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
    let responses = alter_all(&context, &request, /* keeps other settings */ false).await;
    AlterConfigsResponse { responses, ..AlterConfigsResponse::default() }
}

pub(super) async fn incremental_alter_configs(
    context: RequestContext,
    request: IncrementalAlterConfigsRequest,
) -> IncrementalAlterConfigsResponse {
    let responses = alter_all(&context, &request, /* keeps other settings */ true).await;
    IncrementalAlterConfigsResponse { responses, ..IncrementalAlterConfigsResponse::default() }
}

async fn alter_all(
    context: &RequestContext,
    request: &IncrementalAlterConfigsRequest,
    keeps_others: bool,
) -> Vec<AlterConfigsResourceResponse> {
    let duplicates =
        admin::duplicates(request.resources.iter().map(|resource| (resource.resource_type, &resource.resource_name)));
    admin::sync_metadata(context).await;
    let responses = admin::concurrently(&request.resources, |resource| async {
        let IncrementalAlterConfigsResource { resource_type, resource_name: name, configs } = &*resource;
        let altered = async {
            if *resource_type != TOPIC {
                context.authorize(Operation::AlterConfigs, Resource::Cluster)?;
                return Err(Error::invalid_request("only the settings of topics can be changed"));
            }
            // After a conflict with another change, this node's metadata includes that change.
            loop {
                let current = admin::topic_config(context, Operation::AlterConfigs, name)?;
                admin::reject_duplicate(&duplicates, &(TOPIC, name))?;
                let defaults = &context.config().topic_defaults;
                let base = if keeps_others { &current } else { defaults };
                let mut config = apply_changes(base, defaults, configs)?;
                config.partitions = current.partitions;
                config.replication_factor = current.replication_factor;
                // The controller of a cluster keeps the current minimum if it is unset, so a deletion needs a value.
                let names_min_isr = configs.iter().any(|change| change.name == "min.insync.replicas");
                if names_min_isr && config.min_insync_replicas.is_none() && context.node().env().cluster().is_some() {
                    config.min_insync_replicas = config.replication_factor.map(default_min_isr);
                }
                let command =
                    Command::UpdateTopicConfig { name: name.clone(), fingerprint: current.fingerprint(), config };
                if request.validate_only {
                    return admin::validate(context, command);
                }
                let reply = admin::call(context, name, command).await?;
                if reply != Reply::Conflict {
                    return Ok(());
                }
            }
        };
        let (error, error_message) = codes::fields(&altered.await);
        AlterConfigsResourceResponse {
            error,
            error_message,
            resource_type: *resource_type,
            resource_name: name.clone(),
            has_conflict: false,
        }
    });
    responses.await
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
