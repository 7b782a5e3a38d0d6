//! Like `standalone.rs`, as one of three voters on loopback. The argument is the node's id.

use std::time::Duration;

use taffrail::{ClusterConfig, Log, NodeId, Record, TcpTransport, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let id = NodeId(std::env::args().nth(1).ok_or("expected a node id")?.parse()?);
    let voters = [NodeId(1), NodeId(2), NodeId(3)];
    let address = |id| format!("127.0.0.1:1740{id}");
    let transport = TcpTransport::builder(id).peers(voters.map(|id| (id, address(id)))).bind(address(id))?;
    let config = ClusterConfig::new("shop", voters);
    Log::builder("data").format(id, &config)?;
    let log = Log::builder("data").cluster(id, config, transport).open()?;
    log.cluster()?.wait_for_nodes(3, Duration::from_secs(30))?;

    log.ensure_topic("orders", TopicConfig::new().partitions(4).replication_factor(3))?;
    let producer = log.producer().open()?;
    producer.send("orders", Record::new("placed"))?.wait()?;
    let mut consumer = log.consumer(format!("billing-{id}")).subscribe(["orders"]).open()?;
    loop {
        if !consumer.poll(Duration::from_secs(60))?.is_empty() {
            consumer.commit()?;
            println!("ready");
        }
    }
}
