//! Named tasks that stop with their owner.
//!
//! Every task spawned here has a name, and the function that spawns it states what ends it:
//!
//! | Spawned with | Ends when |
//! |---|---|
//! | [`spawn`] | Its [`Task`] handle is dropped |
//! | [`TaskSet::spawn_essential`] | It observes the set's stop signal. If it exits earlier, the service stops |
//! | [`TaskSet::spawn_endless`] | The set is stopped. If it exits earlier, the service stops |
//! | [`TaskSet::spawn`] | It finishes. A graceful shutdown waits for it |
//! | [`TaskSet::spawn_until_stopped`] | It finishes, or the set is stopped |
//! | [`run_to_completion`] | It finishes, even if the caller that awaits it is canceled |
//! | [`detach`] | It finishes. It must limit its own lifetime, for example with a timeout |
//!
//! A panic is logged with the task's name, and ends only that task, unless the task is essential.
//!
//! For concurrent calls whose results one function collects, use tokio's `JoinSet`, which also aborts its
//! tasks when it is dropped. Those tasks have no names.

mod set;
mod task;

pub use set::{Failure, Guard, TaskSet};
pub use task::{Completion, Task, detach, detach_on, run_to_completion, spawn};
