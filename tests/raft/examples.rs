//! Runs the `cluster` example and the three-node program in the tutorial.

use std::process::ExitCode;

use crate::support::child;

#[path = "../../examples/cluster.rs"]
mod cluster;

/// A copy of the program in the tutorial. `tests/process/readme.rs` compares the two.
mod three_nodes {
    include!("three_nodes.rs");

    #[test]
    fn readme_program_runs() {
        main().unwrap();
    }
}

#[test]
fn cluster_example_loses_and_duplicates_nothing() {
    if child::enter().is_some() {
        let failed = cluster::main() != ExitCode::SUCCESS;
        std::process::exit(i32::from(failed));
    }
    let output = child::spawn(&mut child::command(&child::current_test(), "")).wait_with_output().unwrap();
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(stdout.ends_with("\nacknowledged 100000, lost 0, duplicated 0\n"), "{stdout}");
    assert!(output.status.success());
}
