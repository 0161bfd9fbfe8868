//! Runs the cargo binary that built xtask.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

use crate::console;

/// Runs cargo. Returns an error if it fails.
pub fn cargo(arguments: &[&str]) -> anyhow::Result<()> {
    anyhow::ensure!(passes(arguments)?, "cargo {} failed", arguments.join(" "));
    Ok(())
}

/// Runs cargo and returns whether it succeeded.
pub fn passes(arguments: &[&str]) -> anyhow::Result<bool> {
    passes_with(&[], arguments)
}

/// Like [`passes`], with additional environment variables.
pub fn passes_with(variables: &[(&str, &str)], arguments: &[&str]) -> anyhow::Result<bool> {
    let status = command()?.envs(variables.iter().copied()).args(arguments).status();
    Ok(status.with_context(|| format!("running cargo {}", arguments.join(" ")))?.success())
}

/// Returns a cargo command with the same environment as under `make`.
pub fn command() -> anyhow::Result<Command> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.env(console::VARIABLE, console::directory()?);
    Ok(cargo)
}

/// Cargo's target directory.
pub fn target_directory() -> anyhow::Result<PathBuf> {
    Ok(std::env::current_exe()?.ancestors().nth(2).context("xtask is in TARGET/PROFILE")?.to_owned())
}

/// The root directory of the workspace.
pub fn root() -> anyhow::Result<PathBuf> {
    let xtask = std::env::var_os("CARGO_MANIFEST_DIR").context("xtask must be run by cargo")?;
    PathBuf::from(xtask).join("../..").canonicalize().context("finding the workspace's root")
}
