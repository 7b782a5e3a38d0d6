//! Tests the `latest_state` example.

use crate::command_line::{FLIGHTS_PATH, last_line};

#[test]
fn compaction_leaves_one_record_per_aircraft() {
    assert_eq!(
        last_line("latest_state", FLIGHTS_PATH),
        "rebuilt the latest flight of 2048 aircraft from 2048 of 6091 records"
    );
}
