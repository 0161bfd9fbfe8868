//! The steps of a test: waiting for a condition, and sharing a cluster.

use std::time::{Duration, Instant};

use anyhow::ensure;

/// Longest that anything in a test may take to become true.
pub const PATIENCE: Duration = Duration::from_secs(120);
/// The longest pause between two checks. Most checks start kubectl, which takes CPU time from concurrent tests.
const POLL_MAX: Duration = Duration::from_millis(500);

/// A test of something that others test, too, with its name.
pub type Shared<'a, T> = (&'a str, fn(&T) -> anyhow::Result<()>);

/// Runs tests that do not disturb each other on the same cluster or clusters, all of them, and says which failed.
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

/// Waits until `check` gives a value; the error of its last try if it never does.
pub fn wait_for<T>(what: &str, mut check: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let deadline = Instant::now() + PATIENCE;
    let mut pause = POLL_MAX / 8;
    loop {
        match check() {
            Ok(value) => return Ok(value),
            Err(error) if Instant::now() > deadline => {
                return Err(error.context(format!("gave up after {PATIENCE:?} waiting until {what}")));
            }
            Err(_) => std::thread::sleep(pause),
        }
        pause = POLL_MAX.min(pause * 2);
    }
}
