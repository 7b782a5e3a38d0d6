//! `taffrail recover`: lets the survivors of a cluster that has lost its majority serve again.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::{Value, json};
use taffrail::NodeId;
use taffrail::cluster::{PartitionRecovery, RecoveryPlan, SurvivingData};

use crate::arguments::quantity::parse_integer;
use crate::output::{Cell, Output, Row, json_object, note, note_dry_run, plural};
use crate::store::Store;
use crate::{Result, directory};

const CONSEQUENCES: [(SurvivingData, &str); 3] = [
    (
        SurvivingData::InSync,
        "complete, unless the cluster kept running without this voter, or a survivor's plan has a warning",
    ),
    (SurvivingData::OutOfSync, "the records after the end of the best surviving replica are lost"),
    (SurvivingData::NoReplica, "all records are lost"),
];

const LOST_NODES_WARNING: &str = "warning: keep the lost nodes shut down; they stop for good once one of them reaches a \
    survivor, but until then they can accept writes that the new cluster never gets";

/// Make a new cluster from the survivors, after the majority of the voters is lost for good
///
/// Stop all nodes, and run this with the same options on each survivor. It lists what may be lost. An interrupted
/// recovery can be repeated, but a finished one cannot be undone.
#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// The directory of a surviving node
    dir: PathBuf,
    /// A name for the new cluster that was never used; it shuts out the lost nodes
    #[arg(long, value_name = "NAME")]
    cluster_id: String,
    /// The nodes that keep their data; the first must have been a voter, and becomes the only one
    #[arg(long, value_name = "ID,...", value_delimiter = ',', value_parser = parse_integer::<u32>, required = true)]
    survivors: Vec<u32>,
    #[command(flatten)]
    store: Store,
    /// Apply the recovery
    #[arg(long)]
    write: bool,
}

pub(crate) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, cluster_id, write, .. } = arguments;
    let survivors: Vec<_> = arguments.survivors.iter().copied().map(NodeId).collect();
    let voter = *survivors.first().ok_or("--survivors is empty")?;
    let builder = directory::builder(dir, &arguments.store)?;
    let recovery = builder.plan_recovery(cluster_id, &survivors)?;
    let plan = recovery.plan();
    if out.json {
        out.json(&to_json(plan, *write))?;
    } else if plan.node != voter {
        // The new cluster uses the metadata of the first survivor, so only that node can list the partitions.
        let RecoveryPlan { node, seen_metadata_version, .. } = plan;
        out.text(format_args!("node {node} has seen metadata up to version {seen_metadata_version}"))?;
        out.text(format_args!(
            "it keeps the replicas that the plan of node {voter} lists for it, and sets the others aside"
        ))?;
        for name in &plan.unchecked_replicas {
            out.text(format_args!(
                "check {name}; unless that plan lists node {node} as a replica, it moves to *-stray"
            ))?;
        }
    } else if plan.is_repeated {
        out.text("an earlier attempt has already replaced the metadata")?;
    } else {
        print_plan(plan, out)?;
    }
    if !out.json {
        print_local_losses(plan, out)?;
    }
    note(LOST_NODES_WARNING);
    if *write {
        recovery.apply()?;
        note(format_args!("recovered; start the node with --cluster-id {cluster_id} --voters {voter}"));
    } else {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}

fn print_plan(plan: &RecoveryPlan, out: Output) -> Result<()> {
    let RecoveryPlan { node, metadata_version, seen_metadata_version, .. } = plan;
    out.rows(&plan.partitions.iter().map(row).collect::<Vec<_>>())?;
    for (data, consequence) in CONSEQUENCES {
        let count = plan.partitions.iter().filter(|partition| partition.data == data).count();
        if count > 0 {
            out.text(format_args!("{data}, {}: {consequence}", plural(count, "partition")))?;
        }
    }
    out.text(format_args!(
        "metadata: any changes after version {metadata_version} are lost, such as new topics or a longer retention"
    ))?;
    if seen_metadata_version > metadata_version {
        out.text(format_args!("warning: the cluster had reached at least version {seen_metadata_version}"))?;
    }
    for name in &plan.unassigned_replicas {
        out.text(format_args!("warning: {name} is not assigned to this node, which moves it to *-stray"))?;
    }
    if plan.partitions.iter().any(|row| row.partition.topic == "__transaction_state") {
        out.text("if __transaction_state may have lost records, use new transactional ids, because epochs can repeat")?;
    }
    out.text(format_args!("node {node} becomes the only voter; lost nodes: [{}]", join(&plan.lost_nodes)))?;
    out.text("replication factors and min.insync.replicas are lowered to the number of remaining replicas")?;
    out.text("unclean.leader.election.enable is turned off for topics with several remaining replicas")?;
    Ok(())
}

fn print_local_losses(plan: &RecoveryPlan, out: Output) -> Result<()> {
    let node = plan.node;
    for name in &plan.incomplete_replicas {
        out.text(format_args!("warning: the replica of {name} on node {node} has lost data"))?;
    }
    if plan.may_have_lost_unsynced_writes {
        out.text(format_args!(
            "warning: node {node} did not stop cleanly; if its machine or disk failed, even in-sync replicas may lack \
             their last records"
        ))?;
    }
    Ok(())
}

fn row(partition: &PartitionRecovery) -> Row {
    let end = match partition.log_end_offset {
        Some(offset) => Cell::Number(offset.0),
        None => Cell::Null,
    };
    vec![
        ("topic", Cell::text(&partition.partition.topic)),
        ("partition", Cell::Number(partition.partition.partition.into())),
        ("data", Cell::text(&partition.data)),
        ("log_end_offset", end),
        ("replicas", Cell::Text(join(&partition.replicas))),
        ("former_replicas", Cell::Number(partition.former_replication_factor.into())),
        ("former_min_isr", Cell::Number(partition.former_min_insync_replicas.into())),
    ]
}

fn to_json(plan: &RecoveryPlan, write: bool) -> Value {
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Value>();
    let mut partitions = Vec::new();
    for partition in &plan.partitions {
        let mut object = json_object(&row(partition));
        object["replicas"] = ids(&partition.replicas);
        partitions.push(object);
    }
    json!({
        "dry_run": !write,
        "node": plan.node.0,
        "metadata_version": plan.metadata_version,
        "seen_metadata_version": plan.seen_metadata_version,
        "is_repeated": plan.is_repeated,
        "lost_nodes": ids(&plan.lost_nodes),
        "partitions": partitions,
        "may_have_lost_unsynced_writes": plan.may_have_lost_unsynced_writes,
        "incomplete_replicas": plan.incomplete_replicas.iter().map(ToString::to_string).collect::<Value>(),
        "unchecked_replicas": plan.unchecked_replicas.iter().map(ToString::to_string).collect::<Value>(),
        "unassigned_replicas": plan.unassigned_replicas.iter().map(ToString::to_string).collect::<Value>(),
    })
}

fn join(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}
