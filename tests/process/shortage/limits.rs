//! Shortages in a real process.
//!
//! The limit on threads does not bind root, and counts the user's other processes. This program therefore replaces
//! `pthread_create`, and `mmap` too, with functions that fail as the system's would.
#![expect(unsafe_code, reason = "functions of the C library are replaced")]

use std::ffi::{c_int, c_void};
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use taffrail::config::ClusterConfig;
use taffrail::storage::{FileStorage, ReadMode, Storage};
use taffrail::{Durability, ErrorKind, InProcessNetwork, Log, LogBuilder, NodeId, Record, Result, TopicConfig};
use tempfile::TempDir;

use super::standalone::Standalone;
use super::workload::{ORDER_PARTITIONS, ORDERS, Workload};
use super::{Call, Shortage, Subject, assert_transient, try_shortages};
use crate::support::WATCHDOG;
use crate::support::child::isolated;
use crate::support::hooked_storage::{HookPoint, HookedStorage};

static THREADS: Shortage = Shortage::new();
static MAPS: Shortage = Shortage::new();
/// Keeps the replaced functions from taking locks in other tests, some of which fork.
static IS_REPLACING: AtomicBool = AtomicBool::new(false);
static HAS_PANICKED: AtomicBool = AtomicBool::new(false);

type CreateThread = unsafe extern "C" fn(*mut c_void, *const c_void, *const c_void, *mut c_void) -> c_int;

#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: *mut c_void,
    attributes: *const c_void,
    start: *const c_void,
    argument: *mut c_void,
) -> c_int {
    if IS_REPLACING.load(Ordering::Relaxed) && !THREADS.try_use() {
        return libc::EAGAIN;
    }
    // SAFETY: the C library's function has this signature, and gets the caller's arguments.
    unsafe {
        let address = libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr());
        std::mem::transmute::<*mut c_void, CreateThread>(address)(thread, attributes, start, argument)
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn mmap64(
    address: *mut c_void,
    len: usize,
    protection: c_int,
    flags: c_int,
    descriptor: c_int,
    offset: i64,
) -> *mut c_void {
    let maps_file = descriptor >= 0;
    let is_denied = maps_file && IS_REPLACING.load(Ordering::Relaxed) && !MAPS.try_use();
    // SAFETY: `errno` belongs to this thread. On a 64-bit system, `mmap` is the same function under another name.
    unsafe {
        if is_denied {
            *libc::__errno_location() = libc::ENOMEM;
            return libc::MAP_FAILED;
        }
        libc::mmap(address, len, protection, flags, descriptor, offset)
    }
}

/// Runs `body` in a process of its own, in which no thread may panic.
fn in_process(body: impl FnOnce()) {
    isolated(|| {
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.store(true, Ordering::Relaxed);
            report(panic);
        }));
        IS_REPLACING.store(true, Ordering::Relaxed);
        body();
        assert!(!HAS_PANICKED.load(Ordering::Relaxed));
    });
}

fn set_limit(resource: Resource, current: Option<u64>) {
    setrlimit(resource, Rlimit { current, ..getrlimit(resource) }).unwrap();
}

/// A directory whose log is opened for each call, with real threads.
struct Program {
    shortage: &'static Shortage,
    builder: fn(&TempDir) -> LogBuilder,
    directory: TempDir,
    acknowledged: u64,
}

impl Program {
    fn new(shortage: &'static Shortage, builder: fn(&TempDir) -> LogBuilder, directory: TempDir) -> Self {
        let log = builder(&directory).open().unwrap();
        log.create_topic("wide", TopicConfig::new().partitions(17).durability(Durability::Os)).unwrap();
        log.close().unwrap();
        Self { shortage, builder, directory, acknowledged: 0 }
    }

    fn standalone(shortage: &'static Shortage) -> Self {
        let storage = |directory: &TempDir| {
            let storage = FileStorage::new().read_mode(ReadMode::Mapped).mapped_writes(true);
            Log::builder(directory.path()).storage(Arc::new(storage)).disk_reserve_bytes(0)
        };
        Self::new(shortage, storage, tempfile::tempdir().unwrap())
    }

    fn node(shortage: &'static Shortage) -> Self {
        const NODE: NodeId = NodeId(1);
        fn config() -> ClusterConfig {
            ClusterConfig::new("cluster", [NODE])
        }
        let directory = tempfile::tempdir().unwrap();
        Log::builder(directory.path()).format(NODE, &config()).unwrap();
        let builder = |directory: &TempDir| {
            let transport = InProcessNetwork::new().join(NODE);
            Log::builder(directory.path()).disk_reserve_bytes(0).cluster(NODE, config(), transport)
        };
        Self::new(shortage, builder, directory)
    }

    /// Makes each call that starts a thread or maps a file.
    fn run(&mut self) -> Result<()> {
        let log = (self.builder)(&self.directory).open()?;
        let producer = log.producer().open()?;
        let value = vec![0; 10_000];
        for _ in 0..15 {
            producer.send("wide", Record::new(&value).partition(0))?.wait_timeout(WATCHDOG).unwrap()?;
            self.acknowledged += 1;
        }
        let (sender, receiver) = mpsc::channel();
        producer.send_with_callback("wide", Record::new("v").partition(0), move |sent| sender.send(sent).unwrap())?;
        receiver.recv_timeout(WATCHDOG).unwrap()?;
        self.acknowledged += 1;

        let mut reader = log.reader().partitions([("wide", 0)]).open()?;
        let mut count = 0;
        while count < self.acknowledged {
            let records = reader.poll(WATCHDOG)?;
            assert!(!records.is_empty(), "only {count} of {} records are left", self.acknowledged);
            count += records.iter().count() as u64;
        }

        drop(log.lag_monitor().start()?);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        drop(runtime.block_on(log.producer().open_async())?);
        log.create_topic("scratch", TopicConfig::new().partitions(9))?;
        log.delete_topic("scratch")?;
        assert_eq!(log.stats()?.poisoned_partitions, 0);
        log.close()
    }
}

impl Subject for Program {
    fn begin_shortage(&self, first: u64, length: u64) {
        self.shortage.begin(first, length);
    }

    fn end_shortage(&self) -> bool {
        self.shortage.end()
    }

    fn wait(&mut self, _attempt: u32) -> bool {
        false
    }

    /// Each run checks the previous one.
    fn check_recovered(&mut self) {}
}

const RUN: [Call<Program>; 1] = [("run", Program::run)];

#[test]
fn log_outlasts_any_shortage_of_threads() {
    in_process(|| try_shortages(&RUN, /* stride */ 1, || Program::standalone(&THREADS)));
}

#[test]
fn node_outlasts_any_shortage_of_threads() {
    in_process(|| try_shortages(&RUN, /* stride */ 3, || Program::node(&THREADS)));
}

#[test]
fn log_outlasts_any_shortage_of_maps() {
    in_process(|| try_shortages(&RUN, /* stride */ 1, || Program::standalone(&MAPS)));
}

/// Unlike a simulated storage, this one closes its other files when it runs out of descriptors.
#[test]
fn log_outlasts_any_shortage_of_real_descriptors() {
    in_process(|| {
        let root = tempfile::tempdir().unwrap();
        let limit = getrlimit(Resource::Nofile).current;
        try_shortages(&Standalone::calls(), /* stride */ 37, || {
            set_limit(Resource::Nofile, limit);
            let shortage = Arc::new(Shortage::new());
            let storage = HookedStorage::new(Arc::new(FileStorage::new()));
            let uses = Arc::clone(&shortage);
            storage.set_hook(HookPoint::BeforeDescriptorUse, move |_| {
                set_limit(Resource::Nofile, if uses.try_use() { limit } else { Some(0) });
                Ok(())
            });
            Standalone::on(storage.shared(), tempfile::tempdir_in(&root).unwrap().keep(), shortage)
        });
    });
}

#[test]
fn partitions_that_roll_without_descriptors_are_not_poisoned() {
    in_process(|| {
        let directory = tempfile::tempdir().unwrap();
        let mut workload = Workload::start(Log::open(directory.path()).unwrap(), TopicConfig::new());
        let limit = getrlimit(Resource::Nofile).current;
        set_limit(Resource::Nofile, Some(0));
        let result = workload.send_orders();
        set_limit(Resource::Nofile, limit);

        assert_transient(&result.unwrap_err());
        for index in 0..ORDER_PARTITIONS {
            assert!(workload.log.partition((ORDERS, index)).unwrap().poison_cause().is_none());
        }
        workload.send_orders().unwrap();
        workload.check().unwrap();
    });
}

#[test]
fn opening_many_partitions_without_threads_is_retriable() {
    in_process(|| {
        let directory = tempfile::tempdir().unwrap();
        let log = Log::open(directory.path()).unwrap();
        log.create_topic("orders", TopicConfig::new().partitions(9)).unwrap();
        log.close().unwrap();

        THREADS.begin(0, u64::MAX);
        let result = Log::open(directory.path());
        THREADS.end();
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Retriable);
        assert_eq!(Log::open(directory.path()).unwrap().partition_states("orders").unwrap().len(), 9);
    });
}

#[test]
fn read_without_address_space_fails_instead_of_aborting() {
    const FILE_BYTES: u64 = 4 << 30;
    in_process(|| {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("sparse");
        fs::File::create(&path).unwrap().set_len(FILE_BYTES).unwrap();
        let file = FileStorage::new().read_mode(ReadMode::Mapped).open(&path, 0).unwrap();
        set_limit(Resource::As, Some(FILE_BYTES));
        assert_eq!(file.read(0..FILE_BYTES).unwrap_err().kind(), std::io::ErrorKind::OutOfMemory);
        assert_eq!(file.read(0..1).unwrap()[..], [0]);
    });
}

#[cfg(feature = "tcp")]
#[test]
fn tcp_transport_reaches_a_peer_that_it_learned_of_without_threads() {
    use std::time::Duration;

    use taffrail::{TcpTransport, Transport as _};

    in_process(|| {
        let first = TcpTransport::builder(NodeId(1)).allow_nodes(NodeId(1)..=NodeId(2)).bind("127.0.0.1:0").unwrap();
        let second = TcpTransport::builder(NodeId(2)).peer(NodeId(1), "127.0.0.1:1").bind("127.0.0.1:0").unwrap();
        THREADS.begin(0, u64::MAX);
        first.learn_addresses(&[(NodeId(2), second.local_addr().to_string())]);
        first.send(NodeId(2), vec![1].into());
        THREADS.end();
        crate::support::wait_until("a frame arrives", || {
            first.send(NodeId(2), vec![1].into());
            second.recv(Duration::from_millis(10)).is_some()
        });
    });
}
