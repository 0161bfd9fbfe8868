//! Tests that exercise the API and the nodes through real clients.

mod attacks;
mod benchmark;
mod charts;
mod clients;
mod history;
mod kubectl;
mod listeners;
mod logs;
mod network;
mod past;
mod registry;
mod requests;
mod story;

mod nightly {
    mod software;
}

/// Checks that a command failed with an error that contains `text`.
fn expect_error(outcome: anyhow::Result<String>, text: &str) -> anyhow::Result<()> {
    let is_expected = outcome.as_ref().is_err_and(|why| format!("{why:#}").contains(text));
    anyhow::ensure!(is_expected, "expected an error with {text:?}, got {outcome:?}");
    Ok(())
}
