//! Tests of the events about changes and denials.

use super::{log_in, start, workspace};
use crate::monitoring::wait_for_event;
use crate::serve::call;
use crate::wire::{Request, create_topic_request};

#[test]
fn changes_and_denials_are_logged_despite_a_flood() {
    let workspace = workspace();
    let users = ["ann", "bob", "eve"];
    for user in users {
        workspace.set_password(user, "secret");
    }
    let (_server, address) = start(&workspace, "--users users --admin ann --log-level debug");
    let [mut ann, mut bob, mut eve] = users.map(|user| log_in(&address, user).unwrap());
    let delete = |topic: &str| Request::new(20, 1).i32(1).string(topic).i32(30_000);
    let elect = Request::flexible(10_507, 0).end(1);
    for _ in 0..300 {
        call(&mut eve, &elect);
        call(&mut eve, &delete(&"x\n".repeat(1000)));
    }
    call(&mut bob, &elect);
    call(&mut bob, &create_topic_request("checked", 1, ("retention.ms", "1"), true));
    call(&mut bob, &create_topic_request("new", 1, ("retention.ms", "1"), false));
    call(&mut bob, &Request::new(37, 0).i32(1).string("new").i32(2).i32(-1).i32(30_000).i8(0));
    call(&mut bob, &Request::new(33, 0).i32(1).i8(2).string("new").i32(1).string("retention.ms").string("7").i8(0));
    call(&mut bob, &Request::new(21, 0).partition("orders", 0).i64(1).i32(0));
    call(&mut bob, &Request::new(42, 0).i32(1).string("g"));
    let user = Request::flexible(51, 0).count(0).count(1).compact("joe");
    call(&mut ann, &user.i8(1).i32(4096).compact("salt").compact([7; 32]).end(2));
    call(&mut ann, &elect);
    call(&mut eve, &delete("orders"));

    let events = wait_for_event(&workspace, r#"user "eve" at 127.0.0.1: delete topic "orders": done"#);
    for (user, event) in [
        ("eve", "Alter on Cluster: denied"),
        ("bob", "Alter on Cluster: denied"),
        ("bob", r#"create topic "new": done topic="new""#),
        ("bob", r#"extend topic "new" to 2 partitions: done"#),
        ("bob", r#"configure topic "new" with [("retention.ms", "7")]: done"#),
        ("bob", r#"delete the records of orders-0 before offset 1: done topic="orders" partition=0"#),
        ("bob", r#"delete group "g": failed error="#),
        ("ann", r#"set "SCRAM-SHA-256/joe": done"#),
        ("ann", "ElectPreferredLeaders: "),
    ] {
        assert!(events.contains(&format!("user \"{user}\" at 127.0.0.1: {event}")), "{event}: {events}");
    }
    assert!(events.contains(r#" group="g""#), "{events}");
    assert!(events.matches("\"eve\"").count() < 300, "{events}");
    assert!(events.lines().all(|line| line.len() < 2000), "{events}");
    assert!(!events.contains("\"checked\"") && !events.contains("$4096"), "{events}");
}
