//! The tokio runtime for a process that mainly runs a store member.

use std::io;
use std::num::NonZero;
use std::thread::available_parallelism;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::limits::{RUNTIME_EVENT_INTERVAL, RUNTIME_SHUTDOWN_TIMEOUT};

/// Builds a runtime with one thread for each core. On a single core it runs tasks on the calling thread,
/// where waking a task costs less.
///
/// A member works on any runtime. This one is faster under load because it polls sockets less often, so more
/// proposals share a log append and an fsync.
///
/// Also raises the open file limit to the hard limit, as the Go runtime does, because each client needs a
/// descriptor.
pub fn runtime() -> io::Result<Runtime> {
    let files = getrlimit(Resource::Nofile);
    // If the file descriptor limit cannot be raised, the member still works but supports fewer clients.
    let _as_it_was = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    let mut builder = match available_parallelism().map(NonZero::get) {
        Ok(1) => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.enable_all().event_interval(RUNTIME_EVENT_INTERVAL).build()
}

/// Runs a future to completion, then shuts down the runtime and flushes the log.
pub fn run_to_completion<T>(runtime: Runtime, program: impl Future<Output = T>) -> T {
    let ended = runtime.block_on(program);
    // A thread stuck on a hung disk, such as the backup disk, must not keep the process alive.
    runtime.shutdown_timeout(RUNTIME_SHUTDOWN_TIMEOUT);
    super::stderr::flush();
    ended
}

/// Returns a token that is canceled on SIGINT or SIGTERM. SIGHUP is ignored, so that a cluster keeps running
/// after its terminal is closed.
pub fn shutdown_token() -> io::Result<CancellationToken> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut hangup = signal(SignalKind::hangup())?;
    let token = CancellationToken::new();
    let stop = token.clone();
    tasks::detach("signal handler", async move {
        loop {
            tokio::select! {
                _ = interrupt.recv() => break,
                _ = terminate.recv() => break,
                _ = hangup.recv() => {}
            }
        }
        stop.cancel();
    });
    Ok(token)
}
