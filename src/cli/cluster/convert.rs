//! `taffrail cluster convert`: makes a standalone log the first node of a cluster.

use std::path::PathBuf;
use std::process::ExitCode;

use serde_json::json;
use taffrail::{ClusterConfig, Log, NodeId};

use super::nodes;
use crate::output::{Output, note_dry_run};
use crate::store::Store;
use crate::{Result, directory};

/// Make a closed standalone log the first node of a new cluster
///
/// This works on the directory, without a server, and cannot be undone. If it is interrupted, run it again.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// The log's directory
    dir: PathBuf,
    /// The id that the node gets
    #[arg(long, value_name = "ID", value_parser = nodes::parse_id)]
    node_id: NodeId,
    /// The name of the cluster [default: the one that the log has, as after a restore, or else taffrail]
    #[arg(long, value_name = "NAME")]
    cluster_id: Option<String>,
    /// Convert the log
    #[arg(long)]
    write: bool,
    #[command(flatten)]
    store: Store,
}

pub(super) fn run(arguments: &Arguments, out: Output) -> Result<ExitCode> {
    let Arguments { dir, node_id, cluster_id, write, store } = arguments;
    if Log::open_read_only(dir)?.is_cluster_node() {
        return Err(format!("{} already belongs to a cluster; start it with `taffrail serve`", dir.display()).into());
    }
    let stored_id = directory::preview(dir, store)?.named_cluster_id()?;
    let cluster_id = cluster_id.as_deref().or(stored_id.as_deref()).unwrap_or("taffrail");
    out.text(format_args!(
        "plan: make {} node {node_id} and the only voter of the cluster {cluster_id}",
        dir.display()
    ))?;
    out.json(&json!({"node": node_id.0, "cluster_id": cluster_id}))?;
    if *write {
        let config = ClusterConfig::new(cluster_id, [*node_id]);
        directory::builder(dir, store)?.convert_to_cluster(*node_id, &config)?;
        out.text("done")?;
    } else {
        note_dry_run();
    }
    Ok(ExitCode::SUCCESS)
}
