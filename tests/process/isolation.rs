//! Checks that a test in a child process cannot pass by accident.

use crate::support::child::{self, isolated};

#[test]
#[should_panic(expected = "did not run the test")]
fn unknown_test_name_is_detected() {
    child::spawn(&mut child::command("no_such_test", "")).wait().unwrap();
}

#[test]
#[should_panic(expected = "the child failed")]
fn failure_in_child_fails_parent() {
    isolated(|| panic!("deliberate failure"));
}
