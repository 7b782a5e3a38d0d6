//! Tests of the scheduling decisions in virtual time, and loom models of the threads that carry them out.

use super::*;

#[cfg(not(loom))]
mod decisions {
    use super::state::{MAX_SPARE_THREADS, RAMP_UP_DELAY, SPAWN_RETRY_DELAY, STALLED_AFTER};
    use super::*;
    use crate::util::random::Random;

    const TICK: Duration = Duration::from_micros(100);
    /// A job of exactly this duration is a bulk job.
    const BULK_JOB: Duration = Duration::from_micros(99);
    const FOREVER: Duration = Duration::from_secs(1_000_000);
    /// The longest that work waits for a thread, if the pool has room for it.
    const MAX_WAIT: Duration = RAMP_UP_DELAY.saturating_add(WATCH_INTERVAL.saturating_mul(2));

    /// Runs a pool's threads in virtual time. A job is the time that it takes.
    struct Simulation {
        state: PoolState<Duration>,
        now: MonotonicTime,
        threads: Vec<Thread>,
        can_spawn: bool,
        /// The jobs that the next frames cause.
        frames: Vec<Duration>,
        started_jobs: usize,
        polls: usize,
        wake_ups: usize,
    }

    struct Thread {
        signal: Arc<Signal>,
        /// `None` until the thread has started.
        step: Option<Step<Duration>>,
        since: MonotonicTime,
    }

    fn class_of(job: Duration) -> SizeClass {
        if job == BULK_JOB { SizeClass::Bulk } else { SizeClass::Small }
    }

    impl Simulation {
        fn new(speed: Speed, size: usize) -> Self {
            let mut simulation = Self {
                state: PoolState::new(speed, size),
                now: MonotonicTime(0).after(Duration::from_secs(1)),
                threads: Vec::new(),
                can_spawn: true,
                frames: Vec::new(),
                started_jobs: 0,
                polls: 0,
                wake_ups: 0,
            };
            while simulation.state.lacks_threads() {
                simulation.spawn();
            }
            simulation.run_for(10 * WATCH_INTERVAL);
            simulation
        }

        fn spawn(&mut self) {
            self.state.on_spawn();
            self.threads.push(Thread { signal: Arc::new(Signal::default()), step: None, since: self.now });
        }

        fn push(&mut self, job: Duration) {
            self.state.push(job, class_of(job), self.now);
            self.recruit();
        }

        fn recruit(&mut self) {
            match self.state.recruit(self.now) {
                Recruit::Nobody => {}
                Recruit::Idle(signal) => {
                    self.wake_ups += 1;
                    signal.raise();
                }
                Recruit::NewThread if self.can_spawn => self.spawn(),
                Recruit::NewThread => self.state.on_failed_spawn(self.now),
            }
        }

        fn run_for(&mut self, duration: Duration) {
            let end = self.now.after(duration);
            while self.now < end {
                self.now = self.now.after(TICK);
                for mut thread in std::mem::take(&mut self.threads) {
                    if let Some(role) = self.finish_step(&thread) {
                        thread.step = self.state.next_step(role, &thread.signal, self.now);
                        thread.since = self.now;
                        match thread.step {
                            None => continue,
                            Some(Step::Run(_)) => self.started_jobs += 1,
                            Some(Step::PollTasks) => self.polls += 1,
                            Some(_) => {}
                        }
                        self.recruit();
                    }
                    self.threads.push(thread);
                }
            }
        }

        /// Returns `None` while the thread's step continues.
        fn finish_step(&mut self, thread: &Thread) -> Option<Role> {
            let elapsed = self.now.since(thread.since);
            let is_woken = || thread.signal.wait(Duration::ZERO);
            match thread.step {
                None => self.state.on_thread_start(),
                Some(Step::Run(duration)) if elapsed >= duration => {
                    self.state.end_job(
                        thread.since,
                        JobResult { duration, has_woken_tasks: true, size_class: class_of(duration), next: None },
                    );
                    return Some(Role::Worker);
                }
                Some(Step::PollTasks) => {
                    self.state.end_work(thread.since);
                    return Some(Role::Worker);
                }
                Some(Step::ReceiveFrames) if !self.frames.is_empty() => {
                    self.state.begin_frames(self.now);
                    for job in std::mem::take(&mut self.frames) {
                        self.push(job);
                    }
                    self.state.end_work(self.now);
                    return Some(Role::Network);
                }
                Some(Step::Watch) if is_woken() || elapsed >= WATCH_INTERVAL => self.state.end_watch(&thread.signal),
                Some(Step::Sleep) if is_woken() => self.state.end_sleep(&thread.signal),
                Some(Step::Sleep) if elapsed >= MAX_IDLE_TIME => {
                    self.state.end_sleep(&thread.signal);
                    return Some(Role::Surplus);
                }
                Some(_) => return None,
            }
            Some(Role::Idle)
        }

        fn count(&self, is_counted: impl Fn(&Step<Duration>) -> bool) -> usize {
            self.threads.iter().filter(|thread| thread.step.as_ref().is_some_and(&is_counted)).count()
        }

        fn network_threads(&self) -> usize {
            self.count(|step| *step == Step::ReceiveFrames)
        }
    }

    #[test]
    fn short_jobs_share_one_poll_of_the_tasks() {
        let mut pool = Simulation::new(Speed::Fast, 2);
        pool.frames = vec![TICK; 3];
        pool.run_for(MAX_WAIT);
        assert_eq!((pool.started_jobs, pool.polls, pool.threads.len()), (3, 1, 2));
    }

    #[test]
    fn small_job_and_its_tasks_overtake_bulk_jobs() {
        let mut pool = Simulation::new(Speed::Fast, 1);
        for _ in 0..100 {
            pool.push(BULK_JOB);
        }
        pool.push(TICK);
        pool.run_for(MAX_WAIT + 5 * TICK);
        assert!(pool.started_jobs < 50);
        assert_eq!(pool.polls, 1);
    }

    #[test]
    fn network_thread_of_a_busy_pool_runs_jobs_without_waking_another() {
        let mut pool = Simulation::new(Speed::Fast, 2);
        for _ in 0..100 {
            pool.frames = vec![TICK];
            pool.run_for(5 * TICK);
        }
        assert_eq!((pool.started_jobs, pool.wake_ups), (100, 1));
    }

    #[test]
    fn blocked_job_delays_neither_frames_nor_other_jobs() {
        let mut pool = Simulation::new(Speed::Fast, 1);
        for started in 1..=5 {
            pool.frames = vec![FOREVER];
            pool.run_for(2 * MAX_WAIT);
            assert_eq!((pool.started_jobs, pool.network_threads()), (started, 1));
        }
    }

    #[test]
    fn pool_exceeds_its_size_only_for_stalled_jobs_and_up_to_a_limit() {
        let mut pool = Simulation::new(Speed::Cold, 4);
        for _ in 0..100 {
            pool.push(FOREVER);
        }
        pool.run_for(STALLED_AFTER / 2);
        assert_eq!(pool.started_jobs, 4);
        pool.run_for(STALLED_AFTER * 20);
        assert_eq!((pool.started_jobs, pool.threads.len()), (4 + MAX_SPARE_THREADS, 4 + MAX_SPARE_THREADS));
    }

    #[test]
    fn surplus_threads_exit_even_under_a_light_load() {
        let mut pool = Simulation::new(Speed::Cold, 16);
        for _ in 0..16 {
            pool.push(STALLED_AFTER / 2);
        }
        pool.run_for(STALLED_AFTER);
        assert!(pool.threads.len() >= 16);
        for _ in 0..30 {
            pool.push(TICK);
            pool.run_for(MAX_IDLE_TIME / 20);
        }
        assert!(pool.threads.len() <= 2, "{} threads remain", pool.threads.len());
    }

    #[test]
    fn pool_works_without_new_threads_and_starts_them_again_later() {
        let mut pool = Simulation::new(Speed::Slow, 4);
        pool.can_spawn = false;
        for job in [TICK, TICK, FOREVER, TICK] {
            pool.push(job);
        }
        pool.run_for(SPAWN_RETRY_DELAY + MAX_WAIT);
        assert_eq!(pool.started_jobs, 3);
        pool.can_spawn = true;
        pool.push(TICK);
        pool.run_for(MAX_WAIT);
        assert_eq!(pool.started_jobs, 5);
    }

    #[test]
    fn every_job_runs_and_one_thread_receives_frames() {
        for seed in 0..20 {
            let mut random = Random::seeded(seed);
            let mut pool = Simulation::new(Speed::Fast, 1 + usize::from(seed % 2 == 0));
            for _ in 0..200 {
                let job = match random.below(50) {
                    0 => FOREVER,
                    1..5 => 3 * WATCH_INTERVAL,
                    _ => TICK,
                };
                if random.below(2) == 0 {
                    pool.push(job);
                } else {
                    pool.frames.push(job);
                }
                pool.run_for(Duration::from_micros(random.below(1_500)));
                assert!(pool.network_threads() <= 1, "seed {seed}");
            }
            pool.run_for(STALLED_AFTER);
            assert_eq!((pool.started_jobs, pool.network_threads()), (200, 1), "seed {seed}");
        }
    }
}

/// Time stands still in these models, and no wait times out. A lost wake-up is therefore a deadlock.
#[cfg(loom)]
mod loom_tests {
    use super::*;

    struct Host {
        threads: Mutex<Vec<loom::thread::JoinHandle<()>>>,
        pool: std::sync::OnceLock<Arc<WorkerPool>>,
        /// The job that the next frame causes.
        frame: Mutex<Option<Queue>>,
        frame_arrived: Signal,
    }

    impl WorkerHost for Host {
        fn spawn_worker(self: Arc<Self>, _: &str, run: WorkerLoop) -> Result<()> {
            let host = Arc::clone(&self);
            self.threads.lock().push(loom::thread::spawn(move || run(&*host)));
            Ok(())
        }

        fn report_failed_spawn(&self, _: &Error) {}

        fn run_job(&self, job: &mut dyn FnMut()) {
            job();
        }

        fn poll_tasks(&self) {}

        fn receive_frames(&self, on_first_frame: &mut dyn FnMut()) {
            self.frame_arrived.wait(Duration::MAX);
            let frame = self.frame.lock().take();
            if let Some(job) = frame {
                on_first_frame();
                self.pool.get().unwrap().push(job);
            }
        }
    }

    /// A job that raises a signal.
    impl SerialJobs for Signal {
        fn run_next(&self, _: &dyn Fn() -> Duration) -> Option<Speed> {
            self.raise();
            None
        }

        fn schedule(self: Arc<Self>, _: Speed) {}
    }

    fn model(speed: Speed, submit: fn(&Host, Queue)) {
        let mut builder = loom::model::Builder::new();
        builder.preemption_bound = Some(2);
        builder.check(move || {
            let host = Arc::new(Host {
                threads: Mutex::new(Vec::new()),
                pool: std::sync::OnceLock::new(),
                frame: Mutex::new(None),
                frame_arrived: Signal::default(),
            });
            let shared: Arc<dyn WorkerHost> = Arc::clone(&host) as _;
            let state = Mutex::new(PoolState::new(speed, /* size */ 1));
            let now = || MonotonicTime(0).after(Duration::from_secs(1));
            let pool = Arc::new(WorkerPool { host: Arc::downgrade(&shared), thread_name: "", speed, now, state });
            host.pool.get_or_init(|| Arc::clone(&pool));
            pool.start(&shared).unwrap();
            for _ in 0..2 {
                let job = Arc::new(Signal::default());
                submit(&host, Arc::clone(&job) as _);
                while !job.wait(Duration::MAX) {}
            }
            pool.close();
            host.frame_arrived.raise();
            let threads = std::mem::take(&mut *host.threads.lock());
            for thread in threads {
                thread.join().unwrap();
            }
        });
    }

    #[test]
    fn loom_pushed_jobs_run_and_all_threads_exit() {
        model(Speed::Slow, |host, job| host.pool.get().unwrap().push(job));
    }

    #[test]
    fn loom_frames_are_received_after_the_network_thread_has_run_a_job() {
        model(Speed::Fast, |host, job| {
            *host.frame.lock() = Some(job);
            host.frame_arrived.raise();
        });
    }
}
