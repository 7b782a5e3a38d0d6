//! The scheduled tasks of a node's clients.
//!
//! A scheduler pass visits only the *active* tasks, so idle producers cost nothing. A task that [activates
//! itself](ScheduledTask::activates_itself) stops being active when it has no deadline, and calls `Scheduler::activate`
//! once it has one again. All other tasks are always active.

use std::sync::{Arc, Weak};

use crate::runtime::scheduled_task::ScheduledTask;
use crate::util::sync::Mutex;

#[derive(Default)]
pub(crate) struct ClientTasks {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    all: Vec<Weak<dyn ScheduledTask>>,
    active: Vec<Weak<dyn ScheduledTask>>,
}

impl ClientTasks {
    pub(crate) fn register(&self, task: Weak<dyn ScheduledTask>) {
        let mut state = self.state.lock();
        // Remove the dropped tasks only when the vector would have to grow, instead of on every call.
        if state.all.len() == state.all.capacity() {
            state.all.retain(|task| task.strong_count() > 0);
        }
        state.all.push(Weak::clone(&task));
        state.active.push(task);
    }

    /// Activates a registered task, which must have set its deadline before this call.
    pub(crate) fn activate(&self, task: &Weak<dyn ScheduledTask>) {
        let active = &mut self.state.lock().active;
        if !active.iter().any(|other| other.ptr_eq(task)) {
            active.push(Weak::clone(task));
        }
    }

    pub(crate) fn activate_all(&self) {
        let state = &mut *self.state.lock();
        state.active.clone_from(&state.all);
    }

    /// Returns the tasks that have not been dropped.
    pub(crate) fn all(&self) -> Vec<Arc<dyn ScheduledTask>> {
        self.state.lock().all.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the active tasks. Those that activate themselves and have no deadline are deactivated for later calls.
    pub(crate) fn active(&self) -> Vec<Arc<dyn ScheduledTask>> {
        // Return the idle tasks too. Dropping an `Arc` here could run the task's destructor under the lock.
        let mut tasks = Vec::new();
        self.state.lock().active.retain(|task| {
            let Some(task) = task.upgrade() else { return false };
            let is_idle = task.activates_itself() && task.deadline().is_none();
            tasks.push(task);
            !is_idle
        });
        tasks
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;
    use crate::clock::{ClockReading, MonotonicTime};

    #[derive(Default)]
    struct Task {
        is_due: AtomicBool,
    }

    impl ScheduledTask for Task {
        fn deadline(&self) -> Option<MonotonicTime> {
            self.is_due.load(Ordering::Relaxed).then(MonotonicTime::default)
        }

        fn activates_itself(&self) -> bool {
            true
        }

        fn run(&self, _now: ClockReading) {}
    }

    #[test]
    fn passes_skip_idle_tasks_until_they_are_activated() {
        let tasks = ClientTasks::default();
        let registered: Vec<_> = (0..100).map(|_| Arc::new(Task::default())).collect();
        let weak = |index: usize| Arc::downgrade(&registered[index]) as Weak<dyn ScheduledTask>;
        for index in 0..100 {
            tasks.register(weak(index));
        }
        let two_passes = || [tasks.active().len(), tasks.active().len()];
        assert_eq!(two_passes(), [100, 0]);

        registered[7].is_due.store(true, Ordering::Relaxed);
        tasks.activate(&weak(7));
        tasks.activate(&weak(7));
        assert_eq!(two_passes(), [1, 1]);

        tasks.activate_all();
        assert_eq!(two_passes(), [100, 1]);
        assert_eq!(tasks.all().len(), 100);
    }
}
