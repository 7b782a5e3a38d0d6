use taffrail::{ClusterConfig, InProcessNetwork, Log, NodeId, Record, TopicConfig};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = tempfile::tempdir()?;
    let network = InProcessNetwork::new();
    let config = ClusterConfig::new("shop", [NodeId(1), NodeId(2), NodeId(3)]);
    let start = |id: NodeId| {
        let directory = root.path().join(id.to_string());
        Log::builder(directory).cluster(id, config.clone(), network.join(id)).format_if_empty(true).open()
    };
    let first = start(NodeId(1))?;
    let second = start(NodeId(2))?;
    let _third = start(NodeId(3))?;
    second.create_topic("orders", TopicConfig::new())?; // Waits for the nodes, and puts a replica on each.

    first.close()?; // The cluster continues without any one node.
    let metadata = second.producer().open()?.send("orders", Record::new("placed"))?.wait()?;
    println!("replicated at offset {}", metadata.offset);
    Ok(())
}
