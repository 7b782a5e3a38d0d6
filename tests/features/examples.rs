//! Runs the `cluster` example and the three-node program in the README.

use std::process::ExitCode;

#[expect(dead_code, reason = "the example's `main` function is not called")]
#[path = "../../examples/cluster.rs"]
mod cluster;

/// A copy of the program in the README. `tests/process/readme.rs` compares the two.
mod three_nodes {
    include!("three_nodes.rs");

    #[test]
    fn readme_program_runs() {
        main().unwrap();
    }
}

#[test]
fn cluster_example_loses_and_duplicates_nothing() {
    let mut output = Vec::new();
    let code = cluster::run(tempfile::tempdir().unwrap().path(), &mut output).unwrap();
    let output = String::from_utf8(output).unwrap();
    assert!(output.ends_with("\nacknowledged 100000, lost 0, duplicated 0\n"), "{output}");
    assert_eq!(code, ExitCode::SUCCESS);
}
