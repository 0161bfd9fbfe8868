//! The tokio runtime for a process that runs a member and little else.

use std::io;
use std::num::NonZero;
use std::thread::available_parallelism;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::limits::{THREADS_END_MAX, TURNS_BETWEEN_LOOKS};

/// Builds a runtime with one thread for each core. On a single core it runs tasks on the calling thread, where waking a
/// task costs less.
///
/// A member works on any runtime. Under load this one is faster, because it looks at its sockets less often: then more
/// proposals share one append to the log and one fsync.
///
/// This also raises the limit of open files to what the system allows, as the runtime of Go does. Each client needs
/// one.
pub fn runtime() -> io::Result<Runtime> {
    let files = getrlimit(Resource::Nofile);
    // If this fails, the member still works, for fewer clients.
    let _as_it_was = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    let mut builder = match available_parallelism().map(NonZero::get) {
        Ok(1) => Builder::new_current_thread(),
        _ => Builder::new_multi_thread(),
    };
    builder.enable_all().event_interval(TURNS_BETWEEN_LOOKS).build()
}

/// Runs a program until it ends, and then ends the runtime.
pub fn run_to_end<T>(runtime: Runtime, program: impl Future<Output = T>) -> T {
    let ended = runtime.block_on(program);
    // A thread may wait for a disk that never answers, for example that of a backup: it must not keep the process
    // alive.
    runtime.shutdown_timeout(THREADS_END_MAX);
    ended
}

/// A token that ends at SIGINT or SIGTERM. A closed terminal (SIGHUP) ends nothing: clusters outlive it.
pub fn until_asked_to_stop() -> io::Result<CancellationToken> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    let mut hangup = signal(SignalKind::hangup())?;
    let token = CancellationToken::new();
    let stop = token.clone();
    tokio::spawn(async move {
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
