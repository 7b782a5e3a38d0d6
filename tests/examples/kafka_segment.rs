//! Tests the `kafka_segment` example.

use crate::command_line::last_line;
use crate::programs::kafka_segment::SEGMENT_PATH;

#[test]
fn index_that_kafka_wrote_locates_the_last_record() {
    assert_eq!(last_line("kafka_segment", SEGMENT_PATH), "a read of offset 353 starts at byte 5534 of 5609");
}
