//! Checks that the README and the guide match the repository, and runs the program in the README.

use std::path::PathBuf;

use crate::support::child::isolated;
use crate::support::repository;

/// A copy of the program in the README.
mod first_program {
    include!("first_program.rs");

    pub(super) fn run_main() {
        main();
    }
}

const README: &str = include_str!("../../README.md");

/// Returns the files with the given extension in a directory of the package.
fn files_in(directory: &str, extension: &str) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(repository().join(directory)).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect()
}

#[test]
fn first_program_matches_readme() {
    let (_, code) = README.split("```rust").nth(1).and_then(|block| block.split_once('\n')).unwrap();
    assert_eq!(code.split("```").next().unwrap(), include_str!("first_program.rs"));
}

/// `tests/raft/examples.rs` runs this program, which needs the `raft` feature.
#[test]
fn three_node_program_matches_tutorial() {
    let tutorial = include_str!("../../src/guide/tutorial.md");
    assert!(tutorial.contains(&format!("```rust,no_run\n{}```", include_str!("../raft/three_nodes.rs"))));
}

#[test]
fn first_program_resumes_on_second_run() {
    isolated(|| {
        let directory = tempfile::tempdir().unwrap();
        // The program opens `./data`.
        std::env::set_current_dir(directory.path()).unwrap();
        for runs in 1..=2 {
            first_program::run_main();
            let log = taffrail::Log::open(directory.path().join("data")).unwrap();
            let orders = log.describe_topic("orders").unwrap();
            let records: u64 = orders.partitions.iter().map(|partition| partition.log_end_offset.0).sum();
            assert_eq!((orders.partitions.len(), records), (4, runs));
            // The group has committed every record, so the next run reads only the new one.
            let group = log.describe_group("billing").unwrap();
            let read: u64 = group.offsets.iter().map(|offset| offset.committed.offset.0).sum();
            assert_eq!((read, group.members.len()), (runs, 0));
        }
    });
}

/// Returns the repository paths that appear in code spans, code blocks and links.
fn mentioned_paths(markdown: &str) -> impl Iterator<Item = &str> {
    const PREFIXES: [&str; 6] = ["src/", "tests/", "examples/", "benches/", "fuzz/", ".ci/"];
    let words = markdown.split(['`', '(', ')', '#', ' ', '\n']);
    words.filter(|word| PREFIXES.iter().any(|prefix| word.starts_with(prefix)))
}

#[test]
fn paths_in_readme_and_guide_exist() {
    let mut checked = 0;
    let other_names = ["README.md", "benches/README.md", "examples/README.md", ".github/CONTRIBUTING.md"];
    let other_pages = other_names.map(|name| repository().join(name));
    let guide_pages = ["src/guide", "src/guide/design"].into_iter().flat_map(|directory| files_in(directory, "md"));
    for page in guide_pages.chain(other_pages) {
        for path in mentioned_paths(&std::fs::read_to_string(&page).unwrap()) {
            assert!(repository().join(path).exists(), "{} mentions {path}, which does not exist", page.display());
            checked += 1;
        }
    }
    assert!(checked > 10, "found only {checked} paths");
}

#[test]
fn index_lists_every_example() {
    let index = include_str!("../../examples/README.md");
    for path in files_in("examples", "rs") {
        let name = path.file_stem().unwrap().display();
        let is_listed = ['`', ' '].iter().any(|end| index.contains(&format!("--example {name}{end}")));
        assert!(is_listed, "examples/README.md does not list the example {name}");
    }
}

#[test]
fn tests_of_the_guarantees_exist() {
    let rows: Vec<_> = include_str!("../GUARANTEES.md").lines().filter(|line| line.contains(".rs`")).collect();
    assert!(rows.len() > 10, "found only {} rows", rows.len());
    for row in rows {
        let cells: Vec<_> = row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
        let ["", _guarantee, path, test, ""] = cells[..] else { panic!("malformed row: {row}") };
        let source = std::fs::read_to_string(repository().join(path)).expect(path);
        assert!(source.contains(&format!("fn {test}(")), "{path} has no test {test}");
    }
}
