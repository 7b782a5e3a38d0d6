//! Tests the `worker_pool` example. `tests/log/consumer/stress.rs` checks partition ownership at every
//! record.

use crate::programs::worker_pool::{Exit, GROUP, Pool};
use crate::support::wait_until;

#[test]
fn every_job_is_processed_in_order_and_committed() {
    let directory = tempfile::tempdir().unwrap();
    let mut pool = Pool::open(directory.path()).unwrap();
    pool.run_jobs_during(Pool::start_worker).unwrap();
    for exit in [Exit::Leave, Exit::Crash, Exit::Hang] {
        pool.run_jobs_during(Pool::start_worker).unwrap();
        pool.run_jobs_during(|pool| pool.stop_oldest_worker(exit)).unwrap();
    }

    wait_until("every job is committed", || pool.log.lag(GROUP).unwrap().total.records == 0);
    pool.stop_all_workers().unwrap();
    assert_eq!(pool.log.lag(GROUP).unwrap().total.records, 0);
}
