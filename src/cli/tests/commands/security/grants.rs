//! Tests of `--grants`.

use std::fs;
use std::net::TcpStream;

use taffrail::{BatchBuilder, Record};

use super::{log_in, start, workspace};
use crate::serve::call;
use crate::wire::{Request, create_topic_request, fetch_request, produce_request, produce_result, topic_error};

const GRANTS: &str = "
    # The shop
    read         topic             *       reader
    read         group             ord*    reader
    write        topic             orders  writer
    write        transactional-id  ord*    writer
    read,manage  topic             ord*    manager
    manage       group             ord*    manager
    read         topic             *       nobody else
";

/// Tries everything on the resources called `name`, and returns what was not denied.
pub(super) fn allowed(socket: &mut TcpStream, name: &str) -> String {
    let mut batch = BatchBuilder::new();
    batch.push(&Record::new("value")).unwrap();
    let mut send = |request: Request| call(socket, &request);
    let codes = [
        ("fetch", send(fetch_request(name, 0, 0)).skip(4).partition().i16()),
        ("produce", produce_result(send(produce_request(None, 1, name, batch.encode().unwrap()))).err().unwrap_or(0)),
        ("create", topic_error(send(create_topic_request(name, 1, ("retention.ms", "1"), true)))),
        ("configure", send(Request::new(44, 0).i32(1).i8(2).string(name).i32(0).i8(1)).skip(8).i16()),
        ("delete", topic_error(send(Request::new(20, 1).i32(1).string(name).i32(30_000)))),
        ("join", send(Request::new(12, 0).string(name).i32(1).string("m")).i16()),
        ("delete-group", topic_error(send(Request::new(42, 0).i32(1).string(name)))),
        ("producer-id", send(Request::new(22, 0).nullable(None).i32(0)).skip(4).i16()),
        ("transact", send(Request::new(26, 0).string(name).i64(0).i16(0).i8(1)).skip(4).i16()),
        ("list-users", send(Request::flexible(50, 0).i8(0).end(1)).skip(5).i16()),
        ("elect", send(Request::new(43, 1).i8(0).i32(-1).i32(0)).skip(4).i16()),
    ];
    let allowed = codes.into_iter().filter(|(_, code)| ![29, 30, 31, 53].contains(code));
    allowed.map(|(action, _)| action).collect::<Vec<_>>().join(" ")
}

#[test]
fn everything_that_is_not_granted_is_denied() {
    let workspace = workspace();
    for user in ["admin", "manager", "nobody", "reader", "writer"] {
        workspace.set_password(user, "secret");
    }
    fs::write(workspace.path("grants"), GRANTS).unwrap();
    let (server, address) = start(&workspace, "--users users --grants grants");
    for (user, name, expected) in [
        ("nobody", "orders", ""),
        ("reader", "orders", "fetch join"),
        ("reader", "other", "fetch"),
        ("reader", "__consumer_offsets", ""),
        ("writer", "orders", "produce producer-id transact"),
        ("writer", "orders-2", "producer-id transact"),
        ("manager", "orders", "fetch create configure delete delete-group"),
        ("manager", "records", ""),
    ] {
        assert_eq!(allowed(&mut log_in(&address, user).unwrap(), name), expected, "{user} on {name}");
    }
    drop(server);
    let (_server, address) = start(&workspace, "--users users --grants grants --admin admin");
    let everything = "fetch produce create configure delete join delete-group producer-id transact list-users elect";
    assert_eq!(allowed(&mut log_in(&address, "admin").unwrap(), "orders"), everything);
    assert_eq!(allowed(&mut log_in(&address, "nobody").unwrap(), "orders"), "");
}

#[test]
fn invalid_grant_is_reported_with_its_line() {
    let workspace = workspace();
    workspace.set_password("ann", "secret");
    for (line, reason) in [
        ("read topic orders", "expected RIGHTS KIND NAME USER"),
        ("reed topic orders ann", "expected read, write or manage"),
        ("read cluster orders ann", "expected topic, group or transactional-id"),
        ("read topic *-eu ann", "a name can have a * only at its end"),
        ("read topic orders ann # why", "a comment needs a line of its own"),
    ] {
        fs::write(workspace.path("grants"), format!("\n{line}\n")).unwrap();
        workspace.fails("serve data --users users --grants grants", &format!("line 2 of grants: {reason}"));
    }
    assert_eq!(workspace.run("serve data --grants grants").code, Some(2));
}
