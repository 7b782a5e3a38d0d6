//! `taffrail cluster attach`: repairs a running cluster's object store, or continues in an empty one.

use std::collections::BTreeSet;
use std::process::ExitCode;

use super::connection::Connection;
use crate::Result;
use crate::output::{Output, exit_code, note};
use crate::recovery::attach::{Options, print_losses};

/// Sends the request to each node that leads a partition, because a node repairs only the partitions that it leads.
pub(super) fn run(mut connection: Connection<'_>, options: &Options, out: Output) -> Result<ExitCode> {
    let status = connection.status()?;
    let mut leaders = BTreeSet::new();
    let mut is_complete = true;
    for (name, state) in &status.partitions {
        leaders.extend(state.leader);
        if state.leader.is_none() {
            note(format_args!("problem: skipping {name}, which has no leader"));
            is_complete = false;
        }
    }
    // Even without any leader, one node must run the request, which also repairs the store's list of topics.
    if leaders.is_empty() {
        leaders.insert(status.node);
    }
    for node in leaders {
        let mut leader = connection.connect_to_node(&status, node)?;
        let report = leader.call_without_timeout(|client| client.attach_store(node, options.mode()))?;
        print_losses(&format!("node {node}"), &report, out)?;
    }
    options.print_outcome(out)?;
    Ok(exit_code(is_complete))
}
