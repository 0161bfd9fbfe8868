//! Test helpers for waiting on a condition and sharing a cluster.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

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

/// Polls `condition` until it returns true.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    wait_for(what, || condition()?.then_some(()).context("the condition is false"))
}

/// Polls `read` until it returns `expected`. On timeout, reports the last value.
pub fn wait_for_value<T: PartialEq<E> + Debug, E: Debug>(
    what: &str,
    expected: E,
    mut read: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<()> {
    wait_for(what, || {
        let found = read()?;
        ensure!(found == expected, "found {found:?}, expected {expected:?}");
        Ok(())
    })
}

/// Repeats `attempt` with a fixed `pause` until it succeeds. After `timeout`, returns its last error.
pub async fn retry<T, E>(
    timeout: Duration,
    pause: Duration,
    attempt: impl AsyncFn() -> Result<T, E>,
) -> Result<T, E> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => tokio::time::sleep(pause).await,
            outcome => return outcome,
        }
    }
}
