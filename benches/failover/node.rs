//! The nodes, and the events that can happen to them.

use std::io::{self, Write as _};
use std::path::Path;
use std::process::{self, Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{hint, thread};

use taffrail::cluster::transport::TcpTransport;
use taffrail::storage::{FileStorage, Storage};
use taffrail::{ClusterConfig, Log, NodeId};

use crate::hooked_storage::{HookPoint, HookedStorage};

pub(crate) const CLIENT: u32 = 0;
pub(crate) const SERVERS: [u32; 3] = [1, 2, 3];

/// A node in a child process, which is killed when this value is dropped.
pub(crate) struct NodeProcess(Child);

impl NodeProcess {
    pub(crate) fn spawn(root: &Path, id: u32, addresses: &[String]) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.arg("node").arg(root).arg(id.to_string()).args(addresses);
        Self(command.stdin(Stdio::piped()).spawn().unwrap())
    }

    pub(crate) fn inject(&mut self, event: &str) {
        match event {
            "kill" => self.0.kill().unwrap(),
            "silence" => {
                let status = Command::new("kill").arg("-STOP").arg(self.0.id().to_string()).status().unwrap();
                assert!(status.success());
            }
            _ => writeln!(self.0.stdin.as_mut().unwrap(), "{event}").unwrap(),
        }
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) fn open(root: &Path, id: u32, addresses: &[String], storage: Arc<dyn Storage>) -> Log {
    let config = ClusterConfig::new("failover", SERVERS.map(NodeId));
    let directory = root.join(id.to_string());
    if id != CLIENT {
        Log::format(&directory, NodeId(id), &config).unwrap();
    }
    let peers = (0..).map(NodeId).zip(addresses);
    let transport = TcpTransport::builder(NodeId(id)).peers(peers).bind(&addresses[id as usize]).unwrap();
    let builder = Log::builder(directory).storage(storage).client_only(id == CLIENT);
    builder.cluster(NodeId(id), config, transport).open().unwrap()
}

/// Runs a node, and applies the events on standard input until that ends.
pub(crate) fn run(root: &Path, id: u32, addresses: &[String]) {
    let storage = HookedStorage::new(Arc::new(FileStorage::new()));
    let log = open(root, id, addresses, storage.shared());
    for event in io::stdin().lines() {
        match event.unwrap().as_str() {
            "stop" => log.clone().close().unwrap(),
            "stall" => {
                let started = Instant::now();
                delay_writes(&storage, move || rest_of_stall(started.elapsed()));
            }
            "overload" => {
                delay_writes(&storage, || Duration::from_millis(1200));
                thread::spawn(|| {
                    loop {
                        hint::spin_loop();
                    }
                });
            }
            other => panic!("unknown event {other}"),
        }
    }
    process::exit(0);
}

fn delay_writes(storage: &HookedStorage, delay: impl Fn() -> Duration + Copy + Send + Sync + 'static) {
    for point in [HookPoint::BeforeWrite, HookPoint::BeforeSync] {
        storage.set_hook(point, move |_| {
            thread::sleep(delay());
            Ok(())
        });
    }
}

/// Returns the time until the next break, for a disk that stalls for 15 s at a time with breaks of 0.1 s.
fn rest_of_stall(elapsed: Duration) -> Duration {
    let position = Duration::from_secs_f64(elapsed.as_secs_f64() % 15.1);
    Duration::from_secs(15).saturating_sub(position)
}
