//! Runs cargo, the same that runs this program.

use std::process::Command;

use anyhow::Context;

use crate::console;

/// Runs it, and fails if it does.
pub fn cargo(arguments: &[&str]) -> anyhow::Result<()> {
    anyhow::ensure!(passes(arguments)?, "cargo {} failed", arguments.join(" "));
    Ok(())
}

/// Runs it, and says whether it succeeded.
pub fn passes(arguments: &[&str]) -> anyhow::Result<bool> {
    passes_with(&[], arguments)
}

/// The same with variables of its environment.
pub fn passes_with(variables: &[(&str, &str)], arguments: &[&str]) -> anyhow::Result<bool> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.env(console::VARIABLE, console::directory()?).envs(variables.iter().copied());
    let status = cargo.args(arguments).status();
    Ok(status.with_context(|| format!("running cargo {}", arguments.join(" ")))?.success())
}
