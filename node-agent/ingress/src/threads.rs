//! The threads that serve connections.
//!
//! Like an nginx worker, each thread has its own event loop and keeps a connection until it closes. A request
//! passes between the tasks of two connections, which a work-stealing runtime may run on different cores.
//! Such a runtime also runs a woken task first, whereas a queue batches each step of concurrent requests.

use std::{
    io,
    num::NonZero,
    sync::atomic::{AtomicUsize, Ordering},
};

use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Runtimes that take turns in receiving work. Dropping this stops the threads that it started.
pub struct Threads {
    runtimes: Vec<Handle>,
    turn: AtomicUsize,
    _stop: Option<DropGuard>,
}

impl Threads {
    /// Starts one thread per core.
    pub fn start() -> io::Result<Self> {
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let start = |_| {
            let runtime = Builder::new_current_thread().enable_all().build()?;
            let (handle, stopped) = (runtime.handle().clone(), stop.clone().cancelled_owned());
            std::thread::Builder::new()
                .name("ingress-worker".into())
                .spawn(move || runtime.block_on(stopped))?;
            Ok(handle)
        };
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let runtimes = (0..cores).map(start).collect::<io::Result<_>>()?;
        Ok(Self { runtimes, turn: AtomicUsize::new(0), _stop: Some(guard) })
    }

    /// Uses the caller's runtime, for a proxy that has no process of its own.
    pub fn current() -> Self {
        Self { runtimes: vec![Handle::current()], turn: AtomicUsize::new(0), _stop: None }
    }

    /// Calls `spawn` in the context of the next runtime, which then runs the tasks that it spawns.
    pub fn on_next(&self, spawn: impl FnOnce()) {
        let _context = self.runtimes[self.turn.fetch_add(1, Ordering::Relaxed) % self.runtimes.len()].enter();
        spawn();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[tokio::test]
    async fn work_is_spread_over_all_threads() {
        let (threads, mut running) = (Threads::start().unwrap(), tokio::task::JoinSet::new());
        for _ in &threads.runtimes {
            threads.on_next(|| drop(running.spawn(async { std::thread::current().id() })));
        }
        let used: HashSet<_> = running.join_all().await.into_iter().collect();
        assert!(used.len() == threads.runtimes.len() && !used.contains(&std::thread::current().id()));
    }
}
