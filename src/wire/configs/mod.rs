//! Handles `DescribeConfigs`, `AlterConfigs` and `IncrementalAlterConfigs`.
//!
//! For a broker, only the replication throttles can be changed. It also reports the read-only settings that tools ask
//! for.

mod node;
mod throttles;
pub(super) mod topic;

use self::topic::ConfigEditor;
use super::context::RequestContext;
use super::security::{Operation, Resource};
use super::{admin, codes};
use crate::config::TopicConfig;
use crate::error::{Error, Result};
use crate::metadata::state_machine::{Command, Reply, is_internal};
use crate::protocol::{
    AlterConfigsRequest, AlterConfigsResourceResponse, AlterConfigsResponse, AlterableConfig, ConfigSynonym,
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResponse, DescribeConfigsResult,
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource, IncrementalAlterConfigsResponse,
};
use crate::util::collections::SortedSet;

// Resource types.
pub(super) const TOPIC: i8 = 2;
const BROKER: i8 = 4;

// The operations of `IncrementalAlterConfigs`.
pub(super) const SET: i8 = 0;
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
                .map(|config| topic::describe(&context, &config)),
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
        context.yield_if_due().await;
    }
    DescribeConfigsResponse { results, ..DescribeConfigsResponse::default() }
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
        let changes = resource.configs.into_iter().map(|entry| AlterableConfig {
            name: entry.name,
            config_operation: SET,
            value: entry.value,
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
    let responses = admin::concurrently(context, &request.resources, |resource| async {
        let altered = alter_resource(context, resource, &duplicates, other_settings, request.validate_only).await;
        let (error, error_message) = codes::fields(&altered);
        AlterConfigsResourceResponse {
            error,
            error_message,
            resource_type: resource.resource_type,
            resource_name: resource.resource_name.clone(),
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
        if resource.resource_type != BROKER {
            return Err(Error::invalid_request("only the settings of topics and brokers can be changed"));
        }
        admin::reject_duplicate(duplicates, &(BROKER, &resource.resource_name))?;
        return throttles::alter(context, resource, other_settings, validate_only).await;
    }
    let name = &resource.resource_name;
    // The controller reports a conflict if the topic's config no longer has the fingerprint of `current`. This node's
    // metadata then includes the conflicting change, so the next attempt builds on it.
    loop {
        let current = admin::topic_config(context, Operation::AlterConfigs, name)?;
        admin::reject_duplicate(duplicates, &(TOPIC, name))?;
        let config = altered_config(context, &current, &resource.configs, other_settings)?;
        if is_internal(name) {
            topic::check_internal_topic(context, name, &current, &config)?;
        }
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
    let duplicates = admin::duplicates(changes.iter().map(|change| &change.name));
    let mut editor = ConfigEditor::new(context, current);
    if matches!(other_settings, OtherSettings::Reset) {
        editor.reset();
    }
    for change in changes {
        admin::reject_duplicate(&duplicates, &&change.name)?;
    }
    for AlterableConfig { name, config_operation, value } in changes {
        match (*config_operation, value) {
            (DELETE, _) => editor.delete(name),
            (SET, Some(value)) => editor.set(name, value)?,
            (APPEND, Some(items)) => editor.append(name, items)?,
            (SUBTRACT, Some(items)) => editor.subtract(name, items)?,
            _ => return Err(Error::invalid_request("a change needs a known operation and a value")),
        }
    }
    editor.finish()
}
