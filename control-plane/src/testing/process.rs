//! A runtime that stands in for the process of one server, so that all its tasks can be paused or killed
//! together.

use std::{io, sync::Arc};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::{Builder, Handle, Runtime};

use super::{Error, limits, wait_for};

/// A simulated server process. `Drop` blocks until all tasks are dropped, which closes their sockets and
/// removes their temporary directories.
pub(super) struct Process {
    runtime: Option<Runtime>,
    gate: Arc<Gate>,
}

/// Keeps idle worker threads from waking up while the process is paused.
#[derive(Default)]
struct Gate {
    state: Mutex<State>,
    resumed: Condvar,
}

#[derive(Default)]
struct State {
    is_paused: bool,
    parked_workers: usize,
}

impl Process {
    pub(super) fn start() -> io::Result<Self> {
        let gate = Arc::new(Gate::default());
        let (on_park, on_unpark) = (Arc::clone(&gate), Arc::clone(&gate));
        let runtime = Builder::new_multi_thread()
            .worker_threads(limits::WORKER_THREADS)
            .thread_name("test-server")
            .on_thread_park(move || on_park.state.lock().parked_workers += 1)
            .on_thread_unpark(move || {
                let mut state = on_unpark.state.lock();
                on_unpark.resumed.wait_while(&mut state, |state| state.is_paused);
                state.parked_workers -= 1;
            })
            .enable_all()
            .build()?;
        Ok(Self { runtime: Some(runtime), gate })
    }

    pub(super) fn runtime(&self) -> &Handle {
        self.runtime.as_ref().expect("only `drop` takes the runtime").handle()
    }

    /// Pauses the process and waits until no task is running.
    pub(super) async fn pause(&self) -> Result<(), Error> {
        self.gate.state.lock().is_paused = true;
        let is_idle = || self.gate.state.lock().parked_workers == limits::WORKER_THREADS;
        wait_for("the server to pause", || std::future::ready(is_idle().then_some(()))).await
    }

    pub(super) fn is_paused(&self) -> bool {
        self.gate.state.lock().is_paused
    }

    pub(super) fn resume(&self) {
        self.gate.state.lock().is_paused = false;
        self.gate.resumed.notify_all();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.resume();
        if let Some(runtime) = self.runtime.take() {
            // Tokio does not allow blocking on a runtime's shutdown from within another runtime.
            _ = std::thread::spawn(move || runtime.shutdown_timeout(limits::KILL_MAX)).join();
        }
    }
}
