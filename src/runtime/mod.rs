//! Threads, timers and futures.
//!
//! `src/guide/design/replication_and_threads.md` explains the design.
//!
//! # Waiting
//!
//! | Type | Waiter | Waits for |
//! |---|---|---|
//! | `Signal` | one thread | a wake-up from any source. Blocked polls, `block_on` and timed threads sleep on one |
//! | `Event` | threads, signals | a change of atomic state. It takes no lock without waiters, so appends use it |
//! | `Notify` | futures | a change of any state |
//! | `Completion` | one thread or future | one value: a reply, or the output of a task or job |
//! | `GroupCommit` | threads | an fsync, which one of the waiters performs |
//!
//! All but `Completion` are in `util::sync`. Channels carry queued work to threads. `ThreadWait` never blocks:
//! it rejects a wait that would deadlock.
//!
//! # Background work
//!
//! The kinds differ in what they may block on. [`scheduler`] lists the threads.
//!
//! | Kind | May block on | Used for |
//! |---|---|---|
//! | control task | nothing | futures that must continue while the disk stalls: heartbeats and the quorum |
//! | `Task` | a replica's lock | all other futures, such as requests to other nodes |
//! | `JobQueue` job | one partition | the appends and reads that tasks need in a cluster |
//! | blocking job | the disk | the slow steps of a task. A *scan* is a job of which only a few run at once |
//! | `ScheduledTask` | an append | deadlines: linger times, group heartbeats and the coordinators' timers |
//! | slow `ScheduledTask` | callbacks | lag monitors, each on its own thread |
//! | `Worker` | the disk | maintenance and compaction, each on its own thread |
//! | `FlushQueue` entry | an fsync | syncs that no caller waits for |
//! | `RequestPool` job | the object store | uploads, downloads and manifests. Closing the log does not wait for it |
//! | `ClientThread` job | anything | one client's callbacks, and the blocking calls behind its futures |

pub(crate) mod background_errors;
pub(crate) mod clients;
pub(crate) mod clock_driver;
pub(crate) mod completion;
#[cfg(feature = "internals")]
pub(crate) mod disk_time;
pub(crate) mod environment;
pub(crate) mod executor;
pub(crate) mod flush_queue;
pub(crate) mod job_queue;
pub(crate) mod next_deadline;
pub(crate) mod parallelism;
pub(crate) mod partition_workers;
#[cfg(any(feature = "tiering", feature = "wire"))]
pub(crate) mod request_pool;
pub(crate) mod scheduled_task;
pub(crate) mod scheduler;
pub(crate) mod thread_group;
pub(crate) mod thread_wait;
pub(crate) mod throttle;
pub(crate) mod worker_pool;
