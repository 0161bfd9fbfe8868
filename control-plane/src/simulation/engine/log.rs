//! Log output prefixed with the simulated time and host.

use std::cell::Cell;
use std::fmt;

use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::Writer;

use super::{HostId, ambient};

thread_local! {
    static RUNNING: Cell<Option<HostId>> = const { Cell::new(None) };
}

/// Enables logging, filtered by `RUST_LOG`. The default is INFO, without openraft.
pub fn start() {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info,openraft=off"));
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |line| {
        let now_ms = ambient::monotonic().unwrap_or_default().as_millis();
        write!(line, "{now_ms:>6} {}", RUNNING.get().map(|host| format!("{host:?}")).unwrap_or_default())
    };
    // Ignore errors, because the test may have installed its own subscriber.
    _ = tracing_subscriber::fmt().with_env_filter(filter).with_ansi(false).with_timer(prefix).try_init();
}

/// Records the running host for the log prefix.
pub fn running(host: HostId) {
    RUNNING.set(Some(host));
}
