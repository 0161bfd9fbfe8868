//! Test helpers for waiting on a condition and sharing a cluster.

use std::time::{Duration, Instant};

use anyhow::ensure;

/// Timeout for any awaited condition in a test.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The longest pause between two checks. Most checks start kubectl, which takes CPU time from concurrent
/// tests.
const POLL_MAX: Duration = Duration::from_millis(500);

/// A named subtest that runs on a shared fixture.
pub type Shared<'a, T> = (&'a str, fn(&T) -> anyhow::Result<()>);

/// Runs independent subtests on a shared fixture. Continues after failures and reports them all.
pub fn share<T>(on: &T, tests: &[Shared<'_, T>]) -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for (name, test) in tests {
        let begin = Instant::now();
        if let Err(error) = test(on) {
            failed.push(format!("{name}: {error:#}"));
        }
        eprintln!("{name} took {:?}", begin.elapsed());
    }
    ensure!(failed.is_empty(), "{}", failed.join("\n"));
    Ok(())
}

/// Polls `check` until it succeeds. On timeout, returns its last error.
pub fn wait_for<T>(what: &str, mut check: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut pause = POLL_MAX / 8;
    loop {
        match check() {
            Ok(value) => return Ok(value),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("timed out after {WAIT_TIMEOUT:?} waiting until {what}")));
            }
            Err(_) => std::thread::sleep(pause),
        }
        pause = POLL_MAX.min(pause * 2);
    }
}
