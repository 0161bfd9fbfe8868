//! The tasks of one service.

use std::{convert::Infallible, fmt, sync::Arc, time::Duration};

use futures::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::TaskTracker,
};

use crate::task::{Task, named};

/// Time allowed for aborted tasks to exit. Only a task that blocks its thread needs longer.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Makes [`TaskSet::wait`] wait for work that is not a task, until it is dropped.
pub type Guard = tokio_util::task::task_tracker::TaskTrackerToken;

/// The reason why a [`TaskSet`] did not stop cleanly.
#[derive(Debug, PartialEq, Eq)]
pub enum Failure<E> {
    /// An essential task returned this error.
    Failed(E),
    /// The named essential task panicked, or returned before the shutdown.
    Ended(&'static str),
    /// The named essential tasks did not stop in time and were aborted.
    StopTimeout(Vec<&'static str>),
}

/// The tasks of one service, with a signal that stops them. `E` is the error type of the essential tasks.
///
/// Clones share the set. Dropping the last clone aborts the essential tasks, and cancels the stop signal only
/// after they are gone. This order skips their graceful shutdown: for example, no leader releases its Lease,
/// so peers observe the equivalent of a killed process.
pub struct TaskSet<E = Infallible>(Arc<Shared<E>>);

struct Shared<E> {
    tracker: TaskTracker,
    stop: CancellationToken,
    essential: Mutex<Vec<(&'static str, Task)>>,
    exits: Arc<Exits<E>>,
}

/// The state that the essential tasks share with their set.
struct Exits<E> {
    first: Mutex<Option<&'static str>>,
    has_first: CancellationToken,
    failure: Mutex<Option<Failure<E>>>,
    _stop_on_drop: Option<DropGuard>,
}

/// Records an essential task's exit when it is dropped, so that a panic is also recorded.
struct Exit<E> {
    name: &'static str,
    failure: Option<Failure<E>>,
    exits: Arc<Exits<E>>,
}

impl<E> TaskSet<E> {
    /// Creates an empty set with its own stop signal.
    pub fn new() -> Self {
        let stop = CancellationToken::new();
        Self::with(stop.clone(), Some(stop.drop_guard()))
    }

    /// Creates an empty set whose stop signal is `stop`. Dropping the set does not cancel the signal.
    pub fn stopped_by(stop: CancellationToken) -> Self {
        Self::with(stop, None)
    }

    fn with(stop: CancellationToken, guard: Option<DropGuard>) -> Self {
        let exits = Arc::new(Exits {
            first: Mutex::new(None),
            has_first: CancellationToken::new(),
            failure: Mutex::new(None),
            _stop_on_drop: guard,
        });
        Self(Arc::new(Shared { tracker: TaskTracker::new(), stop, essential: Mutex::default(), exits }))
    }

    /// The signal that tells the tasks to shut down gracefully.
    pub fn stop_signal(&self) -> &CancellationToken {
        &self.0.stop
    }

    /// Spawns a task that runs until it finishes. The stop signal does not interrupt it.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.0.tracker.spawn(named(name, task));
    }

    /// Spawns a task that runs until it finishes or the set is stopped.
    pub fn spawn_until_stopped(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn(name, self.0.stop.clone().run_until_cancelled_owned(task).map(drop));
    }

    /// Like [`spawn`](Self::spawn), but dropping the returned handle aborts the task.
    pub fn spawn_owned<F>(&self, name: &'static str, task: F) -> Task<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        Task::new(self.0.tracker.spawn(named(name, task)))
    }

    /// Returns a guard that counts as a running task until it is dropped.
    pub fn guard(&self) -> Guard {
        self.0.tracker.token()
    }

    /// Waits until no task is running. It does not cancel the stop signal. Cancel-safe.
    pub async fn wait(&self) {
        self.0.tracker.close();
        self.0.tracker.wait().await;
    }

    /// Like [`wait`](Self::wait), but returns `false` if tasks are still running after `limit`.
    pub async fn drain(&self, limit: Duration) -> bool {
        timeout(limit, self.wait()).await.is_ok()
    }
}

impl<E: Send + 'static> TaskSet<E> {
    /// Spawns a task that the service cannot run without. It must return soon after the stop signal is
    /// canceled. If it exits earlier, [`run`](Self::run) stops the other tasks and fails.
    pub fn spawn_essential(
        &self,
        name: &'static str,
        task: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        self.spawn_boxed(name, task.boxed());
    }

    /// Like [`spawn_essential`](Self::spawn_essential), for a task that returns no error.
    pub fn spawn_essential_infallible(&self, name: &'static str, task: impl Future + Send + 'static) {
        self.spawn_boxed(name, task.map(|_| Ok(())).boxed());
    }

    /// Like [`spawn_essential`](Self::spawn_essential), for an endless task that the stop signal interrupts.
    pub fn spawn_endless(&self, name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
        self.spawn_essential_infallible(name, self.0.stop.clone().run_until_cancelled_owned(task));
    }

    fn spawn_boxed(&self, name: &'static str, task: BoxFuture<'static, Result<(), E>>) {
        let exit = Exit { name, failure: Some(Failure::Ended(name)), exits: Arc::clone(&self.0.exits) };
        let task = self.spawn_owned(name, task.map(|result| exit.record(result)));
        self.0.essential.lock().push((name, task));
    }

    /// A signal that is canceled when the first essential task exits.
    pub fn exit_signal(&self) -> &CancellationToken {
        &self.0.exits.has_first
    }

    /// Waits until an essential task exits, and returns its name. Cancel-safe.
    pub async fn first_exit(&self) -> &'static str {
        self.exit_signal().cancelled().await;
        self.0.exits.first.lock().expect("the name is recorded before the signal")
    }

    /// Waits for `shutdown` or for an essential task to exit, then calls [`shut_down`](Self::shut_down).
    /// Returns the first failure.
    pub async fn run(&self, shutdown: &CancellationToken, limit: Option<Duration>) -> Result<(), Failure<E>> {
        let first = shutdown.run_until_cancelled(self.first_exit()).await;
        if let Some(name) = first.filter(|_| !shutdown.is_cancelled()) {
            self.0.exits.failure.lock().get_or_insert(Failure::Ended(name));
        }
        self.shut_down(limit).await
    }

    /// Cancels the stop signal and waits for all tasks. Aborts the essential tasks that are still running
    /// after `limit`. Returns the first failure.
    pub async fn shut_down(&self, limit: Option<Duration>) -> Result<(), Failure<E>> {
        self.0.stop.cancel();
        let has_stopped = match limit {
            Some(limit) => self.drain(limit).await,
            None => self.wait().map(|()| true).await,
        };
        if !has_stopped {
            let names = self.running();
            self.0.exits.failure.lock().get_or_insert(Failure::StopTimeout(names));
            self.abort();
            self.drain(ABORT_TIMEOUT).await;
        }
        self.0.exits.failure.lock().take().map_or(Ok(()), Err)
    }

    /// Aborts the essential tasks without a graceful shutdown.
    pub fn abort(&self) {
        let tasks = std::mem::take(&mut *self.0.essential.lock());
        drop(tasks);
    }

    fn running(&self) -> Vec<&'static str> {
        let essential = self.0.essential.lock();
        essential.iter().filter(|(_, task)| !task.is_finished()).map(|(name, _)| *name).collect()
    }
}

impl<E> Clone for TaskSet<E> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<E> fmt::Debug for TaskSet<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TaskSet").field("running", &self.0.tracker.len()).finish_non_exhaustive()
    }
}

impl<E> Default for TaskSet<E> {
    fn default() -> Self {
        Self::new()
    }
}

impl<E> Exit<E> {
    fn record(mut self, result: Result<(), E>) {
        self.failure = result.err().map(Failure::Failed);
    }
}

impl<E> Drop for Exit<E> {
    fn drop(&mut self) {
        if let Some(failure) = self.failure.take() {
            self.exits.failure.lock().get_or_insert(failure);
        }
        self.exits.first.lock().get_or_insert(self.name);
        self.exits.has_first.cancel();
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::{sync::oneshot, time::sleep};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    #[tokio::test(start_paused = true)]
    async fn an_essential_task_that_exits_stops_the_others() {
        let cases: [(BoxFuture<'static, Result<(), u8>>, _); 3] = [
            (async { Ok(()) }.boxed(), Failure::Ended("first")),
            (async { Err(1) }.boxed(), Failure::Failed(1)),
            (async { panic!("expected") }.boxed(), Failure::Ended("first")),
        ];
        for (task, expected) in cases {
            let tasks = TaskSet::new();
            tasks.spawn_essential("second", tasks.stop_signal().clone().cancelled_owned().map(|()| Err(2)));
            tasks.spawn_essential("first", task);
            assert_eq!(tasks.run(&CancellationToken::new(), Some(LIMIT)).await, Err(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shutdown_waits_for_running_tasks_and_interrupts_only_those_that_allow_it() {
        let (tasks, shutdown): (TaskSet, _) = (TaskSet::new(), CancellationToken::new());
        let (sender, mut written) = oneshot::channel();
        tasks.spawn("write", sleep(LIMIT / 2).map(|()| sender.send(()).unwrap()));
        tasks.spawn("faulty", async { panic!("expected") });
        tasks.spawn_until_stopped("watch", pending());
        tasks.spawn_essential_infallible("server", tasks.stop_signal().clone().cancelled_owned());
        shutdown.cancel();
        assert_eq!(tasks.run(&shutdown, None).await, Ok(()));
        assert_eq!(written.try_recv(), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_ignores_the_stop_is_aborted_and_named() {
        let (tasks, released): (TaskSet, _) = (TaskSet::new(), CancellationToken::new());
        let resource = released.clone().drop_guard();
        tasks.spawn_essential_infallible("prompt", tasks.stop_signal().clone().cancelled_owned());
        tasks.spawn_essential_infallible("stuck", pending::<()>().map(move |()| drop(resource)));
        assert_eq!(tasks.shut_down(Some(LIMIT)).await, Err(Failure::StopTimeout(vec!["stuck"])));
        assert!(released.is_cancelled());
    }

    #[tokio::test]
    async fn dropping_the_set_skips_the_graceful_shutdown_of_essential_tasks() {
        let (tasks, (sender, released)): (TaskSet, _) = (TaskSet::new(), oneshot::channel());
        let stop = tasks.stop_signal().clone();
        tasks.spawn_essential_infallible("leader", stop.clone().cancelled_owned().map(|()| sender.send(())));
        tokio::task::yield_now().await;
        drop(tasks);
        assert!(!stop.is_cancelled());
        stop.cancelled().await;
        assert!(released.await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_guard_counts_as_a_task() {
        let tasks: TaskSet = TaskSet::new();
        let guard = tasks.guard();
        assert!(!tasks.drain(LIMIT).await);
        drop(guard);
        assert!(tasks.drain(LIMIT).await);
    }

    #[test]
    fn dropping_a_set_does_not_cancel_a_borrowed_signal() {
        let stop = CancellationToken::new();
        drop(TaskSet::<Infallible>::stopped_by(stop.clone()));
        assert!(!stop.is_cancelled());
    }
}
