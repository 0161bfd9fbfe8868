//! `cargo xtask embedder`: builds and runs tests/embedder as a user's crate would be built.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;

/// Builds and runs the embedder crate.
pub fn run() -> anyhow::Result<()> {
    let xtask = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").context("xtask must be run by cargo")?);
    let target = crate::cargo::target_directory()?.join("embedder");
    let status =
        Command::new(xtask.join("embedder.sh")).arg(target).status().context("running embedder.sh")?;
    anyhow::ensure!(status.success(), "tests/embedder failed");
    Ok(())
}
