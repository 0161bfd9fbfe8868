//! Tasks that belong to no set.

use std::panic::{AssertUnwindSafe, resume_unwind};

use futures::FutureExt as _;
use tokio::{runtime::Handle, task::JoinHandle};

/// The owner of one task. Dropping it aborts the task, and awaiting it returns the task's output.
pub type Task<T = ()> = tokio_util::task::AbortOnDropHandle<T>;

/// The output of a task that continues if this handle is dropped.
pub type Completion<T = ()> = JoinHandle<T>;

/// Spawns a task that is aborted when the returned handle is dropped.
pub fn spawn<F>(name: &'static str, task: F) -> Task<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    Task::new(tokio::spawn(named(name, task)))
}

/// Runs `task` to completion, even if the returned future is dropped. Use it for work that must not be
/// interrupted when its request is canceled. Fails if the task panics or the runtime shuts down.
pub fn run_to_completion<F>(name: &'static str, task: F) -> Completion<F::Output>
where
    F: Future<Output: Send> + Send + 'static,
{
    tokio::spawn(named(name, task))
}

/// Spawns a task without an owner, and discards its output. The task must limit its own lifetime, for example
/// with a timeout, or by exiting when its connection closes.
pub fn detach(name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
    tokio::spawn(named(name, task));
}

/// Like [`detach`], but on the given runtime.
pub fn detach_on(runtime: &Handle, name: &'static str, task: impl Future<Output: Send> + Send + 'static) {
    runtime.spawn(named(name, task));
}

/// Logs the task's name if it panics. This is not an `async fn`, which would store the task twice.
pub(crate) fn named<F: Future>(name: &'static str, task: F) -> impl Future<Output = F::Output> {
    AssertUnwindSafe(task).catch_unwind().map(move |outcome| {
        outcome.unwrap_or_else(|panic| {
            tracing::error!(task = name, "a task panicked");
            resume_unwind(panic)
        })
    })
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn only_an_owned_task_is_aborted_with_its_handle() {
        let (sender, receiver) = oneshot::channel();
        drop(spawn("owned", async { sender.send(()) }));
        assert!(receiver.await.is_err());

        let (sender, receiver) = oneshot::channel();
        drop(run_to_completion("write", async { sender.send(()) }));
        assert!(receiver.await.is_ok());
    }

    #[tokio::test]
    async fn the_owner_observes_a_panic() {
        let task: Task = spawn("faulty", async { panic!("expected") });
        assert!(task.await.unwrap_err().is_panic());
    }
}
