//! Describes a node with the names of Kafka's broker settings. All but the throttles are read-only.

use super::{describe_topic, throttles};
use crate::error::{Error, Result};
use crate::log::metadata::internal_topics::STANDALONE_PARTITIONS;
use crate::log::metadata::state_machine::{default_min_isr, default_replication_factor};
use crate::log::transaction::state_machine::{ID_EXPIRATION, MAX_TRANSACTION_TIMEOUT};
use crate::protocol::DescribedConfig;
use crate::wire::context::RequestContext;
use crate::wire::security::{Operation, Resource};

/// The source of every read-only value.
const STATIC_BROKER_CONFIG: i8 = 4;

/// Topic settings, each with the broker setting that holds its default.
const SYNONYMS: &[(&str, &str)] = &[
    ("cleanup.policy", "log.cleanup.policy"),
    ("compression.type", "compression.type"),
    ("delete.retention.ms", "log.cleaner.delete.retention.ms"),
    ("flush.messages", "log.flush.interval.messages"),
    ("flush.ms", "log.flush.interval.ms"),
    ("index.interval.bytes", "log.index.interval.bytes"),
    ("local.retention.bytes", "log.local.retention.bytes"),
    ("local.retention.ms", "log.local.retention.ms"),
    ("max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms"),
    ("max.message.bytes", "message.max.bytes"),
    ("message.timestamp.after.max.ms", "log.message.timestamp.after.max.ms"),
    ("message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms"),
    ("message.timestamp.type", "log.message.timestamp.type"),
    ("min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio"),
    ("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms"),
    ("retention.bytes", "log.retention.bytes"),
    ("retention.ms", "log.retention.ms"),
    ("segment.bytes", "log.segment.bytes"),
    ("segment.ms", "log.roll.ms"),
    ("unclean.leader.election.enable", "unclean.leader.election.enable"),
];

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
    for entry in describe_topic(context, &context.config().topic_defaults) {
        if let Some((_, synonym)) = SYNONYMS.iter().find(|(name, _)| *name == entry.name)
            && let Some(value) = entry.value
        {
            settings.push((*synonym, value));
        }
    }
    settings
}

fn replication_settings(context: &RequestContext) -> Vec<(&'static str, String)> {
    let mut settings = Vec::new();
    let mut automatic_factor = 1;
    let mut offsets_partitions = STANDALONE_PARTITIONS;
    let mut transaction_partitions = STANDALONE_PARTITIONS;
    if let Some(cluster) = context.node().env().cluster() {
        automatic_factor = default_replication_factor(&context.node().metadata().image());
        offsets_partitions = cluster.offsets_topic_partitions;
        transaction_partitions = cluster.transaction_topic_partitions;
        settings.push(("replica.lag.time.max.ms", cluster.max_replica_lag.as_millis().to_string()));
        settings.push(("broker.session.timeout.ms", cluster.session_timeout.as_millis().to_string()));
        settings.push(("auto.leader.rebalance.enable", cluster.leader_balance_interval.is_some().to_string()));
        if let Some(interval) = cluster.leader_balance_interval {
            settings.push(("leader.imbalance.check.interval.seconds", interval.as_secs().to_string()));
        }
    }
    let defaults = &context.config().topic_defaults;
    let factor = defaults.replication_factor.unwrap_or(automatic_factor);
    let counts = [
        ("default.replication.factor", factor),
        ("min.insync.replicas", defaults.min_insync_replicas.unwrap_or(default_min_isr(factor))),
        ("offsets.topic.num.partitions", offsets_partitions),
        ("offsets.topic.replication.factor", automatic_factor),
        ("transaction.state.log.num.partitions", transaction_partitions),
        ("transaction.state.log.replication.factor", automatic_factor),
        ("transaction.state.log.min.isr", default_min_isr(automatic_factor)),
    ];
    settings.extend(counts.map(|(name, count)| (name, count.to_string())));
    settings
}
