//! `cargo xtask embedder`: builds and runs tests/embedder as a user's crate would be built.

use std::path::PathBuf;

use anyhow::Context;

use crate::cargo::passes_with;

/// Builds and runs it.
pub fn run() -> anyhow::Result<()> {
    let root =
        PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").context("cargo runs xtask")?).join("../..");
    let embedder = root.join("tests/embedder");
    // Cargo keeps the versions that it finds in the copy, so a new release of a dependency cannot break the test.
    std::fs::copy(root.join("Cargo.lock"), embedder.join("Cargo.lock")).context("copying Cargo.lock")?;
    let target = crate::cargo::target_directory()?.join("embedder");
    let (manifest, target) =
        (embedder.join("Cargo.toml").display().to_string(), target.display().to_string());
    // The empty variable overrides .cargo/config.toml, whose flags switch on every feature that the workspace uses.
    let passed =
        passes_with(&[("RUSTFLAGS", "")], &["run", "--manifest-path", &manifest, "--target-dir", &target])?;
    anyhow::ensure!(passed, "tests/embedder failed");
    Ok(())
}
