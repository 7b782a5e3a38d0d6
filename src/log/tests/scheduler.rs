//! Tests of the scheduler that need the tasks of a node.

use std::sync::Arc;

use crate::clock::SystemClock;
use crate::error::Error;
use crate::node::Node;

#[test]
fn timer_thread_of_a_failed_node_is_idle() {
    let node = Node::new(Arc::new(SystemClock));
    node.groups().members().notify_response();
    node.env().fail(Error::Internal { reason: "a test failed the node" });
    assert!(!node.scheduler().run_expired_timers(node.env().now()));
    assert_eq!(node.scheduler().next_timer_deadline(), None);
}
