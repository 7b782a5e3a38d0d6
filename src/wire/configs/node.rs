//! Describes a node with the names of Kafka's broker settings. All but the throttles are read-only.

use super::throttles;
use super::topic::{STATIC_BROKER_CONFIG, describe_setting};
use crate::config::default_min_isr;
use crate::config::settings::table::SETTINGS;
use crate::error::{Error, Result};
use crate::metadata::internal_topics::STANDALONE_PARTITIONS;
use crate::metadata::state_machine::{default_replication_factor, internal_replication_factor};
use crate::protocol::DescribedConfig;
use crate::transaction::state_machine::{ID_EXPIRATION, MAX_TRANSACTION_TIMEOUT};
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};

pub(super) fn describe(context: &RequestContext, name: &str) -> Result<Vec<DescribedConfig>> {
    context.authorize(Operation::DescribeConfigs, Resource::Cluster)?;
    let config = context.config();
    let id = context.node().env().node_id().to_string();
    if name.is_empty() {
        // An empty name asks for the cluster-wide broker settings that were changed at run time.
        return Ok(throttles::describe(context, name));
    }
    if name != id {
        return Err(Error::invalid_request(format!("this is node {id}; ask each node for its own settings")));
    }
    let mut settings = vec![
        ("broker.id", id.clone()),
        ("node.id", id),
        ("auto.create.topics.enable", config.auto_create_topics.to_string()),
        ("num.partitions", config.topic_defaults.partitions.to_string()),
        ("socket.request.max.bytes", config.max_request_bytes.to_string()),
        ("queued.max.request.bytes", config.max_buffered_bytes.to_string()),
        ("max.connections", config.max_connections.to_string()),
        ("connections.max.idle.ms", config.idle_timeout.as_millis().to_string()),
        ("log.dirs", context.node().directory().display().to_string()),
        ("delete.topic.enable", true.to_string()),
        ("transaction.max.timeout.ms", MAX_TRANSACTION_TIMEOUT.as_millis().to_string()),
        ("transactional.id.expiration.ms", ID_EXPIRATION.as_millis().to_string()),
    ];
    settings.extend(topic_defaults(context));
    settings.extend(replication_settings(context));
    let entries = settings.into_iter().map(|(name, value)| DescribedConfig {
        name: name.to_owned(),
        value: Some(value),
        read_only: true,
        config_source: STATIC_BROKER_CONFIG,
        ..DescribedConfig::default()
    });
    Ok(entries.chain(throttles::describe(context, name)).collect())
}

fn topic_defaults(context: &RequestContext) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    for setting in SETTINGS {
        if let Some(key) = setting.broker_key
            && let Some(value) = describe_setting(context, &context.config().topic_defaults, setting).value
        {
            settings.push((key, value));
        }
    }
    settings
}

fn replication_settings(context: &RequestContext) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    let mut default_factor = 1;
    let mut internal_factor = 1;
    let mut offsets_partitions = STANDALONE_PARTITIONS;
    let mut transaction_partitions = STANDALONE_PARTITIONS;
    if let Some(cluster) = context.node().env().cluster() {
        let image = context.node().metadata().image();
        default_factor = default_replication_factor(&image);
        internal_factor = internal_replication_factor(&image);
        offsets_partitions = cluster.offsets_topic_partitions;
        transaction_partitions = cluster.transaction_topic_partitions;
        settings.push(("replica.lag.time.max.ms", cluster.max_replica_lag.as_millis().to_string()));
        settings.push(("broker.session.timeout.ms", cluster.session_timeout.as_millis().to_string()));
        settings.push(("auto.leader.rebalance.enable", cluster.leader_balance_interval.is_some().to_string()));
        if let Some(interval) = cluster.leader_balance_interval {
            settings.push(("leader.imbalance.check.interval.seconds", interval.as_secs().to_string()));
        }
    }
    let counts = [
        ("default.replication.factor", context.config().topic_defaults.replication_factor.unwrap_or(default_factor)),
        ("offsets.topic.num.partitions", offsets_partitions),
        ("offsets.topic.replication.factor", internal_factor),
        ("transaction.state.log.num.partitions", transaction_partitions),
        ("transaction.state.log.replication.factor", internal_factor),
        ("transaction.state.log.min.isr", default_min_isr(internal_factor)),
    ];
    settings.extend(counts.map(|(name, count)| (name, count.to_string())));
    settings
}
