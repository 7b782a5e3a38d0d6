//! The controller sends a running node metadata that only a newer release can read.

use std::sync::Arc;
use std::time::Duration;

use taffrail::clock::ManualClock;
use taffrail::cluster::transport::{Frame, InProcessNetwork, InProcessTransport, Transport};
use taffrail::config::{CleanupPolicy, ClusterConfig};
use taffrail::storage::MemoryStorage;
use taffrail::types::NodeId;
use taffrail::{Error, Log, TopicConfig};

/// Renames a setting in the frames that it receives, as if the controller knew a setting that this node does not.
#[derive(Debug)]
struct RenamingTransport(InProcessTransport);

impl Transport for RenamingTransport {
    fn send(&self, to: NodeId, frame: Frame) {
        self.0.send(to, frame);
    }

    fn recv(&self, timeout: Duration) -> Option<(NodeId, Frame)> {
        const KEY: &[u8] = b"cleanup.policy";
        let (from, frame) = self.0.recv(timeout)?;
        let mut bytes = frame.to_bytes().to_vec();
        if let Some(start) = bytes.windows(KEY.len()).position(|window| window == KEY) {
            bytes[start] = b'x';
            let checksum = crc_fast::crc32_iscsi(&bytes[4..]);
            bytes[..4].copy_from_slice(&checksum.to_be_bytes());
        }
        Some((from, bytes.into()))
    }

    fn is_refusing(&self, node: NodeId) -> bool {
        self.0.is_refusing(node)
    }
}

#[test]
fn running_node_stops_at_metadata_of_a_newer_release() {
    let network = InProcessNetwork::new();
    let clock = Arc::new(ManualClock::default());
    let config = ClusterConfig::new("test", [NodeId(1)]);
    let builder = || {
        let builder = Log::builder("/log").storage(MemoryStorage::new(1).shared());
        builder.clock(Arc::clone(&clock) as _).background_threads(false)
    };
    let controller = builder().cluster(NodeId(1), config.clone(), network.join(NodeId(1)));
    let controller = controller.format_if_empty(true).open().unwrap();
    let transport = RenamingTransport(network.join(NodeId(2)));
    let older = builder().cluster(NodeId(2), config, transport).client_only(true).open().unwrap();
    let run = || {
        for _ in 0..200 {
            clock.advance(Duration::from_millis(50));
            controller.tick();
            older.tick();
        }
    };
    run();
    assert_eq!(older.cluster().unwrap().describe().unwrap().nodes.len(), 2);

    let compacted = TopicConfig::new().cleanup_policy(CleanupPolicy::Compact);
    controller.create_topic("t", compacted).unwrap();
    run();
    let error = older.cluster().unwrap().readiness().unwrap_err();
    assert!(matches!(error, Error::UnsupportedVersion { .. }), "{error}");
    assert!(error.to_string().contains("was written by a newer release"), "{error}");
}
