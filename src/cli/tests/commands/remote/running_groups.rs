//! Tests of `groups` on an application whose consumer keeps running.

use std::io::Write as _;
use std::net::TcpListener;
use std::thread;
use std::time::Duration;

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::wire::Server;
use taffrail::{Consumer, Log, NodeId, Record, TopicConfig};

use super::failures::read_frame;
use crate::Workspace;
use crate::support::wait_until;
use crate::wire::Client;

/// Serves one connection at a time, and returns the address.
fn listen(log: &Log) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = Server::builder(log).build().unwrap();
    thread::spawn(move || {
        for mut socket in listener.incoming().map(Result::unwrap) {
            let mut client = Client::connect(&server);
            while let Some(request) = read_frame(&mut socket) {
                client.write(&request).unwrap();
                let response = loop {
                    if let Some(response) = client.try_read_frame().unwrap() {
                        break response;
                    }
                    wait_until("the connection wakes its task", || client.was_woken());
                };
                let size = u32::try_from(response.len()).unwrap();
                socket.write_all(&[&size.to_be_bytes()[..], &response].concat()).unwrap();
            }
        }
    });
    address
}

fn next_offset(consumer: &mut Consumer) -> u64 {
    let mut offset = None;
    wait_until("a record arrives", || {
        offset = consumer.poll(Duration::from_millis(50)).unwrap().iter().next().map(|record| record.offset().0);
        offset.is_some()
    });
    offset.unwrap()
}

#[test]
fn running_group_shows_its_node_and_moves_only_on_request() {
    const NODE: NodeId = NodeId(4);
    let workspace = Workspace::new();
    let config = ClusterConfig::new("test", [NODE]);
    Log::builder(workspace.path("data")).format(NODE, &config).unwrap();
    let builder = Log::builder(workspace.path("data")).advertised_address("127.0.0.1", 9092);
    let log = builder.cluster(NODE, config, InProcessNetwork::new().join(NODE)).open().unwrap();
    log.create_topic("orders", TopicConfig::new()).unwrap();
    let mut producer = log.producer().open().unwrap();
    for _ in 0..10 {
        let _ = producer.send("orders", Record::new("placed")).unwrap();
    }
    producer.flush().unwrap();
    let mut consumer = log.consumer("billing").subscribe(["orders"]).open().unwrap();
    assert_eq!(next_offset(&mut consumer), 0);
    consumer.commit().unwrap();

    let groups = format!("groups --server {} billing", listen(&log));
    let row = workspace.run(&format!("{groups} --json")).success().json();
    let member = log.describe_group("billing").unwrap().members.remove(0);
    assert_eq!((row["member"].as_str(), row["node"].as_u64()), (Some(member.id.as_str()), Some(4)));
    for write in ["", "--write"] {
        workspace.fails(&format!("{groups} --reset 7 --topic orders:0 {write}"), "has 1 member; add --running");
        workspace.fails(&format!("{groups} --delete {write}"), "has 1 member; stop its consumers");
    }
    let reset = format!("{groups} --reset 7 --topic orders:0 --running");
    workspace.fails(&format!("{} --write", reset.replace("billing", "biling")), "biling");
    let plan = workspace.ok(&reset);
    assert_eq!(log.committed_offset("billing", ("orders", 0)).unwrap().unwrap().offset.0, 10);
    assert_eq!(workspace.ok(&format!("{reset} --write")), plan);
    assert_eq!(next_offset(&mut consumer), 7);
    consumer.close().unwrap();
    assert_eq!(
        workspace.ok(&format!("{groups} --delete --write")),
        "deleted group \"billing\" with 1 committed offset\n"
    );
    assert!(log.list_groups().unwrap().is_empty());
    log.close().unwrap();
}
