//! Only the owner can read the files that have SCRAM credentials.

use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use taffrail::cluster::transport::InProcessNetwork;
use taffrail::config::ClusterConfig;
use taffrail::wire::Server;
use taffrail::{Log, NodeId, TopicConfig};

use super::client::{Client, Request};
use crate::support::on_disk::FIRST_SEGMENT;
use crate::support::trees::snapshot_directory;
use crate::support::{WATCHDOG, wait_until};

fn store_user(log: &Log) {
    let user = Request::flexible(51, 0).count(0).count(1).compact("joe");
    let mut client = Client::connect(&Server::builder(log).build().unwrap());
    assert_eq!(client.call(&user.i8(1).i32(4096).compact("salt").compact([7; 32]).end(2)).skip(10).i16(), 0);
}

fn has_credential(bytes: &[u8]) -> bool {
    String::from_utf8_lossy(bytes).contains("$4096:")
}

#[track_caller]
fn assert_private(directory: &Path) {
    let mut files = snapshot_directory(directory);
    files.retain(|_, bytes| bytes.as_deref().is_some_and(has_credential));
    assert!(!files.is_empty());
    for path in files.keys() {
        let mode = path.metadata().unwrap().permissions().mode() & 0o777;
        assert_eq!(format!("{mode:o}"), "600", "{}", path.display());
    }
}

#[test]
fn credentials_are_private_in_a_log_and_its_copies() {
    let root = tempfile::tempdir().unwrap();
    let [data, backup, restored] = ["data", "backup", "restored"].map(|name| root.path().join(name));
    fs::create_dir(&data).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
    let log = Log::builder(&data).advertised_address("broker", 9092).open().unwrap();
    log.backup(&backup).unwrap();
    let mut opened_earlier = File::open(data.join("__taffrail_metadata-0").join(FIRST_SEGMENT)).unwrap();
    store_user(&log);
    log.backup(&backup).unwrap();
    log.close().unwrap();
    Log::open_read_only(&backup).unwrap().restore_backup(&restored).unwrap();
    for directory in [data, backup, restored] {
        assert_private(&directory);
        // Earlier versions and careless copies leave everything readable.
        for path in snapshot_directory(&directory).keys() {
            fs::set_permissions(path, fs::Permissions::from_mode(if path.is_dir() { 0o755 } else { 0o644 })).unwrap();
        }
        let builder = Log::builder(&directory);
        let log = if directory.ends_with("backup") { builder.restore_backup_in_place() } else { builder.open() };
        log.unwrap().close().unwrap();
        assert_private(&directory);
    }
    let mut bytes = Vec::new();
    opened_earlier.read_to_end(&mut bytes).unwrap();
    assert!(!has_credential(&bytes));
}

#[test]
fn credentials_are_private_on_all_voters_and_in_the_backup_of_another_node() {
    let root = tempfile::tempdir().unwrap();
    let network = InProcessNetwork::new();
    let config = ClusterConfig::new("test", [0, 1, 2].map(NodeId));
    let logs = [0, 1, 2, 3].map(NodeId).map(|id| {
        let path = root.path().join(id.to_string());
        if id.0 < 3 {
            Log::builder(&path).format(id, &config).unwrap();
        }
        let builder = Log::builder(path).advertised_address("broker", 9092);
        builder.cluster(id, config.clone(), network.join(id)).open().unwrap()
    });
    logs[3].cluster().unwrap().wait_for_nodes(4, WATCHDOG).unwrap();
    store_user(&logs[3]);
    logs[3].backup(root.path().join("backup")).unwrap();
    logs[3].create_topic("later", TopicConfig::new().replication_factor(1)).unwrap();
    wait_until("all nodes have the credential", || logs.iter().all(|log| !log.list_topics().unwrap().is_empty()));
    for log in logs.into_iter().rev() {
        log.close().unwrap();
    }
    assert_private(root.path());
    assert_private(&root.path().join("backup"));
}
